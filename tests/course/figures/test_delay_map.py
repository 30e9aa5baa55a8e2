"""Tests that ``delay_map.js`` matches `minilayup.theory`, step by step and around the stability threshold."""

import node
import pytest

from minilayup import theory
from minilayup.course import figures, stored

pytestmark = pytest.mark.node


def run_trial(workers, rate, expression):
    """Run a trial to its end and evaluate a JavaScript expression on its model ``m``."""
    start = f"figure.start({{workers: {workers}, rate: {rate}, show: 'tries'}})"
    return node.node("delay_map", f"(m => {{ figure.advance(m, figure.ends); return {expression}; }})({start})")


@pytest.mark.sampled
@pytest.mark.parametrize("workers, rate", [(1, 1.9), (2, 0.7), (8, 0.2), (8, 0.22), (20, 0.08)])
def test_trajectory_matches_delayed_descent(workers, rate):
    path = run_trial(workers, rate, "m.path")
    assert len(path) > workers + 15
    assert path[workers - 1 :] == theory.delayed_descent(rate, workers - 1, len(path) - workers)


def test_descent_converges_below_threshold_and_diverges_above():
    cases = [[n, share * theory.delay_border(n - 1)] for n in range(1, 21) for share in (0.998, 1.002)]
    outcomes = node.node("delay_map", f"{cases}.map(([n, rate]) => delay_mapModule.fate(n, rate))")
    assert outcomes == ["converges", "diverges"] * 20
    assert node.node("delay_map", "delay_mapModule.fate(2, 1)") == "oscillates"  # Exactly at the threshold.


def test_converging_trajectory_stays_in_view():
    cases = [[n, 0.99 * theory.delay_border(n - 1)] for n in range(1, 21)]
    start = "figure.start({workers: n, rate, show: 'tries'})"
    out = node.node("delay_map", f"{cases}.map(([n, rate]) => (m => (figure.advance(m, 8), m.out))({start}))")
    assert out == [None] * 20


def test_answer_is_largest_stable_learning_rate():
    answer = node.node("delay_map", "figure.bet.outcome()")
    assert answer < theory.delay_border(7) < answer + 0.01


def test_map_keeps_previous_trials():
    tries = node.node(
        "delay_map",
        """(() => {
      let m;
      const runs = [[8, 1, 8], [1, 1, 8], [4, 0.1, 0.5], [4, 0.2, 2], [8, 1, 8], [1, 0.5, 0]];
      for (const [workers, rate, seconds] of runs) {
        m = figure.start({workers, rate, show: "tries"}, null, m);
        figure.advance(m, seconds);
      }
      return m.tries;
    })()""",
    )
    assert [(trial["workers"], trial["rate"], trial["fate"]) for trial in tries] == [
        (1, 1, "converges"),
        (4, 0.2, "converges"),
        (8, 1, "diverges"),
    ]


def test_changing_overlay_keeps_trial_and_changing_workers_restarts_it():
    models = node.node(
        "delay_map",
        """((m) => {
      figure.advance(m, 2);
      return [[8, "law"], [6, "law"]].map(([workers, show]) => figure.start({workers, rate: 0.2, show}, null, m));
    })(figure.start({workers: 8, rate: 0.2, show: "tries"}))""",
    )
    assert [(trial["workers"], trial["time"], trial["show"]) for trial in models] == [(8, 2, "law"), (6, 0, "law")]


@pytest.mark.parametrize("narrow", ["false", "true"])
def test_touching_the_marker_selects_its_settings(narrow):
    touched = node.node(
        "delay_map",
        f"""[[1, 2], [8, 0.2], [20, 0.02]].map(([workers, rate]) => {{
      const settings = {{workers, rate, show: "tries"}}, m = figure.start(settings);
      const view = {{settings, told: true, narrow: {narrow}}};
      const [, x, y] = figure.draw(m, view).match(/cx="([^"]+)" cy="([^"]+)" r="11" fill="none"/).map(Number);
      return Object.values(figure.touch(m, {{x, y, on: "map", phase: "tap"}}, view).settings);
    }})""",
    )
    assert touched == [[1, 2], [8, 0.2], [20, 0.02]]


def test_lesson_compares_the_network_with_the_plotted_limit():
    results = stored("lesson04")
    for name, row in (results["critical"] | results["between"]).items():
        plotted = theory.delay_border(row["workers"] - 1) / 2
        assert results["limit"][name]["relative"] == pytest.approx(plotted, rel=1e-3)
        assert results["limit"][name]["ratio"] == pytest.approx(row["relative"] / plotted, rel=1e-3)


def test_accepts_staleness_lab_state_line():
    state = node.node("delay_map", "livingModule.read(figure, 'StalenessLab tau=8 a=0.3 predicted=60')")
    assert state == {"settings": {"workers": 9, "rate": 0.3, "show": "tries"}, "bet": None}


def test_network_points_match_stored_results():
    points = figures.DelayMap(own=[(6, 0.2)]).data
    assert points["own"] == [[6, 0.2]]
    assert points["network"] == [[row["workers"], row["relative"]] for row in stored("lesson04")["critical"].values()]


def test_table_matches_plotted_values():
    table = figures.DelayMap(own=[(6, 0.2)]).table()
    assert [row[0] for row in table.rows] == [str(tau) for tau in range(16)]
    assert table.rows[0][1] == "2.000"
    assert table.rows[5][2] == "0.400"
    assert table.rows[7][2] != ""
