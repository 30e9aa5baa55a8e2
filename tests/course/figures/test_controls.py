"""Tests of the controls' widgets."""

from __future__ import annotations

import sys
from types import ModuleType

import pytest

from minilayup._compat.figures.controls import Moves, Number


def test_number_box_rounds_slider_values():
    pytest.importorskip("ipywidgets")
    values = []
    _, box = Number("Rate", 0.02, 2.2, 0.01, 0.3).widgets(values.append)
    box.value = 0.02 + 18 * 0.01  # A slider computes its value this way, with rounding error.
    assert box.value == 0.2
    assert values == [0.2]


def test_kernel_links_slider_and_box_on_colab(monkeypatch):
    pytest.importorskip("ipywidgets")
    monkeypatch.setitem(sys.modules, "google.colab", ModuleType("google.colab"))
    values = []
    row, box = Number("Rate", 0.02, 2.2, 0.01, 0.3).widgets(values.append)
    _, slider = row.children
    slider.value = 0.02 + 18 * 0.01
    box.value = 0.5
    assert values == [0.2, 0.5]
    assert slider.value == 0.5


def test_move_after_full_sequence_starts_new_one():
    """Check that the reader can keep playing after a prediction, which displays a full sequence."""
    pytest.importorskip("ipywidgets")
    values: list[str] = []
    box, moves = Moves("Moves", {"A": "Thread A", "B": "Thread B"}, "AB", most=3).widgets(values.append)
    a, b, undo, _ = box.children
    for button in (b, a, b, undo):
        button.click()
    assert values == ["ABB", "A", "AB", "A"]
    assert moves.value == "A"
