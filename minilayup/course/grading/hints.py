"""Removal of students' text from hints, for the statistics page that the whole class sees."""

import ast
import re
from functools import cache, lru_cache
from pathlib import Path

from ..bundled import shipped_notebooks
from ..exercise import Verdict
from .project import PROJECT

CHECKS = Path(__file__).parents[1] / "lessons"
JUDGES = list(Path(__file__).parent.glob("*judge.py"))  # They give the hint for code that hangs or crashes.
# Every check, and the project's tests, introduce a student's code with these words.
QUOTED_LINE = re.compile(r"\bline \d+ of |It was raised here:")
SENTENCE_END = re.compile(r"(?<=[.?!])\s+")
WORD = re.compile(r"[^\W\d_]+|[^\s\d]")  # Any other character counts as a word too.
LONG_NUMBER = re.compile(r"(?<![\d.])\d{5,}")  # Possibly a student number that was entered as an answer.


def anonymize_hint(verdict: Verdict) -> str:
    """Return the sentences of a verdict's hint that the check wrote itself, or a generic description."""
    if hint := _keep_own_sentences(verdict.hint):
        return hint
    if "without an error" in verdict.expected or QUOTED_LINE.search(verdict.hint):
        return "The answer raised an exception."
    return "The check has no general hint for this mistake."


@lru_cache(maxsize=4096)
def _keep_own_sentences(hint: str) -> str:
    before, *quoted = QUOTED_LINE.split(hint, maxsplit=1)
    sentences = SENTENCE_END.split(before)
    if quoted:  # The last sentence leads into the quotation.
        sentences.pop()
    # A hint can also contain a student's names and messages, so only words that the checks themselves use may pass.
    vocabulary = _load_vocabulary()
    kept = [
        sentence
        for sentence in sentences
        if any(map(str.isalpha, sentence)) and vocabulary.issuperset(WORD.findall(sentence.casefold()))
    ]
    return LONG_NUMBER.sub("…", " ".join(kept))


@cache
def _load_vocabulary() -> frozenset[str]:
    """Return the words in the string literals of the checks and of the project's tests."""
    files = [*CHECKS.glob("*.py"), *JUDGES, *(shipped_notebooks() / PROJECT).glob("tests/*.py")]
    trees = (ast.parse(file.read_text("utf-8")) for file in files)
    constants = (node.value for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Constant))
    return frozenset(word for text in constants if isinstance(text, str) for word in WORD.findall(text.casefold()))
