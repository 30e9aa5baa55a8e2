"""The grader's conditions that can stop a correct submission, and the advice that removes them."""

import re
from collections.abc import Mapping

# Advice for the instructor. It ends the note on an open grade, and students' feedback omits it.
RAISE_SECONDS = "Raise --seconds, or use an idle machine"
RAISE_MEMORY = "Raise --memory"
USE_IDLE_MACHINE = "Use an idle machine, or pass --jobs 1"
INSTALL = "If you know and allow the package, install or upgrade it. It may also need a newer Python"
USE_RELEASE = "Grade it with minilayup"
PASS_NUMBERS = "Pass the --numbers of the export, or the defaults from 'minilayup course numbers --write FILE'"
ADVICE = (RAISE_SECONDS, RAISE_MEMORY, USE_IDLE_MACHINE, INSTALL, USE_RELEASE, PASS_NUMBERS)

NO_INPUT = "input() got no answer"

# The grader's own messages, each with an explanation or advice.
OUT_OF_MEMORY = "The machine may have run out of memory"
LIMITS = {
    "the code (?:ran for more than|did not stop).*": RAISE_SECONDS,
    "the code exceeded the grader's memory limit.*": RAISE_MEMORY,
    "the code exceeded the grader's disk limit.*": "A submission has no more space than that",
    "the code terminated the kernel": OUT_OF_MEMORY,
}


def find_condition(error: str, conditions: Mapping[str, str]) -> str:
    """Return the cause and the advice of the first condition that matches an error, or "" if none does."""
    for pattern, advice in conditions.items():
        if match := re.search(pattern, error):
            return f"{match[0].rstrip('.')}. {advice}"
    return ""


def remove_advice(note: str) -> str:
    """Return a note without its advice for the instructor."""
    return re.sub(rf"\. (?:{'|'.join(map(re.escape, ADVICE))}).*", "", note)
