"""Tests that a comparison's plot shows what its verdict says."""

from dataclasses import replace

import numpy as np
import pytest
from matplotlib.figure import Figure

import minilayup as lu
from tests.experiments.helpers import runs_with_scores, runs_with_times


def plot(results, target, x="seconds"):
    """Return the axes, and the positions of the runs and of the mean in each row of crossings, from the top."""
    axes = lu.Comparison("title", results, target).plot(x, Figure().subplots())
    marks = sorted(
        (line for line in axes.lines if line.get_linestyle() == "None"), key=lambda line: -line.get_ydata()[0]
    )
    return axes, [list(line.get_xdata()) for line in marks]


def extend(runs, seconds):
    return [replace(run, points=[*run.points, replace(run.points[-1], seconds=seconds)]) for run in runs]


def test_mean_curve_passes_through_the_evaluations_even_if_one_run_lasts_much_longer():
    runs = [*runs_with_times(1.0, 1.05), *extend(runs_with_times(1.1), seconds=100)]
    grid, mean, low, high = lu.Comparison("title", {"m": runs}, target=0.5).mean_curve("m", "seconds")
    assert set(grid) == {point.seconds for run in runs for point in run.points}
    assert [np.interp(0.5, scores, grid) for scores in (high, mean, low)] == pytest.approx([1.0, 1.05, 1.1], abs=0.01)


def test_rows_mark_each_run_and_the_geometric_mean_in_the_order_of_the_verdict():
    missed = [runs_with_times(0.5)[0], runs_with_scores([0.0, 0.1])[0]]
    results = {"missed": missed, "slow": runs_with_times(2.0, 8.0), "fast": runs_with_times(1.0, 9.0)}
    _, rows = plot(results, target=0.5)
    assert rows == [[1.0, 9.0], [pytest.approx(3)], [2.0, 8.0], [pytest.approx(4)], [0.5]]


@pytest.mark.parametrize(("end", "scale"), [(2.5, "linear"), (20, "log"), (100, "log")])
def test_early_crossings_are_spread_out_and_the_end_stays_in_view(end, scale):
    results = {"a": extend(runs_with_times(1.0), end), "b": extend(runs_with_times(1.25), end)}
    axes, _ = plot(results, target=0.5)
    assert axes.get_xscale() == scale
    assert axes.get_xlim()[1] >= end
    (first, _), (second, _) = axes.transData.transform([(1.0, 0.5), (1.25, 0.5)])
    assert second - first > 20  # In pixels. A linear axis up to 20 seconds would give 6.


def test_score_axis_shows_the_approach_and_a_lost_target():
    runs = [replace(run, metric="loss") for run in runs_with_scores([500, 20, 12, 10, 7, 15], [500, 20, 12, 10, 7, 6])]
    axes, _ = plot({"m": runs}, target=8.0)
    bottom, top = axes.get_ylim()
    assert bottom < 6 < 15 < top < 30


@pytest.mark.parametrize(
    "scores", [[0.6, 0.6], [0.1, 0.2], [0.1, float("nan")], [0.1, 0.6, float("nan")], [0.5]], ids=str
)
@pytest.mark.parametrize("x", ["seconds", "samples"])
def test_plot_of_unusual_runs_can_be_drawn(scores, x):
    axes, rows = plot({"none": [], "m": runs_with_scores(scores)}, target=0.5, x=x)
    axes.figure.draw_without_rendering()
    assert bool(rows) == any(score >= 0.5 for score in scores)


def test_infinite_loss_is_not_drawn_as_a_number():
    runs = runs_with_scores([5.0, 4.0, np.inf], [5.0, 4.0, 3.0])
    _, mean, low, high = lu.Comparison("title", {"m": runs}).mean_curve("m")
    assert [mean[-1], low[-1], high[-1]] == [np.inf, 3.0, np.inf]


def stop_at(target, runs):
    return [replace(run, settings={**run.settings, "target": target}) for run in runs]


@pytest.mark.parametrize("x", ["seconds", "samples"])
@pytest.mark.parametrize(
    "stopped", [[0.1, 0.6], [0.1, 0.6, 0.4], [0.1, 0.0, 0.0, 0.0], [0.1, 0.1, 0.1, 0.1, 0.1, 0.5]], ids=str
)
def test_runs_that_stop_at_the_target_neither_move_the_end_of_a_curve_nor_make_it_jump(stopped, x):
    whole = runs_with_scores([0.1, 0.3, 0.6, 0.9], [0.1, 0.5, 0.6, 0.7])
    comparison = lu.Comparison("title", {"m": [*whole, *stop_at(0.5, runs_with_scores(stopped))]}, target=0.5)
    assert list(comparison.mean_curve("m", x)[1]) == pytest.approx([0.1, 0.4, 0.6, 0.8])
    assert comparison.final("m").startswith("80.0%")


def test_curve_ends_at_the_final_score_if_every_run_stops_at_the_target():
    runs = stop_at(0.5, runs_with_scores([0.1, 0.6, 0.7], [0.1, 0.2, 0.5, 0.6]))  # Batches were still in progress.
    comparison = lu.Comparison("title", {"m": runs}, target=0.5)
    assert comparison.mean_curve("m")[1][-1] == pytest.approx(0.65)
    assert comparison.final("m").startswith("65.0%")


@pytest.mark.parametrize("late", [2.9, 30.0])
def test_crossing_after_the_end_of_the_curves_stays_in_view(late):
    axes, _ = plot({"m": [*runs_with_times(1.0), *stop_at(0.5, runs_with_times(late))]}, target=0.5)
    assert axes.get_xlim()[1] > late


@pytest.mark.parametrize("end", [9, 100], ids=["linear", "log"])
def test_each_row_has_its_name_inside_the_plot_and_clear_of_its_marks(end):
    times = {"$early$": (3.0, 3.2), "late": (0.9 * end, 0.95 * end)}
    axes, _ = plot({name: extend(runs_with_times(*each), end) for name, each in times.items()}, target=0.5)
    axes.figure.draw_without_rendering()
    rows = [line for line in axes.lines if line.get_linestyle() == "None" and len(line.get_xdata()) == 2]
    assert [text.get_text() for text in axes.texts[1:]] == list(times)
    for text, row in zip(axes.texts[1:], rows, strict=True):
        name, marks = text.get_window_extent(), row.get_window_extent()
        assert name.y0 < marks.y0 + marks.height / 2 < name.y1
        assert axes.bbox.x0 < name.x0 < name.x1 < axes.bbox.x1
        assert not name.overlaps(marks)
