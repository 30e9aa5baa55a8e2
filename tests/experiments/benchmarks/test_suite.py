"""Every performance figure can be measured, and says the right thing about its bound.  No times are judged here."""

import json
import math

import pytest
import torch

from minilayup.errors import ArgumentError
from minilayup.experiments.benchmarks import suite as bench
from minilayup.experiments.benchmarks.suite import Figure


def kinds():
    """A figure of each kind: others differ in their first argument alone, a model or a lesson, or in a factor.  That of
    three hosts is tested where these are, in tests/hosts/."""
    found = {}
    for name, figure in bench.FIGURES.items():
        found.setdefault((getattr(figure, "func", figure), getattr(figure, "args", ())[1:]), name)
    return [name for name in found.values() if name != "hosts"]


def test_every_kind_of_figure_can_be_measured():
    threads = torch.get_num_threads()
    figures = [bench.FIGURES[name](1, True) for name in kinds()]
    assert [f.name for f in figures] == kinds() and len(figures) >= 14
    for figure in figures:
        assert math.isfinite(figure.median) and figure.median > 0 and figure.spread == 0
    assert torch.get_num_threads() == threads
    table = bench.main_table(figures)
    assert all(f.name in table and f.what in table for f in figures)
    stored = json.loads(bench.as_json(figures))
    assert [row["median"] for row in stored["figures"]] == [f.median for f in figures]
    assert "cores" in stored["machine"]


@pytest.mark.parametrize(
    "median, direction, met",
    [
        (0.9, "<=", True),
        (1.0, "<=", True),
        (1.1, "<=", False),
        (0.9, ">=", False),
        (1.0, ">=", True),
        (1.1, ">=", True),
    ],
)
def test_a_bound_has_a_direction(median, direction, met):
    figure = Figure("f", "a / b", median, 0.0, 1.0, direction)
    assert figure.met is met
    assert ("yes" if met else "NO") in bench.main_table([figure])
    assert json.loads(bench.as_json([figure]))["figures"][0]["met"] is met


def test_what_this_machine_cannot_measure_is_said_in_words(monkeypatch):
    monkeypatch.setenv("PATH", "")  # no tool that makes a network can be found
    figures = bench.run_all(pairs=1, only="hosts", tiny=True)
    assert "hosts          not measured: there is no setpriv" in bench.main_table(figures)
    assert json.loads(bench.as_json(figures))["figures"][0]["median"] is None


def test_median_and_spread():
    figure = Figure.of("f", "a / b", [5.0, 1.0, 2.0, 4.0, 3.0], 1.0)
    assert (figure.median, figure.spread) == (3.0, 2.0)
    with pytest.raises(ArgumentError, match="direction"):
        Figure.of("f", "a / b", [1.0], 1.0, "<")


def test_pairs_alternate():
    order = []

    def ours():
        order.append("ours")
        return 2.0

    def theirs():
        order.append("theirs")
        return 4.0

    assert bench.ratios(ours, theirs, 2) == [0.5, 0.5]
    assert order == ["ours", "theirs", "ours", "theirs", "theirs", "ours"]  # the first two are not timed


def test_only_names_figures():
    assert [f.name for f in bench.run_all(pairs=1, only="step-m", tiny=True)] == ["step-mlp"]
    with pytest.raises(ArgumentError, match="import"):
        bench.run_all(pairs=1, only="imprt")
    with pytest.raises(ArgumentError, match="pairs"):
        bench.run_all(pairs=0)
