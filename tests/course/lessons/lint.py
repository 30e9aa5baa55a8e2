"""The rules of docs/writing-a-lesson.md for the cells of a lesson."""

import json
import re
from pathlib import Path
from typing import Any

from outputs import EMPTY_PREFIXES
from quoted_numbers import NUMBER, fill_numbers

from minilayup.course.notebook import COMMENT, source

REQUIRED_CELLS = [  # (cell ID, cell type, required text), in order. {n} is the lesson number.
    ("title", "markdown", "# {n} · "),
    ("setup-text", "markdown", "Shift+Enter"),
    ("setup", "code", 'course.open("{n}")'),
    ("figure", "code", "figures."),
    ("meaning", "markdown", '<details class="meaning">'),
    ("exercise-{n}-1", "markdown", "### {n}.1 · "),
    ("stub-{n}-1", "code", "answer_{n}_1"),
    ("check-{n}-1", "code", 'check("{n}.1", answer_{n}_1)'),
    ("exercise-{n}-2", "markdown", "### {n}.2 · "),
    ("stub-{n}-2", "code", "answer_{n}_2"),
    ("check-{n}-2", "code", 'check("{n}.2", answer_{n}_2)'),
    ("exercise-{n}-3", "markdown", "### {n}.3 · "),
    ("stub-{n}-3", "code", "answer_{n}_3"),
    ("check-{n}-3", "code", 'check("{n}.3", answer_{n}_3)'),
    ("questions", "markdown", "## Questions"),
    ("summary", "markdown", "## Summary"),
    ("references", "markdown", "## References"),
    ("next", "markdown", "## Next"),
]
METHOD_CELLS = [  # The lessons in `METHOD_LESSONS` also have these, after "meaning".
    ("equation", "markdown", "$$"),
    ("hardware", "code", "hardware"),
]
METHOD_LESSONS = ("01", "02", "04", "05", "06", "07", "08", "09", "11", "12")


def lint_notebook(path: Path) -> list[str]:
    """Check a lesson notebook against the rules in docs/writing-a-lesson.md and return one message per violation."""
    notebook = json.loads(path.read_text("utf-8"))
    number = path.name[:2]

    problems = []
    if notebook["metadata"].get("kernelspec", {}).get("name") != "python3":
        problems.append("The notebook's kernelspec must be python3.")
    if "widgets" in notebook["metadata"]:
        problems.append("The notebook's metadata contains widget state. Remove it.")

    problems += _lint_structure(notebook["cells"], number)

    for cell in notebook["cells"]:
        problems += [f"{cell['id']}: {problem}" for problem in lint_cell(cell)]
        uses_answer = cell["cell_type"] == "code" and re.search(rf"answer_{number}_\d", source(cell))
        if uses_answer and not cell["id"].startswith(("stub-", "check-", "race-")):
            problems.append(f"Cell {cell['id']!r} uses a student's answer. Only stub, check and race cells may do so.")
    return problems


def _lint_structure(cells: list[dict[str, Any]], number: str) -> list[str]:
    """Check that a notebook has the `REQUIRED_CELLS` in order, each with the right type and text."""
    problems = []
    by_id = {cell["id"]: cell for cell in cells}
    if len(by_id) != len(cells):
        problems.append("Two cells have the same ID. Make the cell IDs unique.")

    templates = list(REQUIRED_CELLS)
    if number in METHOD_LESSONS:
        position = 1 + [id for id, _, _ in templates].index("meaning")
        templates[position:position] = METHOD_CELLS
    required = [(id.format(n=number), cell_type, text.format(n=number)) for id, cell_type, text in templates]
    required_ids = [id for id, _, _ in required]
    if missing := [id for id in required_ids if id not in by_id]:
        problems.append(f"Required cells are missing: {missing}.")
    elif [cell["id"] for cell in cells if cell["id"] in required_ids] != required_ids:
        problems.append(f"The required cells are out of order. Arrange them as {required_ids}.")

    for id, cell_type, text in required:
        if id not in by_id:
            continue
        if by_id[id]["cell_type"] != cell_type:
            problems.append(f"Cell {id!r} must be a {cell_type} cell.")
        elif text not in source(by_id[id]):
            problems.append(f"Cell {id!r} must contain {text!r}.")

    if "questions" in by_id and source(by_id["questions"]).count("<details>") != 3:
        problems.append("Cell 'questions' must contain three answers in <details> elements.")
    return problems


def lint_cell(cell: dict[str, Any]) -> list[str]:
    """Check a notebook cell for misplaced output, missing alt text and outdated numbers. Return the problems."""
    if cell["cell_type"] == "code":
        if (cell["outputs"] and cell.get("id", "").startswith(EMPTY_PREFIXES)) or cell["execution_count"] is not None:
            return ["The cell has a stored output or execution count from an interactive run. Run make figures."]
        return []

    text = source(cell)
    problems = []
    if any(not alt.strip() for alt in re.findall(r"!\[([^\]]*)\]\(", text)):
        problems.append("A Markdown image has no alt text.")
    if re.search(r"<img(?![^>]*\balt=\"[^\"]+\")", text):
        problems.append("An <img> element has no alt text.")
    if len(COMMENT.findall(text)) != len(NUMBER.findall(text)):
        problems.append("A source comment must follow a number and have the form <!-- =file path format -->.")

    try:
        if fill_numbers(text) != text:
            problems.append("A measured number differs from the stored result. Run make figures.")
    except (KeyError, ValueError, OSError) as error:
        problems.append(f"Cannot look up the stored result for a number: {error}")
    return problems
