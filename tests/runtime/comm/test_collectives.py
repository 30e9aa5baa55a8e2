"""All-reduce, point-to-point messages and rounds between threads."""

from functools import partial

import pytest
import torch

import minilayup as lu
from minilayup.gossip import PushSum
from minilayup.runtime.comm.collectives import Collectives
from minilayup.runtime.comm.links import as_network
from minilayup.runtime.comm.push import Push
from minilayup.runtime.scheduling.budget import Budget
from minilayup.runtime.scheduling.clocks import VirtualClock
from minilayup.weights.memory import Memory
from minilayup.weights.replica import Replica


def run_workers(body, workers=2, link=None):
    """Call ``body(collectives, worker)`` in each worker's thread, and return the elapsed virtual seconds."""
    clock = VirtualClock()
    collectives = Collectives(clock, as_network(clock, link), workers, Memory())
    clock.run([lu.Program(worker, partial(body, collectives, worker), index=worker) for worker in range(workers)])
    return clock.now()


def test_all_reduce_averages_and_counts_missing_tensors_as_zeros():
    def body(collectives, worker):
        tensors = [torch.tensor(1.0 + worker), torch.tensor(4.0) if worker == 0 else None, None]
        assert collectives.all_reduce(worker, tensors) == [1.5, 2.0, None]

    run_workers(body)


def test_all_reduce_has_the_traffic_and_duration_of_a_ring():
    def body(collectives, worker):
        collectives.all_reduce(worker, [torch.zeros(100)])
        assert collectives.bytes[worker] == 6 * 100  # six messages, each a quarter of the 400 bytes

    assert run_workers(body, workers=4, link=lu.Link(latency=1.0, bandwidth=50.0)) == pytest.approx(6 * (1 + 2))


def test_send_receive_delivers_a_copy_after_the_latency():
    def body(collectives, worker):
        peer = 1 - worker
        tensor = torch.tensor(worker)
        delivery = collectives.send_receive(worker, to=peer, source=peer, tensors=[tensor])
        tensor.fill_(-1)
        assert not delivery.is_ready()
        assert delivery.wait() == [peer]

    assert run_workers(body, link=lu.Link(latency=2.0)) == pytest.approx(2.0)


def test_push_between_two_workers_averages_their_replicas():
    exchange = PushSum()
    exchange.begin(1, 2, Memory())
    replicas = [Replica(torch.nn.Linear(2, 2), worker) for worker in range(2)]
    mean = sum(replica.flats[0] for replica in replicas) / 2

    def body(collectives, worker):
        Push(exchange, collectives.send_receive, replicas[worker], to=1 - worker, source=1 - worker, writer=0).merge()

    run_workers(body)
    for replica in replicas:
        torch.testing.assert_close(replica.flats[0], mean)
        assert exchange.ledger.mass(0, replica.worker) == 1.0


def test_workers_get_the_same_rounds_and_a_shorter_last_one():
    clock = VirtualClock()
    collectives = Collectives(clock, network=None, workers=2, memory=Memory())
    budget = Budget(samples=10, seconds=None, target=None, batch_size=1)
    for worker in range(2):
        rounds = [collectives.next_round(worker, budget, lambda samples: 3) for _ in range(3)]
        assert rounds == [(0, 3), (6, 2), None]
