"""The ink of lesson 08 follows the library's exchange rules, send by send."""

from __future__ import annotations

import json
import random

import node
import pytest

from minilayup.course.figures import gossip_graph
from minilayup.course.figures.gossip_steps import RULES, Gossip, one_sided_say
from minilayup.topology import TOPOLOGIES, peers_of

pytestmark = pytest.mark.skipif(not node.found(), reason="there is no Node.js. On Debian: apt install nodejs")


@pytest.mark.parametrize("graph", TOPOLOGIES)
def test_workers_talk_to_those_whom_the_library_lets_them_talk_to(graph):
    assert [sorted(peers) for peers in node.node("ink", f"inkModule.peersOf({graph!r}, 8)")] == peers_of(graph, 8)


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("seed", range(3))
def test_each_send_does_what_the_library_does(rule, seed):
    """Also where a worker has sent so often that hardly any mass is left."""
    draw = random.Random(seed)
    pairs = [draw.sample(range(8), 2) for _ in range(300)] + [[0, 1]] * 30
    gossip, states = Gossip(rule, "complete", 8, delay=0), []
    for i, j in pairs:
        gossip.step((i, j))
        states.append(gossip.state())
    run = f"""(m => {json.dumps(pairs)}.map(([i, j]) => {{
      inkModule.exchange(m.rule, [m.values], m.masses, i, j);
      return [[...m.values], [...m.masses], inkModule.mean(m)];
    }}))(figure.start({{rule: {rule!r}, graph: "complete", draw: 1}}))"""
    found = node.node("ink", run)
    assert len(found) == len(states)
    for (values, masses, mean), state in zip(found, states):
        assert values == pytest.approx(state.values, abs=1e-12)
        assert masses == pytest.approx(state.weights, abs=1e-12)
        assert mean == pytest.approx(state.mean, abs=1e-12)
        if rule != "one-sided push":
            assert mean == pytest.approx(1 / 8, abs=1e-12), "the ink stays"


def test_the_run_that_is_bet_on_ends_where_all_do_on_average():
    """On a star 2 % are left of what the middle began with; all look alike by then."""
    ended, outcome = node.node(
        "ink",
        """(settings => {
          const m = figure.start(settings);
          figure.advance(m, figure.bet.runs);
          return [m.values, figure.bet.outcome(settings)];
        })(figure.bet.at)""",
    )
    assert outcome == round(100 * one_sided_say("star", 8)[0]) == 2
    assert max(ended) - min(ended) < 0.005


@pytest.mark.parametrize("graph", ["star", "ring", "complete"])
def test_many_draws_end_where_they_should_on_average(graph):
    run = f"""Array.from({{length: 2000}}, (_, draw) => {{
      const m = figure.start({{rule: "one-sided push", graph: {graph!r}, draw}});
      figure.advance(m, figure.bet.runs);
      return inkModule.mean(m);
    }})"""
    ends = node.node("ink", run)
    assert sum(ends) / len(ends) == pytest.approx(one_sided_say(graph, 8)[0], abs=0.01)


def test_a_send_by_hand_reaches_neighbours_only_by_pointer_and_by_keys():
    run = """(m => {
      const at = (i, phase, on) => figure.touch(m, {...inkModule.place(m, i), on, phase}, {});
      const seen = [];
      for (const [from, to] of [[0, 1], [1, 2]]) {
        at(from, "down", String(from));
        at(to, "up", String(from));
        seen.push([...m.values]);
      }
      for (const key of "03x") figure.key(m, key, {});
      return [...seen, [...m.values], m.held];
    })(figure.start({rule: "pair average", graph: "star", draw: 1}))"""
    first, second, third, held = node.node("ink", run)
    assert first == second == [0.5, 0.5, 0, 0, 0, 0, 0, 0], "1 and 2 are no neighbours"
    assert third == [0.25, 0.5, 0, 0.25, 0, 0, 0, 0] and held is None


def test_it_takes_the_state_lines_of_the_older_figure():
    older = gossip_graph.GossipGraph()
    older.set(rule="pair average", graph="ring", draw=3, step=7)
    older.predict(20)
    found = node.node("ink", f"livingModule.read(figure, {json.dumps(older.state())})")
    assert found == {"settings": {"rule": "pair average", "graph": "ring", "draw": 3}, "bet": None}
