"""Accounting of delivered messages."""

import random

import pytest
import recipes
from gossip_simulation import GossipSimulation

import minilayup as lu
from minilayup.runtime.comm.transport import Link
from minilayup.runtime.scheduling.threads import Program


@pytest.mark.parametrize("link", [None, Link(latency=0.1)])
@pytest.mark.parametrize(
    "exchange, sides", [("average", 2), ("push-sum", 1), ("relaxed", 1), ("increment", 1), ("inbox", 1)]
)
def test_merge_increments_version_and_counters(exchange, sides, link):
    gossip = GossipSimulation(exchange, 2, link=link)
    sender, receiver = gossip.replicas
    gossip.clock.run([Program(0, lambda: gossip.transport.put(sender, receiver, 1, 0, random.Random(0)))])
    assert [layer.version for layer in receiver.layers] == [0, int(exchange != "inbox")]
    gossip.transport.take(receiver, 0)
    assert [layer.version for layer in receiver.layers] == [0, 1]
    assert [layer.version for layer in sender.layers] == [0, sides - 1]
    assert sum(gossip.transport.merges) == sides
    assert sum(gossip.transport.bytes) == sides * sender.layers[1].flat.nbytes


def test_large_layers_are_averaged_in_chunks_with_the_same_result(monkeypatch):
    class InTwoHalves(lu.gossip.Average):
        """A subclass, whose message and reply the transport delivers separately."""

    whole = recipes.train(method=lu.LayUp(3, InTwoHalves(), probability=1.0))
    monkeypatch.setattr("minilayup.gossip.CPU_CHUNK", 7)
    monkeypatch.setattr("minilayup.gossip.Average.receive", None)
    chunked = recipes.train(method=lu.LayUp(3, probability=1.0))
    recipes.assert_same(chunked.model, whole.model)
    assert chunked.trace.events() == whole.trace.events()
    assert (chunked.bytes_put, chunked.merges) == (whole.bytes_put, whole.merges)
