"""Tests for the notebook linter and for updating measured numbers, on synthetic notebooks."""

import json

import pytest
import quoted_numbers

from tests.course.lessons import lint


def make_cells(**changes):
    """Return the cells of a minimal valid lesson, with the given fields overridden per cell ID."""
    cells = {}
    for id, cell_type, phrase in lint.REQUIRED_CELLS:
        id = id.format(n="00")
        phrase = phrase.format(n="00")
        cells[id] = {"cell_type": cell_type, "id": id, "metadata": {}, "source": phrase}
        if cell_type == "code":
            cells[id] |= {"outputs": [], "execution_count": None}
    cells["questions"]["source"] += "<details></details>" * 3
    for id, change in changes.items():
        cells[id.replace("_", "-")] |= change
    return list(cells.values())


def write_notebook(folder, cells, metadata=None):
    path = folder / "00_x.ipynb"
    document = {"cells": cells, "metadata": metadata or {"kernelspec": {"name": "python3"}}, "nbformat": 4}
    path.write_text(json.dumps(document), encoding="utf-8")
    return path


def test_lint_accepts_valid_notebook(tmp_path):
    assert lint.lint_notebook(write_notebook(tmp_path, make_cells())) == []


@pytest.mark.parametrize(
    "changes, phrase",
    [
        ({"setup": {"outputs": [{}]}}, "stored"),
        ({"title": {"source": "# 00 · ![](x.svg)"}}, "no alt text"),
        ({"title": {"source": '# 00 · <img src="x">'}}, "no alt text"),
        ({"title": {"source": "# 01 · "}}, "'title' must contain"),
        ({"setup": {"source": "answer_00_1"}}, "uses a student's answer"),
        ({"summary": {"source": "## Summary 1<!-- =nothing a .1f -->"}}, "nothing.json"),
        ({"summary": {"source": "## Summary x<!-- =race_rates a .1f -->"}}, "must follow a number"),
        ({"summary": {"source": "## Summary 7.3<!-- =exchanges test.a .1f -->"}}, "path test.a"),
        ({"questions": {"source": "## Questions"}}, "three answers"),
        (
            {"summary": {"cell_type": "code", "outputs": [], "execution_count": None}},
            "'summary' must be a markdown cell",
        ),
        ({"summary": {"id": "other"}}, "missing"),
    ],
)
def test_lint_reports_invalid_cell(tmp_path, changes, phrase):
    problems = lint.lint_notebook(write_notebook(tmp_path, make_cells(**changes)))
    assert any(phrase in problem for problem in problems), problems


def test_lint_reports_cell_order(tmp_path):
    first, second, *rest = make_cells()
    (problem,) = lint.lint_notebook(write_notebook(tmp_path, [second, first, *rest]))
    assert "out of order" in problem


def test_lint_reports_kernelspec_and_widget_state(tmp_path):
    kernel_problem, widget_problem = lint.lint_notebook(write_notebook(tmp_path, make_cells(), {"widgets": {}}))
    assert "python3" in kernel_problem
    assert "widget state" in widget_problem


def test_numbers_are_updated_from_stored_results(monkeypatch, tmp_path):
    monkeypatch.setattr(quoted_numbers, "stored", lambda name: {"a": {"b": [0.5, -2.25]}, "c": 12345})
    text = (
        "It takes 9.9<!-- =x a.b.1 .1f -->, 1 %<!-- =x a.b.0 .0% -->, **1**<!-- =x c , --> or 1<!-- =x c , --> times."
    )
    filled = quoted_numbers.fill_numbers(text)
    assert "takes −2.2<!-- =x a.b.1 .1f -->" in filled
    assert "50%<!--" in filled
    assert "12,345<!-- =x c , --> times" in filled
    assert quoted_numbers.fill_numbers(filled) == filled
    path = write_notebook(tmp_path, make_cells(summary={"source": "## Summary 1<!-- =x c , -->"}))
    assert quoted_numbers.refresh(path)
    assert not quoted_numbers.refresh(path)
