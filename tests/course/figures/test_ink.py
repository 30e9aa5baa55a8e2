"""Tests that ``ink.js`` matches the library's topologies and exchange rules."""

import json
import random
import re

import node
import pytest
from influence import one_sided_influence

from minilayup.topology import TOPOLOGIES, peers_of
from tests.course.figures.scalar_gossip import RULES, Gossip

pytestmark = pytest.mark.node


@pytest.mark.parametrize("graph", TOPOLOGIES)
def test_peers_match_library_topology(graph):
    assert [sorted(peers) for peers in node.node("ink", f"inkModule.peersOf({graph!r}, 8)")] == peers_of(graph, 8)


@pytest.mark.sampled
@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("seed", range(3))
def test_each_send_matches_library_exchange_rule(rule, seed):
    """Include a worker that sends so often that almost no push-sum weight remains."""
    rng = random.Random(seed)
    pairs = [rng.sample(range(8), 2) for _ in range(300)] + [[0, 1]] * 30
    gossip = Gossip(rule, "complete", 8)
    states = []
    for i, j in pairs:
        gossip.step((i, j))
        states.append(gossip.state())
    script = f"""(m => {json.dumps(pairs)}.map(([i, j]) => {{
      inkModule.exchange(m.rule, [m.values], m.masses, i, j);
      return [[...m.values], [...m.masses], inkModule.mean(m)];
    }}))(figure.start({{rule: {rule!r}, graph: "complete", draw: 1}}))"""
    actual = node.node("ink", script)
    assert len(actual) == len(states)
    for (values, masses, mean), state in zip(actual, states):
        assert values == pytest.approx(state.values, abs=1e-12)
        assert masses == pytest.approx(state.weights, abs=1e-12)
        assert mean == pytest.approx(state.mean, abs=1e-12)
        if rule != "one-sided push":
            assert mean == pytest.approx(1 / 8, abs=1e-12), "The rule must conserve the mean."


def test_prediction_run_ends_at_expected_consensus():
    """Check that replicas on a star agree on 2% of the center's initial value."""
    values, outcome = node.node(
        "ink",
        """(settings => {
          const m = figure.start(settings);
          figure.advance(m, figure.bet.runs);
          return [m.values, figure.bet.outcome(settings)];
        })(figure.bet.at)""",
    )
    assert outcome == round(100 * one_sided_influence("star", 8)[0]) == 2
    assert max(values) - min(values) < 0.005


@pytest.mark.slow
@pytest.mark.parametrize("graph", ["star", "ring", "complete"])
def test_mean_consensus_matches_expected_influence(graph):
    script = f"""Array.from({{length: 2000}}, (_, draw) => {{
      const m = figure.start({{rule: "one-sided push", graph: {graph!r}, draw}});
      figure.advance(m, figure.bet.runs);
      return inkModule.mean(m);
    }})"""
    means = node.node("ink", script)
    assert sum(means) / len(means) == pytest.approx(one_sided_influence(graph, 8)[0], abs=0.01)


@pytest.mark.parametrize("narrow", [False, True])
def test_manual_send_reaches_only_neighbors(narrow):
    script = """((m, view) => {
      const at = (i, phase, on) => figure.touch(m, {...inkModule.place(m, i, view), on, phase}, view);
      const seen = [];
      for (const [from, to] of [[0, 1], [1, 2]]) {
        at(from, "move", String(from));
        at(to, "drop", String(from));
        seen.push([...m.values]);
      }
      for (const key of "03x") figure.key(m, key, {});
      return [...seen, [...m.values], m.held];
    })(figure.start({rule: "pair average", graph: "star", draw: 1}), VIEW)"""
    first, second, third, held = node.node("ink", script.replace("VIEW", json.dumps({"narrow": narrow})))
    assert first == second == [0.5, 0.5, 0, 0, 0, 0, 0, 0]  # Workers 1 and 2 are not neighbors.
    assert third == [0.25, 0.5, 0, 0.25, 0, 0, 0, 0]
    assert held is None


def test_accepts_gossip_graph_state_line():
    line = "GossipGraph rule='pair average' graph=ring step=7 lost=0 draw=3 predicted=20.0"
    actual = node.node("ink", f"livingModule.read(figure, {json.dumps(line)})")
    assert actual == {"settings": {"rule": "pair average", "graph": "ring", "draw": 3}, "bet": None}


@pytest.mark.parametrize("rule", ["pair average", "push-sum"])
def test_converged_workers_read_the_mean_of_the_text_and_stay_visible(rule):
    script = f"""livingModule.range(10).map(k => {{
      const m = figure.start({{rule: {rule!r}, graph: "star", draw: k + 1}});
      figure.advance(m, 1000);
      m.time = m.begins;  // No message is in flight.
      return [figure.say(m), figure.draw(m, {{guess: null, narrow: true}})];
    }})"""
    for description, svg in node.node("ink", script):
        assert "all values are 12.5%" in description
        assert re.findall(r">\d: ([^<]*)<", svg) == ["12.5%"] * 8
        assert min(map(float, re.findall(r' r="([^"]*)"', svg))) > 6
