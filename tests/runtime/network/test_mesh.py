"""The mesh delivers frames, runs collectives and detects lost peers."""

import random
import socket
import threading
from contextlib import closing, suppress

import pytest
from ranks import LOOPBACK, TIMEOUT, map_in_threads

from minilayup.errors import WorkerLost
from minilayup.runtime.network.mesh import Mesh
from minilayup.runtime.network.sockets import Frame, FrameType, Listener


def test_frames_arrive_intact_and_in_order_but_priority_frames_overtake(meshes):
    sender, receiver = meshes
    received = []

    def on_layer(peer, frame):
        if frame.number == 0:  # Leave the other layers queued until the priority frame has arrived.
            receiver._listener.priority.poll(0 if "progress" in received else 1000 * TIMEOUT)
        received.append((frame.number, bytes(frame.data)))

    receiver.on[FrameType.LAYER] = on_layer
    receiver.on[FrameType.PROGRESS] = lambda peer, frame: received.append("progress")
    assert receiver.wait(lambda: not receiver.pending_peers, TIMEOUT)  # The first heartbeat has priority too.

    payloads = [random.Random(size).randbytes(size) for size in (1, 10, 0, 10**4, 10**6, 10**7, 5)]
    for number, payload in enumerate(payloads):
        sender.send(1, Frame(FrameType.LAYER, number, mass=0.5, data=payload))
    sender.send(1, Frame(FrameType.PROGRESS))

    assert receiver.wait(lambda: len(received) == 8, TIMEOUT)
    assert [entry for entry in received if entry != "progress"] == list(enumerate(payloads))
    assert received[-1] != "progress"


def test_decide_returns_the_leaders_decision_on_all_ranks(meshes):
    def join_reports(reports):
        return b"+".join(reports.values())

    def decide_three_times(mesh):
        return [mesh.decide(b"%d" % (mesh.rank + index), join_reports, TIMEOUT) for index in range(3)]

    on_follower, on_leader = map_in_threads(decide_three_times, meshes[::-1])
    assert on_follower == on_leader
    assert sorted(on_leader[2].split(b"+")) == [b"2", b"3"]


def test_collective_timeout_names_the_missing_ranks(meshes):
    with pytest.raises(WorkerLost, match=r"Ranks \[1\] .* 0.1 s"):
        meshes[0].barrier(timeout=0.1)


def test_next_rank_replaces_a_lost_leader(meshes):
    leader, successor = meshes
    leader.close("failed")
    assert successor.decide(b"report", lambda reports: reports[1], TIMEOUT) == b"report"
    assert successor.lost == {0: "failed"}
    assert successor.leader == 1


def test_normal_close_waits_until_a_slow_peer_has_received_everything(meshes, monkeypatch):
    monkeypatch.setattr("minilayup.runtime.network.mesh.GRACE_SECONDS", 0)
    sender, receiver = meshes
    closer = threading.Thread(target=sender.close)
    close_started = threading.Event()
    sizes = []

    def on_layer(peer, frame):
        close_started.wait(TIMEOUT)
        closer.join(0.05)  # A close that did not wait would finish here.
        assert closer.is_alive()
        sizes.append(len(frame.data))

    receiver.on[FrameType.LAYER] = on_layer
    for _ in range(4):
        sender.send(1, Frame(FrameType.LAYER, data=bytes(10_000_000)))
    closer.start()
    close_started.set()

    assert receiver.wait(lambda: 0 in receiver.lost, TIMEOUT)
    closer.join()
    assert sizes == [10_000_000] * 4


def test_wait_raises_the_exception_of_a_handler(meshes):
    sender, receiver = meshes

    def fail(peer, frame):
        raise KeyError("injected fault")

    receiver.on[FrameType.LAYER] = fail
    sender.send(1, Frame(FrameType.LAYER))
    with pytest.raises(KeyError, match="injected fault"):
        receiver.wait(lambda: False, TIMEOUT)


def test_peer_without_heartbeats_is_lost():
    lost = []
    with (
        closing(Listener(LOOPBACK)) as silent_peer,
        closing(Mesh(0, Listener(LOOPBACK), peers={1: silent_peer.addresses}, token=bytes(16), silence=60)) as mesh,
    ):
        mesh.on_lost = lambda peer, reason: lost.append((peer, reason))
        mesh._connections[1].last_received -= 60
        assert mesh.wait(lambda: bool(lost), 30)
    assert lost == [(1, "sent no heartbeat for 60 s")]


def test_silent_peer_gets_the_patience_only_while_its_host_is_reachable():
    connected = threading.Event()
    with closing(Listener(LOOPBACK)) as reachable, socket.socket() as unreachable:
        unreachable.bind((LOOPBACK, 0))  # It never accepts a connection.
        peers = {1: reachable.addresses, 2: [f"tcp://{LOOPBACK}:{unreachable.getsockname()[1]}"] * 2}
        mesh = Mesh(0, Listener(LOOPBACK), peers, token=bytes(16), silence=60)
        try:
            mesh.patience = 1800
            connection = mesh._connections[1]
            mesh.poll_progress = lambda: connected.set() if connection.is_reachable else None  # On the mesh thread.
            assert connected.wait(TIMEOUT)

            connection.last_received -= 1600
            mesh._connections[2].last_received -= 60
            assert mesh.wait(lambda: bool(mesh.lost), TIMEOUT)
            assert mesh.lost == {2: "was unreachable for 60 s"}

            connection.last_received -= 200
            assert mesh.wait(lambda: 1 in mesh.lost, TIMEOUT)
            assert mesh.lost[1] == "sent no heartbeat for 1800 s"
        finally:
            mesh.close("ended the test")


@pytest.mark.parametrize("informed", [1, 2])
def test_decision_that_reached_one_rank_survives_its_leader(informed):
    listeners = [Listener(LOOPBACK) for _ in range(3)]
    meshes = []
    for rank, listener in enumerate(listeners):
        peers = {peer: other.addresses for peer, other in enumerate(listeners) if peer != rank}
        meshes.append(Mesh(rank, listener, peers, token=b"a 16-byte token.", silence=TIMEOUT))

    def fail_while_announcing(reports):
        meshes[0].send(informed, Frame(FrameType.DECISION, 1, data=b"first"))
        meshes[0].close("failed")
        raise KeyError

    def decide(mesh):
        with suppress(KeyError):
            return mesh.decide(b"", fail_while_announcing if mesh.rank == 0 else lambda reports: b"second", TIMEOUT)

    try:
        assert map_in_threads(decide, meshes) == [None, b"first", b"first"]
    finally:
        for mesh in meshes:
            mesh.close()


@pytest.mark.parametrize("peer_is_gone", [False, True])
def test_rank_that_was_frozen_is_evicted_only_if_a_peer_is_gone(meshes, peer_is_gone):
    frozen, peer = meshes

    def freeze(sender, frame):
        frozen._last_poll -= 2 * TIMEOUT
        frozen._connections[1].last_received -= 2 * TIMEOUT
        if peer_is_gone:
            frozen._on_disconnect(1)

    frozen.on[FrameType.LAYER] = freeze
    peer.send(0, Frame(FrameType.LAYER))
    if peer_is_gone:
        with pytest.raises(WorkerLost, match="was frozen"):
            frozen.wait(lambda: False, TIMEOUT)
        frozen.close()
    else:
        map_in_threads(lambda mesh: mesh.barrier(TIMEOUT), meshes)
        assert frozen.lost == peer.lost == {}


def test_peer_that_leaves_after_this_ranks_close_frame_has_not_failed(meshes, monkeypatch):
    first, second = meshes
    failures = []
    second.on_lost = lambda peer, reason: failures.append(reason)
    send_all = second.send_all

    def send_and_stall(frame):
        send_all(frame)
        if frame.kind == FrameType.CLOSE:
            assert first.wait(lambda: 1 in first.lost, TIMEOUT)
            first.close()
            with second.changed:  # The thread may have ended already, if the frame was acknowledged.
                while second._thread.is_alive() and not second.lost:
                    second.changed.wait(0.01)

    monkeypatch.setattr(second, "send_all", send_and_stall)
    second.close()
    assert failures == []
