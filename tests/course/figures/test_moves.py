"""The buttons of a sequence of moves."""

from __future__ import annotations

import pytest

from minilayup.course.figures.controls import Moves


def test_a_full_row_is_followed_by_an_empty_one():
    """Who has just seen a full row, as after a prediction, can play on at once."""
    pytest.importorskip("ipywidgets")
    seen: list[str] = []
    box, moves = Moves("Moves", {"A": "Thread A", "B": "Thread B"}, "AB", most=3).widgets(seen.append)
    a, b, back, _ = box.children
    for button in (b, a, b, back):
        button.click()
    assert seen == ["ABB", "A", "AB", "A"] and moves.value == "A"
