"""Tests for when a notebook's progress bar appears."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import minilayup as lu
from minilayup.course import small_task
from minilayup.display.progress import progress_bar


@pytest.fixture
def display(monkeypatch):
    """Pretend to run in a kernel, and return its ``display`` function."""
    spy = Mock()
    monkeypatch.setattr("minilayup.display.progress.display", spy)
    monkeypatch.setattr("IPython.get_ipython", lambda: SimpleNamespace(kernel=object()))
    return spy


def test_bar_of_runs_appears_before_the_first_run_ends_and_vanishes(display):
    bar = progress_bar(10, "runs")
    assert "0/10" in display.call_args.args[0]["text/plain"]
    bar.close()
    display.return_value.update.assert_called_with({"text/plain": ""}, raw=True)


def test_comparison_shows_a_bar_before_it_builds_a_model(display):
    task = small_task()
    was_shown = []

    def create_model():
        was_shown.append(display.called)
        return task.model()

    lu.compare(replace(task, model=create_model), [lu.SGD(), lu.Hogwild(2)], samples=128, seeds=1, lr=0.1)
    assert was_shown[0]


def test_run_that_ends_at_once_leaves_no_output(display):
    progress_bar(10, "samples").close()
    display.assert_not_called()
