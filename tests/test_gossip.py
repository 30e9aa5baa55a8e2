"""Conservation laws of the exchange rules: exact for push-sum weights and counters, up to rounding for sums."""

import json
import random
from functools import partial

import networkx as nx
import pytest
import torch
from common import run_isolated, slow_case
from gossip_simulation import GossipSimulation, get_mass_in_flight
from hypothesis import given, settings
from hypothesis import strategies as st

from minilayup.gossip import EXCHANGES, GRAIN, Average, Ledger, PushSum
from minilayup.runtime.comm.transport import Link
from minilayup.runtime.scheduling.clocks import RealClock
from minilayup.runtime.scheduling.threads import Program
from minilayup.topology import TOPOLOGIES
from minilayup.weights.memory import Memory

DTYPES = [torch.double, torch.bfloat16, torch.float16]
LINKS = {
    "immediate": None,
    "latency": Link(latency=0.7),
    "bandwidth": Link(latency=0.1, bandwidth=300),
    "loss, counted": Link(latency=0.5, loss=0.3),
    "loss, returned": Link(latency=0.5, loss=0.3, lost="returned"),
}


@pytest.mark.sampled
@pytest.mark.parametrize("rule", ["push-sum", "inbox"])
@pytest.mark.parametrize("link", LINKS)
def test_push_sum_conserves_mass_and_weighted_sum_including_messages_in_flight(link, rule):
    gossip = GossipSimulation(rule, link=LINKS[link])

    def check():
        gossip.check_masses()
        gossip.check_weighted_sum()

    gossip.run(sends=30, check=check)
    check()
    lost = gossip.exchange.ledger.lost[0].sum()
    for replica in gossip.replicas:
        gossip.transport.take(replica, 0)
    assert get_mass_in_flight(gossip.exchange.ledger, 0) == 0
    if "loss" in link:
        assert sum(gossip.transport.lost) > 0
    else:
        assert lost == 0
    assert (lost > 0) == (link == "loss, counted")
    if lost == 0:
        assert sum(gossip.masses(0)) == gossip.workers


@pytest.mark.sampled
@pytest.mark.parametrize("link", LINKS)
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_average_conserves_sum_including_messages_in_flight(link, dtype):
    gossip = GossipSimulation("average", link=LINKS[link], dtype=dtype)
    gossip.run(check=gossip.check_sum)
    gossip.check_sum()
    assert sum(gossip.transport.merges) > 100
    assert gossip.exchange._awaiting_reply == [[False] * gossip.layers] * gossip.workers
    assert all(layer.gossip_scale == 1 for replica in gossip.replicas for layer in replica.layers)


GRAPHS = {**{name: name for name in TOPOLOGIES}, "a path": nx.path_graph(5), "a wheel": nx.wheel_graph(5)}


@pytest.mark.slow
@settings(max_examples=30, deadline=None, derandomize=True)
@given(
    exchange=st.sampled_from(["average", "push-sum", "relaxed", "inbox"]),
    graph=st.sampled_from(list(GRAPHS)),
    link=st.sampled_from(list(LINKS)),
    seed=st.integers(0, 10**6),
    sends=st.integers(1, 40),
)
def test_conservation_holds_on_every_topology(exchange, graph, link, seed, sends):
    gossip = GossipSimulation(exchange, 5, GRAPHS[graph], LINKS[link], seed).run(sends)
    if exchange == "average":
        gossip.check_sum()
        for dtype in (torch.bfloat16, torch.float16):
            GossipSimulation(exchange, 5, GRAPHS[graph], LINKS[link], seed, dtype=dtype).run(sends).check_sum()
    elif exchange in ("push-sum", "inbox"):
        gossip.check_masses()
        gossip.check_weighted_sum()
    ledger = gossip.exchange.ledger
    for k in range(gossip.layers):  # Under every rule, the ledger accounts for all push-sum weight.
        accounted = (
            sum(gossip.masses(k)) + get_mass_in_flight(ledger, k) + ledger.lost[k].sum() - ledger.relaxed[k].sum()
        )
        assert accounted == gossip.workers
        assert all(mass / GRAIN == int(mass / GRAIN) for mass in gossip.masses(k))


@pytest.mark.parametrize("link", [slow_case("immediate"), slow_case("latency"), "loss, returned"])
@pytest.mark.parametrize("graph", [name if name in ("complete", "ring") else slow_case(name) for name in GRAPHS])
@pytest.mark.parametrize("exchange", ["average", "push-sum", "relaxed"])
def test_gossip_without_updates_reaches_consensus(exchange, graph, link):
    gossip = GossipSimulation(exchange, 5, GRAPHS[graph], LINKS[link])
    before = gossip.spread()
    # On a link, a send is skipped while the previous message is unacknowledged, so more attempts are needed.
    sends = 300 if LINKS[link] is None else 600
    if graph == "a path":  # It mixes most slowly, and an inner worker's exchanges are often halved by a third one.
        sends += sends // 4
    gossip.run(sends=sends, writes=False)
    assert before > 1
    if exchange != "relaxed":  # The conserving rules converge to the mean of the initial weights.
        for k in range(gossip.layers):
            torch.testing.assert_close(gossip.flat(k)[0], gossip.start[k].mean(0), rtol=0, atol=1e-8)
    assert gossip.spread() < (1e-4 if exchange == "relaxed" else 1e-8)


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_increments_reach_one_peer_each(dtype):
    gossip = GossipSimulation("increment", link=LINKS["loss, returned"], dtype=dtype).run()
    for k in range(gossip.layers):
        unsent = sum(replica.layers[k].steps for replica in gossip.replicas)
        written = gossip.steps[k].sum(0)
        expected = gossip.start[k].sum(0) + written + (written - unsent)
        torch.testing.assert_close(gossip.flat(k).sum(0), expected, rtol=0, atol=1e-10)


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_cumulative_steps_reach_every_peer_once_despite_message_loss(dtype):
    gossip = GossipSimulation("cumulative", link=LINKS["loss, counted"], dtype=dtype).run()
    gossip.connect(link=None)  # Finish with a lossless send between all pairs.
    for i in range(gossip.workers):
        for j in gossip.peers[i]:
            for k in range(gossip.layers):
                gossip.transport.put(gossip.replicas[i], gossip.replicas[j], k, i, random.Random(0))
    for k in range(gossip.layers):
        torch.testing.assert_close(gossip.flat(k) - gossip.start[k], gossip.steps[k].sum(0).expand(4, -1))


def test_push_sum_weight_stays_positive_without_incoming_messages():
    gossip = GossipSimulation("push-sum", 2)
    for _ in range(100):
        gossip.transport.put(gossip.replicas[0], gossip.replicas[1], 0, 0, random.Random(0))
    gossip.check_masses()
    assert gossip.transport.skipped[0] > 0
    assert gossip.masses(0)[0] > 0


def test_average_skips_send_while_reply_is_pending():
    """With latency, a second exchange of the same layer would apply the correction twice."""
    gossip = GossipSimulation("average", 2, link=Link(latency=1.0))
    sender, receiver = gossip.replicas
    put = partial(gossip.transport.put, sender, receiver, 0, 0, random.Random(0))

    def worker():
        put()
        put()
        gossip.clock.sleep(2.5)  # Longer than the round trip.
        put()

    gossip.clock.run([Program(0, worker)])
    assert gossip.transport.skipped[0] == 1
    assert sum(gossip.transport.merges) == 4
    gossip.check_sum()


THREADED_STEPS = 400


def gossip_on_real_threads(exchange: str, link: Link | None) -> dict[str, float]:
    """Let four threads update and send at full speed, then measure the conserved quantities."""
    gossip = GossipSimulation(exchange, link=link, clock=RealClock())
    steps = [torch.zeros_like(start) for start in gossip.start]

    def worker(i):
        rng = random.Random(i)
        noise = torch.Generator().manual_seed(i)
        for _ in range(THREADED_STEPS):
            gossip.clock.check()
            for k in range(gossip.layers):
                step = 0.01 * torch.randn(steps[k].shape[1], generator=noise, dtype=torch.double)
                gossip.replicas[i].layers[k].flat.add_(step)
                steps[k][i] += step
                j = rng.choice(gossip.peers[i])
                gossip.transport.put(gossip.replicas[i], gossip.replicas[j], k, i, rng)

    gossip.clock.run([Program(i, partial(worker, i), index=i) for i in range(gossip.workers)])
    ledger = gossip.exchange.ledger
    error = gossip.flat(0).sum(0) - gossip.start[0].sum(0) - steps[0].sum(0)
    return {
        "mass": sum(gossip.masses(0)) + ledger.lost[0].sum(),
        "in flight": get_mass_in_flight(ledger, 0),
        "error of the sum": float(error.norm() / gossip.flat(0).norm()),
        "lost": sum(gossip.transport.lost),
        "merges": sum(gossip.transport.merges),
        "versions": sum(layer.version for replica in gossip.replicas for layer in replica.layers),
    }


def print_threaded_stats():
    links = [None, Link(latency=1e-4, loss=0.2)]
    print(json.dumps([gossip_on_real_threads(rule, link) for rule in ("push-sum", "average") for link in links]))


@pytest.fixture(scope="module")
def threaded_stats():
    process = run_isolated(print_threaded_stats)
    assert process.returncode == 0, process.stderr
    return json.loads(process.stdout)


@pytest.mark.slow
def test_masses_and_counts_are_exact_on_real_threads(threaded_stats):
    """The message count depends on the interleaving, except for pairwise averaging with immediate delivery."""
    for stats in threaded_stats:
        assert stats["mass"] == 4
        assert stats["in flight"] == 0
        assert stats["versions"] == stats["merges"] > 0
    push_sum, push_sum_over_link, average, _ = threaded_stats
    assert push_sum["lost"] == average["lost"] == 0 < push_sum_over_link["lost"]
    assert average["merges"] == 2 * 4 * THREADED_STEPS * 2  # Sides * workers * steps * layers.


def test_average_approximately_conserves_sum_on_real_threads(threaded_stats, record_property):
    for name, stats in zip(("immediate", "latency"), threaded_stats[2:]):
        record_property(f"pair average, {name}: relative error of the sum", stats["error of the sum"])
        assert stats["error of the sum"] < 0.2


def test_every_rule_describes_what_it_conserves():
    assert "sum" in Average.conserves
    assert "mass" in PushSum.conserves
    assert all(rule.conserves for rule in EXCHANGES.values())


@pytest.mark.parametrize("rule", ["average", "increment", "cumulative"])
def test_rule_without_push_sum_weights_allocates_no_large_ledger(rule):
    exchange, memory, earlier = EXCHANGES[rule](), Memory(), Memory()
    exchange.begin(3, 128, memory)
    assert memory.sizes() == {"cpu": 0}
    assert (exchange.ledger.mass(2, 127), exchange.ledger.write_off(1, [0])) == (1, 1)

    Ledger(3, 128, earlier)
    earlier.integers(1)[0] = 7
    counter = memory.integers(1)
    memory.load(earlier.save())
    assert counter == [7]
