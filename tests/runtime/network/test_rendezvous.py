"""Ranks find each other through the store, or report why they cannot."""

import json
import socket
import threading
from dataclasses import replace
from urllib.parse import urlsplit

import pytest
import zmq
from common import warns_if
from ranks import LOOPBACK, TIMEOUT, free_port, make_local_ranks, map_in_threads

import minilayup as lu
from minilayup.errors import ArgumentError, WorkerLost
from minilayup.runtime.network import rendezvous
from minilayup.runtime.network.rendezvous import (
    Deadline,
    connect_ranks,
    connect_through_store,
    find_local_address,
    open_store,
)
from minilayup.runtime.network.sockets import HEADER, FrameType


def connect(ranks, store, timeout=TIMEOUT):
    _, mesh = connect_through_store(ranks, store, Deadline(timeout), silence=TIMEOUT)
    return mesh


def check_connected_and_close(meshes):
    assert [mesh.live_ranks for mesh in meshes] == [[0, 1], [0, 1]]
    for mesh in meshes:
        mesh.close()


def test_error_without_a_launcher_shows_the_torchrun_command(monkeypatch):
    monkeypatch.delenv("RANK", raising=False)
    with pytest.raises(ArgumentError, match="torchrun --nproc-per-node 2 -m minilayup train"):
        lu.train(lu.tasks.quadratic(), lu.LayUp(2), samples=64, engine="torchrun")


def test_loopback_address_is_rejected_only_with_several_nodes():
    ranks = make_local_ranks(0, 2, free_port())
    assert find_local_address(ranks) == LOOPBACK
    with pytest.raises(ArgumentError, match=f"loopback address {LOOPBACK}.*--local-addr"):
        find_local_address(replace(ranks, here=1))


def test_unresponsive_store_raises(monkeypatch):
    monkeypatch.setattr(rendezvous, "GRACE_SECONDS", 0.1)
    with socket.create_server((LOOPBACK, 0)) as server:  # The kernel accepts connections, but nothing responds.
        _, port = server.getsockname()
        with pytest.raises(WorkerLost, match=f"Rank 1 got no response .* {LOOPBACK}:{port} within 0.2 s"):
            connect_ranks(make_local_ranks(1, 2, port), limit=0.2, silence=TIMEOUT)
    # The abandoned thread now fails, and PyTorch logs a stack trace. Wait for it while pytest still captures output.
    for thread in threading.enumerate():
        if thread.name == "minilayup-rendezvous":
            thread.join(TIMEOUT)


def test_timeout_names_the_missing_ranks():
    ranks = make_local_ranks(0, 3, free_port())
    with pytest.raises(WorkerLost, match=r"Ranks \[1, 2\] did not join .* 0.1 s"):
        connect(ranks, open_store(ranks, TIMEOUT), timeout=0.1)


def test_restarted_ranks_ignore_stale_entries_in_the_store(monkeypatch):
    port = free_port()
    environments = [make_local_ranks(rank, 2, port) for rank in range(2)]
    stores = []
    for ranks in environments:
        monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", str(ranks.rank))  # Each node counts its own restarts.
        stores.append(open_store(ranks, TIMEOUT))

    for _ in range(2):  # The second iteration finds the namespace of the first.
        with pytest.raises(WorkerLost, match=r"Ranks \[0\] did not join"):
            connect(environments[1], stores[1], timeout=0.1)
        check_connected_and_close(map_in_threads(lambda ranks: connect(ranks, stores[ranks.rank]), environments))


def test_error_on_a_restarted_node_explains_how_to_resume(monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "1")
    monkeypatch.setattr(rendezvous, "find_local_address", lambda ranks: LOOPBACK)
    ranks = replace(make_local_ranks(0, 2, free_port()), here=1)
    with pytest.raises(WorkerLost, match=r"Ranks \[1\] did not join.*--max-restarts 0.*lu\.resume"):
        connect(ranks, open_store(ranks, TIMEOUT), timeout=0.1)


def send_invalid_messages(address):
    """Send plain HTTP, a malformed frame and a frame with the wrong token to one of the test's listeners."""
    url = urlsplit(address)
    with socket.create_connection((url.hostname, url.port)) as client:
        client.sendall(b"GET / HTTP/1.1\r\n\r\n" + bytes(8))
    with zmq.Context() as context, context.socket(zmq.PUSH) as client:
        client.connect(address)
        client.send_multipart([b"GET", b"/"])
        client.send_multipart([HEADER.pack(bytes(16), 1, FrameType.CLOSE, 0, 0.0), b"failed"])


def test_messages_from_outside_the_run_are_ignored():
    port = free_port()
    environments = [make_local_ranks(rank, 2, port) for rank in range(2)]
    stores = [open_store(ranks, TIMEOUT) for ranks in environments]

    def join(ranks):
        store = stores[ranks.rank]
        if ranks.rank == 1:
            token = store.get("token").decode()
            *addresses, _ = json.loads(store.get(f"{token}/0"))
            for address in addresses:
                send_invalid_messages(address)
        return connect(ranks, store)

    check_connected_and_close(map_in_threads(join, environments))


def test_early_rank_opens_the_store_only_once_it_listens(monkeypatch):
    """TCPStore's own retries would keep the rank waiting long after rank 0 has arrived."""
    port = free_port()
    has_tried = threading.Event()
    has_listener = rendezvous._has_listener
    was_listening = {}

    def poll(ranks):
        is_listening = has_listener(ranks)
        has_tried.set()
        return is_listening

    def record_and_open(ranks, limit):
        was_listening[ranks.rank] = poll(ranks)
        return open_store(ranks, limit)

    def join(rank):
        assert rank or has_tried.wait(TIMEOUT)
        return connect_ranks(make_local_ranks(rank, 2, port), TIMEOUT, TIMEOUT)

    monkeypatch.setattr(rendezvous, "_has_listener", poll)
    monkeypatch.setattr(rendezvous, "open_store", record_and_open)
    check_connected_and_close([mesh for _, mesh in map_in_threads(join, [0, 1])])
    assert was_listening[1]


@pytest.mark.parametrize("world_size", [1, 2])
def test_ranks_of_torchrun_that_train_separately_get_a_warning(world_size, monkeypatch, tmp_path):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "none")
    monkeypatch.setenv("WORLD_SIZE", str(world_size))
    with warns_if(world_size > 1, "separate run"):
        lu.train(lu.tasks.quadratic(), lu.SGD(), samples=64, save=tmp_path / "run.pt", progress=False)
    with warns_if(world_size > 1, "separate run"):
        lu.resume(tmp_path / "run.pt", samples=128, progress=False)
    assert lu.resume(tmp_path / "run.pt").samples == 64
