"""Access to the cells of lesson notebooks."""

import json
import re
from pathlib import Path
from typing import Any

HARDWARE_PREFIX = "hardware"  # Of the IDs of cells that train on the learner's hardware.
WIDGET_ID = "widget"  # Of the cell with a `TrainingLab`.

COMMENT = re.compile(r"<!-- =.*?-->")  # Names the stored result that a measured number in the prose comes from.


def serialize(notebook: dict[str, Any]) -> bytes:
    """Return the content of a notebook's file, formatted as Jupyter saves it."""
    return (json.dumps(notebook, indent=1, ensure_ascii=False) + "\n").encode()


def source(cell: dict[str, Any]) -> str:
    """Return the source of a notebook cell as one string."""
    return "".join(cell["source"])


def first_line(text: str) -> str:
    """Return the first non-blank line of a cell's source, to identify the cell in a message."""
    return next(filter(None, map(str.strip, text.splitlines())), "")


def code_cells(path: Path) -> list[tuple[str, str]]:
    """Return (cell ID, source) for each code cell of a notebook. The ID is empty if an editor has dropped it."""
    cells = json.loads(path.read_text("utf-8"))["cells"]
    return [(cell.get("id", ""), source(cell)) for cell in cells if cell["cell_type"] == "code"]
