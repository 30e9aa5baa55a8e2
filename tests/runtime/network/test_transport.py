"""Sending layers over the mesh gives the same weights and counts as sending them within one process."""

import random
import threading

import pytest
import torch
from gossip_simulation import get_mass_in_flight
from ranks import TIMEOUT, map_in_threads
from torch import nn

from minilayup.gossip import EXCHANGES
from minilayup.runtime.comm.transport import Transport
from minilayup.runtime.gpu.streams import PooledSideStreams
from minilayup.runtime.network.sockets import FrameType
from minilayup.runtime.network.transport import MeshTransport
from minilayup.runtime.scheduling.clocks import RealClock
from minilayup.weights.memory import Memory
from minilayup.weights.replica import Replica

WRITERS = 3


def make_replicas(exchange, memory, devices):
    """Return one single-layer replica per device, registered with the exchange rule."""
    exchange.begin(1, len(devices), memory)
    replicas = []
    for worker, device in enumerate(devices):
        replica = Replica(nn.Linear(500, 300), worker, WRITERS, device=device, memory=memory)
        exchange.join(replica, memory)
        replicas.append(replica)
    return replicas


class Endpoint:
    """One of two ranks, with its replica and transport."""

    def __init__(self, mesh, exchange_name):
        torch.manual_seed(mesh.rank)
        memory = Memory()
        self.mesh = mesh
        self.exchange = EXCHANGES[exchange_name]()
        self.replicas = make_replicas(self.exchange, memory, ["cpu", "meta"] if mesh.rank == 0 else ["meta", "cpu"])
        self.transport = MeshTransport(mesh, RealClock(), PooledSideStreams(), self.exchange, WRITERS, memory)
        self.transport.replica = self.replicas[mesh.rank]
        (self.layer,) = self.transport.replica.layers

    def send(self):
        send_to_peer(self.transport, self.replicas, self.mesh.rank)

    def wait_for_reply(self):
        assert self.mesh.wait(lambda: not self.transport._unacknowledged, TIMEOUT)


def send_to_peer(transport, replicas, sender):
    transport.put(replicas[sender], replicas[1 - sender], layer=0, writer=sender, chance=random.Random(0))


@pytest.mark.parametrize("exchange_name", EXCHANGES)
def test_mesh_transport_matches_the_in_process_transport(meshes, exchange_name):
    endpoints = [Endpoint(mesh, exchange_name) for mesh in meshes]
    memory = Memory()
    exchange = EXCHANGES[exchange_name]()
    replicas = make_replicas(exchange, memory, ["cpu", "cpu"])
    reference = Transport(exchange, WRITERS, memory)
    for endpoint, replica in zip(endpoints, replicas):
        (layer,) = replica.layers
        layer.flat.copy_(endpoint.layer.flat)
        if layer.steps is not None:
            layer.steps.fill_(0.125 + replica.worker)
            endpoint.layer.steps.copy_(layer.steps)

    for sender in (0, 1, 1, 0, 1):
        endpoints[sender].send()
        endpoints[sender].wait_for_reply()
        send_to_peer(reference, replicas, sender)

    for endpoint, replica in zip(endpoints, replicas):
        assert torch.equal(endpoint.layer.flat, replica.layers[0].flat)
        assert endpoint.exchange.weight(0, replica.worker) == exchange.weight(0, replica.worker)
    assert sum(sum(endpoint.transport.bytes) for endpoint in endpoints) == sum(reference.bytes)
    assert sum(sum(endpoint.transport.merges) for endpoint in endpoints) == sum(reference.merges)


def test_send_is_skipped_and_keeps_its_mass_while_the_previous_one_is_in_flight(meshes):
    sender, receiver = (Endpoint(mesh, "push-sum") for mesh in meshes)
    arrived = threading.Event()
    released = threading.Event()
    merge = receiver.mesh.on[FrameType.LAYER]

    def merge_when_released(peer, frame):
        arrived.set()
        released.wait(TIMEOUT)
        merge(peer, frame)

    receiver.mesh.on[FrameType.LAYER] = merge_when_released
    for _ in range(3):
        sender.send()
    assert arrived.wait(TIMEOUT)
    assert sender.transport.skipped[0] == 2
    assert sender.exchange.ledger.mass(0, 0) == 0.5

    released.set()
    sender.wait_for_reply()
    assert receiver.exchange.ledger.mass(0, 1) == 1.5


def test_send_copies_the_layer(meshes):
    sender, receiver = (Endpoint(mesh, "push-sum") for mesh in meshes)
    expected = receiver.layer.flat.lerp(sender.layer.flat, 1 / 3)
    sender.send()
    sender.layer.flat.zero_()
    sender.wait_for_reply()
    torch.testing.assert_close(receiver.layer.flat, expected)


def test_finish_waits_until_all_messages_are_merged(meshes):
    endpoints = [Endpoint(mesh, "average") for mesh in meshes]
    for endpoint in endpoints:
        endpoint.send()
    map_in_threads(lambda endpoint: endpoint.transport.finish(), endpoints)
    for endpoint in endpoints:
        assert not endpoint.transport._unacknowledged


def test_message_in_flight_to_a_lost_peer_counts_as_lost(meshes):
    sender, receiver = (Endpoint(mesh, "push-sum") for mesh in meshes)
    dropped = threading.Event()

    def on_lost(peer, reason):
        sender.transport.drop_peer(peer)
        dropped.set()

    sender.mesh.on_lost = on_lost
    receiver.mesh.on[FrameType.LAYER] = lambda peer, frame: None  # Never replies.
    sender.send()
    receiver.mesh.close("failed")

    assert dropped.wait(TIMEOUT)
    assert 1 in sender.mesh.lost
    assert sum(sender.transport.lost) == 1
    assert get_mass_in_flight(sender.exchange.ledger, 0) == 0
    sender.transport.finish()
