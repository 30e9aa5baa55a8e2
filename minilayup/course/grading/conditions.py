"""The errors that the grader's conditions can cause in a correct submission, and what removes them."""

import re
from collections.abc import Mapping

from ..exercise import CHECK_FAILED_HINT, TIMEOUT_HINT

# Advice for the instructor. It ends the note on an open grade, and students' feedback omits it.
RAISE_SECONDS = "Raise --seconds, or use an idle machine"
RAISE_MEMORY = "Raise --memory"
USE_IDLE_MACHINE = "Use an idle machine, or pass --jobs 1"
INSTALL = "If you know and allow the package, install or upgrade it. It may also need a newer Python"
USE_RELEASE = "Grade it with minilayup"
PASS_NUMBERS = "Pass the --numbers of the export, or the defaults from 'minilayup course numbers --write FILE'"
ADVICE = (RAISE_SECONDS, RAISE_MEMORY, USE_IDLE_MACHINE, INSTALL, USE_RELEASE, PASS_NUMBERS)

NO_INPUT = "input() got no answer"
NO_HOST = "a line that uses Colab's folders or a GPU failed"

# The Jupyter protocol and the verdicts carry an error only as text.
MISSING_NAME = r"(?:ImportError: |ModuleNotFoundError: |module '[\w.]+' has no attribute )"
NO_COLAB = r"ModuleNotFoundError: No module named 'google(?:\.colab)?'"
LIBRARY_NAME = f"(?=.*'minilayup){MISSING_NAME}.*"
MISSING_RESOURCE = (
    r"(?:\[Errno -?\d+\]|(?:OS|URL|FileNotFound)Error: |Error downloading|(?:with|No) CUDA|no NVIDIA"
    r"|Parent directory |Exception: File `|CalledProcessError: .*pip).*"  # From torch.save, %run and pip.
)

# Each pattern has an explanation or advice. These errors mean that the grader lacks something that the student has.
SHORTAGES = {
    NO_COLAB: "A submission cannot use Colab's files or secrets",
    f"{MISSING_NAME}.*": INSTALL,
    r"UsageError: .*magic.*": "The grader has only IPython's own magic commands",
    re.escape(NO_INPUT): "The grader has no keyboard",
    f"{MISSING_RESOURCE}|{NO_HOST}": (
        "A submission has no network, no GPU and only its own files, and needs free disk space"
    ),
}
CONDITIONS = {
    "the code (?:ran for more than|did not stop).*": RAISE_SECONDS,
    "the code exceeded the grader's memory limit.*": RAISE_MEMORY,
    "the code exceeded the grader's disk limit.*": "A submission has no more space than that",
    "the code terminated the kernel|MemoryError|can't allocate memory": "The machine may have run out of memory",
    rf".*(?=\n.*(?:{re.escape(TIMEOUT_HINT)}|{re.escape(CHECK_FAILED_HINT)}))": USE_IDLE_MACHINE,
    **SHORTAGES,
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
