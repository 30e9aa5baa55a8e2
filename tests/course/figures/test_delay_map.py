"""The ball of lesson 04 follows `theory`: step by step, and on both sides of the border."""

from __future__ import annotations

import node
import pytest

from minilayup import theory
from minilayup.course import figures, stored

pytestmark = pytest.mark.skipif(not node.found(), reason="there is no Node.js. On Debian: apt install nodejs")


def drop(workers, rate, then):
    """Let the ball go to the end, then a JavaScript expression of the model ``m``."""
    start = f"figure.start({{workers: {workers}, rate: {rate}, show: 'tries'}})"
    return node.node("delay_map", f"(m => {{ figure.advance(m, figure.ends); return {then}; }})({start})")


@pytest.mark.parametrize("workers, rate", [(1, 1.9), (2, 0.7), (8, 0.2), (8, 0.22), (20, 0.08)])
def test_the_ball_goes_where_theory_goes(workers, rate):
    path = drop(workers, rate, "m.path")
    assert len(path) > workers + 15
    assert path[workers - 1 :] == theory.delayed_descent(rate, workers - 1, len(path) - workers)


def test_it_settles_just_below_the_border_and_flies_out_just_above():
    cases = [[n, share * theory.delay_border(n - 1)] for n in range(1, 21) for share in (0.998, 1.002)]
    ends = node.node("delay_map", f"{cases}.map(([n, rate]) => delay_mapModule.fate(n, rate))")
    assert ends == ["settles", "flies out"] * 20
    assert node.node("delay_map", "delay_mapModule.fate(2, 1)") == "swings", "the border itself"


def test_no_ball_that_settles_leaves_the_bowl_on_its_way():
    cases = [[n, 0.99 * theory.delay_border(n - 1)] for n in range(1, 21)]
    start = "figure.start({workers: n, rate, show: 'tries'})"
    out = node.node("delay_map", f"{cases}.map(([n, rate]) => (m => (figure.advance(m, 8), m.out))({start}))")
    assert out == [None] * 20


def test_the_question_s_answer_is_the_last_rate_that_settles():
    answer = node.node("delay_map", "figure.bet.outcome()")
    assert answer < theory.delay_border(7) < answer + 0.01


def test_tries_stay_on_the_map_until_all_is_reset():
    tries = node.node("delay_map", """(() => {
      let m;
      const runs = [[8, 1, 8], [1, 1, 8], [4, 0.1, 0.5], [4, 0.2, 2], [8, 1, 8], [1, 0.5, 0]];
      for (const [workers, rate, seconds] of runs) {
        m = figure.start({workers, rate, show: "tries"}, null, m);
        figure.advance(m, seconds);
      }
      return m.tries;
    })()""")  # fmt: skip
    assert [(one["workers"], one["rate"], one["fate"]) for one in tries] == [
        (1, 1, "settles"), (4, 0.2, "settles"), (8, 1, "flies out"),
    ]  # fmt: skip


def test_another_look_goes_on_with_the_ball_and_another_place_begins_anew():
    seen = node.node("delay_map", """((m) => {
      figure.advance(m, 2);
      return [[8, "law"], [6, "law"]].map(([workers, show]) => figure.start({workers, rate: 0.2, show}, null, m));
    })(figure.start({workers: 8, rate: 0.2, show: "tries"}))""")  # fmt: skip
    assert [(one["workers"], one["time"], one["show"]) for one in seen] == [(8, 2, "law"), (6, 0, "law")]


def test_a_line_of_the_older_figure_is_taken():
    found = node.node("delay_map", "livingModule.read(figure, 'StalenessLab tau=8 a=0.3 predicted=60')")
    assert found == {"settings": {"workers": 9, "rate": 0.3, "show": "tries"}, "bet": None}


def test_the_network_s_points_are_the_stored_ones():
    points = figures.DelayMap(own=[(6, 0.2)]).data
    assert points["own"] == [[6, 0.2]]
    assert points["network"] == [[row["workers"], row["relative"]] for row in stored("lesson04")["critical"].values()]


def test_the_table_has_the_maps_numbers():
    table = figures.DelayMap(own=[(6, 0.2)]).table()
    assert [row[0] for row in table.rows] == [str(tau) for tau in range(16)]
    assert table.rows[0][1] == "2.000" and table.rows[5][2] == "0.400" and table.rows[7][2] != ""
