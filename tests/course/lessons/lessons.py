"""Notebook paths and per-lesson test data, shared by the course tests.

Each ``lesson_NN.py`` in this folder defines ``MUTANTS``: wrong answers, as
{exercise ID: {mistake: (answer, phrase that the verdict must contain)}}.
"""

import importlib
import json
from pathlib import Path
from types import ModuleType

from minilayup.course import bundled, notebook

ROOT = Path(__file__).parents[3]
NOTEBOOKS = sorted((ROOT / "notebooks").glob("[0-9][0-9]_*.ipynb"))


def load(number: str) -> ModuleType:
    """Import the test data for a lesson number such as "04"."""
    return importlib.import_module(f"{__package__}.lesson_{number}")


def read_cells(number: str) -> dict[str, str]:
    """Return the source of each cell in a lesson's notebook, by cell ID."""
    cells = json.loads(bundled.notebook(number).read_text("utf-8"))["cells"]
    return {cell["id"]: notebook.source(cell) for cell in cells}


def exercise_text(id: str) -> str:
    """Return the notebook text of an exercise such as "04.1"."""
    return read_cells(id[:2])[f"exercise-{id.replace('.', '-')}"]
