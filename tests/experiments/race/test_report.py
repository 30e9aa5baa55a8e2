"""Tests for the plots and the layout of the race report."""

import re
from dataclasses import replace

import pytest

import minilayup as lu
from minilayup.experiments.race import report
from tests.experiments.helpers import compare, race_with_times, runs_with_scores


@pytest.fixture
def figures(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the plotting functions return their Matplotlib figure."""
    monkeypatch.setattr(report.plotting, "render", lambda figure, description: figure)


def test_curves_show_the_target_and_favor_no_method(figures) -> None:
    (low,), (high,) = (runs_with_scores([0.1, *[score] * 10]) for score in (0.8, 0.85))
    figure = report.curves(lu.Comparison("title", {"SGD": [low], "mine": [replace(high, method="LayUp()")]}, 0.75))
    for axes in figure.axes:
        layup, other, target, *_ = axes.lines
        assert layup.get_label() == "mine"
        assert layup.get_linewidth() == other.get_linewidth()
        assert list(target.get_ydata()) == [0.75, 0.75]
        assert axes.get_ylim()[0] < 0.75 < 0.85 < axes.get_ylim()[1]


@pytest.mark.parametrize("engine", [lu.Virtual(jitter=0), "threads"], ids=["virtual", "threads"])
def test_only_the_stragglers_lane_has_a_delay(engine, figures) -> None:
    comparison = compare([lu.SyncSGD(2)], seeds=1, slow={1: 4.0}, engine=engine)
    figure = report.plot_timelines(comparison._first_runs, batches=100)
    bars = {bars.get_label(): bars.get_paths() for bars in figure.axes[0].collections}
    assert "straggler's delay" in [text.get_text() for text in figure.legends[0].texts]
    assert {round(path.vertices[0, 1]) for path in bars["straggler's delay"]} == {1}
    if engine != "threads":

        def get_seconds(label: str, lane: int) -> float:
            return sum(path.get_extents().width for path in bars[label] if round(path.vertices[0, 1]) == lane)

        assert get_seconds("backward", 1) == pytest.approx(get_seconds("backward", 0))
        computed = get_seconds("forward", 1) + get_seconds("backward", 1)
        assert get_seconds("straggler's delay", 1) == pytest.approx(3 * computed)


def test_page_explains_a_straggler_and_then_names_the_winners(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(report, "curves", lambda comparison, panels: " ".join(comparison.results))
    monkeypatch.setattr(report, "_render_details", lambda race, comparisons: "")
    fast, slow = [4.0, 4.1, 4.2], [8.0, 8.3, 8.4]
    page = report.render_page(race_with_times(SGD=(fast, fast), A=(slow, fast), B=(slow, slow)))
    definition, headline, equal, slowed, *_ = re.findall("<p>(.*?)</p>", page)
    assert page.index(definition) + len("A ") == page.index("straggler")
    assert headline == "Time to 50% test accuracy on Fashion-MNIST, over 3 seeds:"
    assert equal.startswith("No straggler: single-worker SGD won")
    assert slowed.startswith("One straggler: A won")
    assert "SGD" not in re.search("<caption>One straggler.*?</table>", page, re.DOTALL)[0]
    assert "SGD" not in page[page.index("<h2>One straggler") :]
