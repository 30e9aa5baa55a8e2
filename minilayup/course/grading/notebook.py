"""Parsing of submitted notebooks, regardless of file name or the program that saved them."""

import ast
import json
import re
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from statistics import mode
from typing import Any

from ..exercise import Verdict
from ..lesson import LESSONS, Numbers
from .records import get_exercises

MAX_NOTEBOOK_BYTES = 200 * 10**6  # More than the plots of a hundred lessons.
ANSWER_LESSON = re.compile(r"answer_(\d\d)_\d")
ANSWER_ASSIGNMENT = re.compile(r"^answer_\d\d_\d(?= *= *[^=\s])", re.MULTILINE)
NON_STUB_ASSIGNMENT = re.compile(r"^answer_\d\d_\d(?= *=)(?! *= *\.\.\.)", re.MULTILINE)
ANSWER_DEFINITION = re.compile(r"^(?:def |class )?answer_(\d+_\d+)\b(?! *= *\.\.\.)", re.MULTILINE)
OPEN_CALL = re.compile(r"^[^#\n]{0,200}?\b(course\.open\([^()]{1,2000}\))", re.MULTILINE)
SEED_VERSION_KEY = "minilayup_seed_version"  # In the metadata of a handout with individual parameters.
SEED_VERSION = 2
KEY_CHECK_KEY = "minilayup_key_check"  # In the same metadata. See `derive_key_check`.


class Unreadable(Exception):
    """An error for a submitted file that cannot be read. The message becomes part of a note to the student."""


class TooLarge(Unreadable):
    """An error for files that exceed one of the grader's limits, which leaves the submission to the instructor."""


@dataclass(frozen=True)
class Notebook:
    """A submitted notebook that can be graded.

    Attributes:
        file: The notebook's path.
        lesson: The lesson number, such as "04".
        code: The source of each code cell.
        notes: Warnings for the student.
        parameters: The exercise parameters that its setup cell states, or None if it has no setup cell.
        is_individual: Whether its handout was exported with `Entry.seed`. If not, it may use an earlier release's seed.
        key_check: The checksum of the key that its handout was exported with, or "" if it records none.
        python_version: The major and minor version of the Python that ran it, or () if it records none.
        ids: The ID of each code cell.
        outputs: The saved outputs of each code cell.
        origin: The name of the submitted file that it is or was unpacked from.
    """

    file: Path
    lesson: str
    code: list[str]
    notes: list[str]
    parameters: Numbers | None
    is_individual: bool
    key_check: str
    python_version: tuple[int, ...]
    ids: list[str]
    outputs: list[object]
    origin: str

    def shows(self, line: str) -> bool:
        """Return whether the saved outputs contain a text of at most one line."""
        return json.dumps(line)[1:-1] in self._serialized_outputs

    def shows_verdict(self, id: str, verdict: Verdict) -> bool:
        """Return whether the saved outputs have this verdict on an exercise, from after its answer last changed."""
        name = f"answer_{id.replace('.', '_')}"
        change = re.compile(rf"\b{name}\b[^\n#=]{{0,200}}=|\b(?:def|class) {name}\b")
        start = max((index for index, cell in enumerate(self.code) if change.search(cell)), default=0)
        saved = json.dumps(self.outputs[start:]).replace('", "', "")  # Jupyter stores a text as a list of lines.
        # The hint is left out, because another release may word it differently.
        return json.dumps(f"{id} {replace(verdict, hint='')}\n")[1:-1] in saved

    @cached_property
    def _serialized_outputs(self) -> str:
        # An error's type and message are stored apart.
        outputs = [output for cell in self.outputs if isinstance(cell, list) for output in cell]
        errors = [f"{each.get('ename')}: {each.get('evalue')}" for each in outputs if isinstance(each, dict)]
        return json.dumps([self.outputs, errors])


def read_notebook(file: Path, origin: str = "") -> Notebook:
    """Read a submitted notebook and detect its lesson. See `Notebook` for ``origin``.

    Raises:
        Unreadable: If the file is too large, corrupt, not a notebook or not part of the course.
    """
    if file.stat().st_size > MAX_NOTEBOOK_BYTES:
        raise TooLarge(f"the file exceeds {MAX_NOTEBOOK_BYTES // 10**6} MB. Clear its outputs and save it again")

    try:
        document = json.loads(file.read_bytes())  # nbformat would reject harmless omissions.
        metadata = document.get("metadata", {})
        is_individual = metadata.get(SEED_VERSION_KEY) == SEED_VERSION
        cells = [(cell["cell_type"], "".join(cell["source"]).replace("\r\n", "\n")) for cell in document["cells"]]
        ids = [str(cell.get("id")) for cell in document["cells"] if cell["cell_type"] == "code"]
        outputs = [cell.get("outputs") for cell in document["cells"] if cell["cell_type"] == "code"]
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        raise Unreadable(_explain_parse_error(error)) from None

    mentioned = [lesson for _, source in cells for lesson in ANSWER_LESSON.findall(source) if lesson in LESSONS]
    if not mentioned:
        raise Unreadable("the notebook is not part of this course, since no cell mentions an exercise's answer")
    lesson = mode(mentioned)

    notes = []
    code = [source for cell_type, source in cells if cell_type == "code"]
    assignments = Counter(name for source in code for name in set(NON_STUB_ASSIGNMENT.findall(source)))
    for name, count in assignments.items():
        if count > 1:
            notes.append(f"{name} is assigned in {count} cells, and the last one counts unless another passed")

    defined = {number.replace("_", ".") for source in code for number in ANSWER_DEFINITION.findall(source)}
    if unknown := sorted(defined - get_exercises(lesson).keys()):
        notes.append(f"lesson {lesson} has no exercise {', '.join(unknown)[:200]}, so its answer was not graded")

    for cell_type, source in cells:
        if cell_type != "code":
            for name in ANSWER_ASSIGNMENT.findall(source):
                notes.append(f"{name} is in a text cell, which does not run. Change it to a code cell")
    return Notebook(
        file=file,
        lesson=lesson,
        code=code,
        notes=notes,
        parameters=_find_parameters(lesson, code),
        is_individual=is_individual,
        key_check=str(metadata.get(KEY_CHECK_KEY, "")),
        python_version=_find_python_version(metadata.get("language_info")),
        ids=ids,
        outputs=outputs,
        origin=origin,
    )


def _find_python_version(language_info: object) -> tuple[int, ...]:
    version = language_info.get("version") if isinstance(language_info, dict) else None
    match = re.match(r"(\d)\.(\d\d?)", str(version))
    return tuple(map(int, match.groups())) if match else ()


def _find_parameters(lesson: str, cells: Iterable[str]) -> Numbers | None:
    """Return the exercise parameters that a handout's setup cell passes to ``course.open``, however it is formatted."""
    for call in (call for cell in cells for call in OPEN_CALL.findall(cell)):
        with suppress(SyntaxError, ValueError, TypeError, AttributeError):  # The student has edited the call.
            tree: Any = ast.parse(call, mode="eval").body
            arguments = dict(zip(("number", "seed", "numbers"), tree.args))
            arguments |= {keyword.arg: keyword.value for keyword in tree.keywords}
            if ast.literal_eval(arguments.get("number", "None")) == lesson:
                numbers = ast.literal_eval(arguments.get("numbers", "None")) or {}
                return {id: dict(values) for id, values in numbers.items()}
    return None


def _explain_parse_error(error: Exception) -> str:
    """Explain to a student why a file could not be parsed as a notebook."""
    if isinstance(error, UnicodeDecodeError):
        return "the file is not UTF-8 text. Save it with Jupyter, or with the encoding UTF-8 in a text editor"
    if not isinstance(error, json.JSONDecodeError):
        return f"the file is not a notebook of Jupyter 4 or later ({type(error).__name__}: {error})"[:300]

    text = error.doc
    if not text.strip():
        return "the file is empty"
    if marker := re.search(r"^<{7} ", text, re.MULTILINE):
        line = text.count("\n", 0, marker.start()) + 1
        return f"line {line} has a Git conflict marker (<<<<<<<). Resolve the merge conflict"
    if text[error.pos :].strip() == "" or error.msg.startswith("Unterminated"):
        return "the file is truncated. Save and upload it again"
    return f"the file is corrupt at line {error.lineno} ({error.msg})"
