"""Ranks that share nothing: the same numbers as in one process, exact counts, and every way to lose one."""

import json
import random
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest
import torch
import zmq
from ranks import collect, free_port, outcome, start
from torch import nn

import minilayup as lu
from minilayup.budget import AnnouncedBudget
from minilayup.clocks import RealClock
from minilayup.errors import ArgumentError, WorkerLost
from minilayup.gossip import EXCHANGES, Puts
from minilayup.memory import Memory
from minilayup.replica import Replica
from minilayup.runtime.gpu.streams import SideStreams
from minilayup.runtime.multinode.engine import Torchrun
from minilayup.runtime.multinode.gather import Gathered, pack
from minilayup.runtime.multinode.mesh import Mesh
from minilayup.runtime.multinode.process_group import interface_of
from minilayup.runtime.multinode.rendezvous import Deadline, Ranks, assemble, meet, open_store, own_address
from minilayup.runtime.multinode.sockets import HEADER, LEAVING, PART, PULSE, PUT, Doors, Frame
from minilayup.runtime.multinode.transport import Wire
from minilayup.runtime.results.snapshot import Snapshot

RULES = list(EXCHANGES)
TOKEN = b"one run of minis"


def quoted(text):
    return f'"{text}"'


def meshes_of(doors, silence=5.0):
    """A mesh for each of some doors."""
    return [
        Mesh(rank, own, {peer: other.addresses for peer, other in enumerate(doors) if peer != rank}, TOKEN, silence)
        for rank, own in enumerate(doors)
    ]


# -- the mesh ----------------------------------------------------------------------------------------------------------
@pytest.fixture
def pair():
    """Two ranks of a mesh, in one process."""
    meshes = meshes_of([Doors("127.0.0.1"), Doors("127.0.0.1")])
    yield meshes
    for mesh in meshes:
        mesh.close()
    assert not [thread for thread in threading.enumerate() if thread.name == "minilayup-mesh"]


def test_frames_arrive_whole_in_order_and_short_ones_overtake_long_ones(pair):
    heard, all_given = [], threading.Event()

    def put(peer, frame):
        all_given.wait(30)  # nothing more is read until then: the long frames cannot have left
        heard.append((frame.number, bytes(frame.data)))

    pair[1].on = {PUT: put, PULSE: lambda peer, frame: heard.append(None)}
    sent = [random.Random(size).randbytes(size) for size in (1, 10, 0, 10**4, 10**6, 10**7, 5)]
    for number, data in enumerate(sent):
        pair[0].send(1, Frame(PUT, number, 0.5, data))
    pair[0].send(1, Frame(PULSE))
    all_given.set()
    assert pair[1].wait(lambda: len(heard) == 8, 30)
    assert [entry for entry in heard if entry] == list(enumerate(sent))
    assert heard[-1] is not None  # the pulse was given last, and has overtaken the last put at least


def test_all_ranks_return_what_the_leader_decides(pair):
    found = {}

    def one(mesh):
        found[mesh.rank] = [mesh.decide(b"%d" % (mesh.rank + k), lambda r: b"+".join(r.values()), 30) for k in range(3)]

    threads = [threading.Thread(target=one, args=(mesh,)) for mesh in reversed(pair)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert found[0] == found[1] and sorted(found[0][2].split(b"+")) == [b"2", b"3"]


def test_who_does_not_report_in_time_is_named(pair):
    with pytest.raises(WorkerLost, match=r"ranks \[1\] have not reported within 0.1 s"):
        pair[0].decide(b"", lambda reports: b"", 0.1)


def test_the_next_rank_leads_when_the_leader_is_lost(pair):
    pair[0].close("fell ill")
    assert pair[1].decide(b"mine", lambda reports: reports[1], 30) == b"mine"
    assert pair[1].lost == {0: "fell ill"} and pair[1].leader == 1


def test_who_leaves_in_good_order_waits_until_a_slow_peer_has_taken_everything(pair, monkeypatch):
    monkeypatch.setattr("minilayup.runtime.multinode.mesh.GRACE", 0.05)
    heard = []

    def slow(peer, frame):
        threading.Event().wait(0.2)
        heard.append(len(frame.data))

    pair[1].on[PUT] = slow
    for _ in range(4):
        pair[0].send(1, Frame(PUT, data=bytes(10_000_000)))
    pair[0].close()
    assert pair[1].wait(lambda: 0 in pair[1].lost, 30) and heard == [10_000_000] * 4


def test_an_error_in_a_handler_is_raised_where_one_waits(pair):
    def handler(peer, frame):
        raise KeyError("oh")

    pair[1].on[PUT] = handler
    pair[0].send(1, Frame(PUT))
    with pytest.raises(KeyError, match="oh"):
        pair[1].wait(lambda: False, 30)


def test_a_peer_that_is_silent_is_lost():
    ours, theirs, lost = Doors("127.0.0.1"), Doors("127.0.0.1"), []
    mesh = Mesh(0, ours, {1: theirs.addresses}, TOKEN, silence=0.3)
    mesh.on_lost = lambda peer, why: lost.append((peer, why))
    assert mesh.wait(lambda: bool(lost), 30) and lost == [(1, "was silent for 0.3 s")]
    mesh.close()
    theirs.close()


# -- puts --------------------------------------------------------------------------------------------------------------
def wired(pair, rule):
    """A replica on each of two ranks, and the wires between them."""
    replicas, wires = [], []
    for mesh in pair:
        torch.manual_seed(mesh.rank)
        memory, exchange = Memory(), EXCHANGES[rule]()
        exchange.begin(1, 2, memory)
        wire = Wire(mesh, RealClock(), SideStreams(), exchange, 3, memory)
        both = [
            Replica(nn.Linear(500, 300), worker, 3, device="cpu" if worker == mesh.rank else "meta", memory=memory)
            for worker in range(2)
        ]
        for replica in both:
            exchange.join(replica, memory)
        wire.replica = both[mesh.rank]
        replicas.append(both)
        wires.append(wire)
    return replicas, wires


@pytest.mark.parametrize("rule", RULES)
def test_puts_over_the_wire_equal_those_in_one_process(pair, rule):
    replicas, wires = wired(pair, rule)
    memory, exchange = Memory(), EXCHANGES[rule]()
    exchange.begin(1, 2, memory)
    here = Puts(exchange, 3, memory)
    twins = [Replica(nn.Linear(500, 300), worker, 3, memory=memory) for worker in range(2)]
    for worker, twin in enumerate(twins):
        exchange.join(twin, memory)
        twin.layers[0].flat.copy_(replicas[worker][worker].layers[0].flat)
        if twin.layers[0].steps is not None:
            for layer in (twin.layers[0], replicas[worker][worker].layers[0]):
                layer.steps.fill_(0.125 + worker)
    for sender in (0, 1, 1, 0, 1):
        wires[sender].put(replicas[sender][sender], replicas[sender][1 - sender], 0, sender, random.Random(0))
        pair[sender].wait(lambda wire=wires[sender]: not wire._under_way, 30)
        here.put(twins[sender], twins[1 - sender], 0, sender, random.Random(0))
    for worker, twin in enumerate(twins):
        assert torch.equal(twin.layers[0].flat, replicas[worker][worker].layers[0].flat)
        assert wires[worker].exchange.weight(0, worker) == exchange.weight(0, worker)
    assert sum(wires[0].bytes) + sum(wires[1].bytes) == sum(here.bytes)
    assert sum(wires[0].merges) + sum(wires[1].merges) == sum(here.merges)


def test_a_put_is_skipped_while_the_last_one_is_under_way_and_keeps_its_mass(pair):
    replicas, wires = wired(pair, "push-sum")
    held, go = threading.Event(), threading.Event()
    receive = pair[1].on[PUT]

    def slow(peer, frame):
        held.set()
        go.wait(30)
        receive(peer, frame)

    pair[1].on[PUT] = slow
    for _ in range(3):
        wires[0].put(replicas[0][0], replicas[0][1], 0, 0, random.Random(0))
    assert held.wait(30) and wires[0].skipped[0] == 2 and wires[0].exchange.ledger.mass(0, 0) == 0.5
    go.set()
    assert pair[0].wait(lambda: not wires[0]._under_way, 30)
    assert wires[1].exchange.ledger.mass(0, 1) == 1.5


def test_a_put_takes_a_copy(pair):
    replicas, wires = wired(pair, "push-sum")
    layer = replicas[0][0].layers[0]
    sent, before = layer.flat.clone(), replicas[1][1].layers[0].flat.clone()
    wires[0].put(replicas[0][0], replicas[0][1], 0, 0, random.Random(0))
    layer.flat.zero_()
    assert pair[0].wait(lambda: not wires[0]._under_way, 30)
    torch.testing.assert_close(replicas[1][1].layers[0].flat, before.lerp(sent, 1 / 3))


def test_both_ends_finish_when_all_is_merged(pair):
    replicas, wires = wired(pair, "average")
    for sender in (0, 1):
        wires[sender].put(replicas[sender][sender], replicas[sender][1 - sender], 0, sender, random.Random(0))
    threads = [threading.Thread(target=wire.finish) for wire in wires]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not wires[0]._under_way and not wires[1]._under_way


def test_what_was_under_way_to_a_lost_peer_is_lost(pair):
    replicas, wires = wired(pair, "push-sum")
    gone = threading.Event()
    pair[1].on[PUT] = lambda peer, frame: gone.wait(30)
    pair[0].on_lost = lambda peer, why: wires[0].forget(peer)
    wires[0].put(replicas[0][0], replicas[0][1], 0, 0, random.Random(0))
    closing = threading.Thread(target=pair[1].close, args=("had enough",))
    closing.start()
    gone.set()
    assert pair[0].wait(lambda: bool(pair[0].lost), 30)
    closing.join()
    assert sum(wires[0].lost) == 1 and wires[0].exchange.ledger.in_flight(0) == 0
    wires[0].finish()


# -- the budget and the start ------------------------------------------------------------------------------------------
def test_each_rank_visits_rows_of_its_own_and_counts_what_the_others_tell():
    budgets = [AnnouncedBudget(64, None, None, 8, rank=rank, ranks=2) for rank in range(2)]
    clock = RealClock()
    seen = [budgets[rank].index(budgets[rank].take(clock)) for rank in (0, 1, 1, 1)]
    assert seen == [0, 1, 3, 5]
    budgets[0].hear(3)
    assert [budgets[0].take(clock) for _ in range(5)] == [4, 5, 6, 7, None] and budgets[0].taken == 8


def test_without_a_launcher_it_says_how_to_start(monkeypatch):
    monkeypatch.delenv("RANK", raising=False)
    with pytest.raises(ArgumentError, match="torchrun --nproc-per-node 2 -m minilayup train"):
        lu.train(lu.tasks.quadratic(), lu.LayUp(2), samples=64, engine="torchrun")


def test_an_address_that_others_cannot_reach_is_refused():
    assert own_address(Ranks(0, 2, 0, 2, "127.0.0.1", 1)) == "127.0.0.1"
    with pytest.raises(ArgumentError, match="where others cannot reach it"):
        own_address(Ranks(0, 2, 0, 1, "127.0.0.1", 1))


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux says which interface has an address")
def test_the_interface_that_leads_to_the_others():
    assert interface_of("127.0.0.1") == "lo" and interface_of("192.0.2.1") is None


def test_a_store_that_never_answers_is_an_error():
    with socket.create_server(("127.0.0.1", 0)) as frozen:  # the kernel takes the call, and nobody answers
        ranks = Ranks(1, 2, 1, 2, "127.0.0.1", frozen.getsockname()[1])
        with pytest.raises(WorkerLost, match=r"rank 1 has no answer from the store at 127.* within 0.2 s"):
            assemble(ranks, 0.2, 5.0)


def test_ranks_that_are_missing_are_named():
    ranks = Ranks(0, 3, 0, 3, "127.0.0.1", free_port())
    with pytest.raises(WorkerLost, match=r"ranks 1, 2 were not there within 0.5 s"):
        meet(ranks, open_store(ranks, 5.0), Deadline(0.5), 5.0)


def met(ranks, stores):
    """The meshes of ranks that meet, each in a thread."""
    with ThreadPoolExecutor() as threads:
        both = threads.map(lambda rank, store: meet(rank, store, Deadline(5.0), 5.0)[1], ranks, stores)
        return list(both)


def test_processes_that_torchrun_has_started_anew_meet_whatever_was_left_by_those_before(monkeypatch):
    port, stores = free_port(), []
    ranks = [Ranks(rank, 2, rank, 2, "127.0.0.1", port) for rank in range(2)]
    for rank in ranks:  # each machine counts its own restarts
        monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", str(rank.rank))
        stores.append(open_store(rank, 5.0))
    for _ in range(2):
        with pytest.raises(WorkerLost, match="ranks 0 were not there"):  # an earlier room is no reason to go in
            meet(ranks[1], stores[1], Deadline(0.1), 5.0)
        meshes = met(ranks, stores)
        assert [mesh.living for mesh in meshes] == [[0, 1]] * 2
        for mesh in meshes:
            mesh.close()


def test_who_is_restarted_alone_is_told_what_to_do(monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "1")
    monkeypatch.setattr("minilayup.runtime.multinode.rendezvous.own_address", lambda ranks: "127.0.0.1")
    ranks = Ranks(0, 2, 0, 1, "127.0.0.1", free_port())
    with pytest.raises(WorkerLost, match=r"ranks 1 were not there.*--max-restarts 0.*lu\.resume"):
        meet(ranks, open_store(ranks, 5.0), Deadline(0.1), 5.0)


def test_strangers_are_turned_away():
    port, found = free_port(), {}

    def one(rank):
        ranks = Ranks(rank, 2, rank, 2, "127.0.0.1", port)
        store = open_store(ranks, 30.0)
        if rank == 1:  # before it calls, somebody else does
            store.wait(["room"])
            *doors, _ = json.loads(store.get(f"{store.get('room').decode()}/0"))
            for door in doors:
                with socket.create_connection((urlsplit(door).hostname, urlsplit(door).port)) as stranger:
                    stranger.sendall(b"GET / HTTP/1.1\r\n\r\n" + bytes(8))
                with zmq.Context() as context, context.socket(zmq.PUSH) as stranger:  # and one who knows how to talk
                    stranger.connect(door)
                    stranger.send_multipart([b"GET", b"/"])
                    stranger.send_multipart([HEADER.pack(bytes(16), 1, LEAVING, 0, 0.0), b"went home"])
        found[rank] = meet(ranks, store, Deadline(30.0), 5.0)[1]

    threads = [threading.Thread(target=one, args=(rank,)) for rank in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert found[0].living == found[1].living == [0, 1]
    for mesh in found.values():
        mesh.close()


@pytest.mark.parametrize("options", [{"silence": 0}, {"patience": -1}, {"start": "soon"}])
def test_settings_that_cannot_work_are_refused(options):
    with pytest.raises(ArgumentError, match=next(iter(options))):
        Torchrun(**options)


def test_an_evaluation_does_not_wait_for_a_rank_that_has_skipped_it():
    mesh = SimpleNamespace(rank=0, leader=0, living=[0, 1], on={})
    run = SimpleNamespace(memory=Memory(), writers=2, identical=False)
    evaluator, evaluated = Gathered(run, 100, True, mesh), []
    evaluator.evaluate = lambda whole: evaluated.append([int(layers[0]) for layers in whole.layers])

    def part(rank, number):
        snapshot = Snapshot(100 * number, number, 0.0, 0.0, [[torch.tensor([10.0 * rank + number])]], [[]], [[1.0]])
        if rank == 0:
            evaluator.keep(snapshot)
        else:
            mesh.on[PART](rank, Frame(PART, data=pack({"number": number, "part": vars(snapshot)})))
        evaluator.merge(at_end=False)

    for rank, number in [(0, 0), (1, 0), (0, 1), (0, 2)]:
        part(rank, number)
    assert evaluated == [[0, 10]]
    part(1, 2)  # it has no part 1, and will have none
    assert evaluated == [[0, 10], [1, 10], [2, 12]]
    part(0, 3)
    mesh.living = [0]
    part(0, 4)
    evaluator.merge(at_end=True)
    assert evaluated[3:] == [[3], [4]]


# -- whole runs --------------------------------------------------------------------------------------------------------
def agreed(told):
    """What all ranks have returned; nothing may be left of their runs."""
    for said in told:
        assert (said["code"], said["left"]) == (0, []), said.get("traceback") or said
    alone = {"rank", "code", "stderr", "left", "writes", "own", "own_skipped", "mass"}
    views = [{key: value for key, value in said.items() if key not in alone} for said in told]
    assert all(view == views[0] for view in views)
    return told[0]


@pytest.mark.parametrize("rule", RULES)
def test_every_gradient_is_counted_once_and_all_ranks_return_the_same(rule):
    told = outcome(3, rule, "samples=8000")
    said = agreed(told)
    assert 8000 <= said["samples"] == 8 * said["updates"] < 12_000 and said["writes"] == said["updates"]
    assert said["merges"] > 0 and said["lost"] == {} and len(said["points"]) > 3 and said["drift"] < 1.0
    for column in zip(*said["masses"]):
        assert sum(column) == pytest.approx(1.0) and min(column) >= 0


@pytest.mark.parametrize("method", ["sync-sgd", "ddp"])
def test_synchronous_methods_give_the_numbers_of_one_process(method):
    from fault_task import task

    said = agreed(outcome(3, method, "samples=2400", "shuffle=false"))
    torch.manual_seed(0)
    one = lu.train(task(), lu.SyncSGD(3), samples=2400, batch_size=8, shuffle=False, engine="virtual", progress=False)
    assert (said["samples"], said["updates"]) == (one.samples, one.updates) == (2400, 100)
    assert len(said["points"]) == len(one.points)
    weights = torch.cat([p.detach().flatten() for p in one.model.parameters()])
    torch.testing.assert_close(torch.tensor(said["head"]), weights[:200], rtol=0, atol=1e-5)


def test_a_target_ends_all_ranks():
    said = agreed(outcome(2, "average", "target=0.25", "seconds=60", "evaluate_every=800"))
    assert max(said["points"]) >= 0.25 and said["seconds"] < 60


@pytest.mark.parametrize("rule", ["average", "push-sum", "cumulative"])
@pytest.mark.parametrize("at", [0, 2])
def test_asynchronous_methods_go_on_without_a_rank_that_is_killed(rule, at):
    told = outcome(3, rule, "seconds=1.5", f"at={at}", 'fault="kill"')
    assert told[at]["code"] == -9
    said = agreed(told[:at] + told[at + 1 :])
    why = said["lost"][str(at)]
    assert "closed its connection without a word" in why and "a layer, is written off" in why
    assert said["masses"][at] == [0.0] * 3 and said["leader"] == (1 if at == 0 else 0)


def test_a_rank_that_is_frozen_is_given_up_and_hears_so():
    told = outcome(3, "average", "seconds=5", "silence=3", "at=1", 'fault="freeze"')
    assert "given up rank 1" in told[1]["text"]
    assert agreed([told[0], told[2]])["lost"]["1"].startswith("was silent for 3 s")


def test_a_rank_that_hangs_says_so_and_ends():
    told = outcome(3, "average", "seconds=4", "patience=2", "at=1", 'fault="hang"')
    assert told[1]["code"] == 1 and "rank 1 hangs: no batch for 2 s" in told[1]["stderr"]
    assert agreed([told[0], told[2]])["lost"]["1"].startswith("hangs: no batch for 2 s")


@pytest.mark.parametrize(("fault", "name"), [("exception", "ProgramError"), ("interrupt", "KeyboardInterrupt")])
def test_an_error_of_one_rank_is_raised_there_and_told_to_the_others(fault, name):
    told = outcome(2, "average", "seconds=1.5", "at=1", f"fault={quoted(fault)}")
    assert told[1]["error"] == name and told[1]["left"] == []
    assert agreed(told[:1])["lost"]["1"].startswith(f"ended with {name}")


@pytest.mark.parametrize("method", ["sync-sgd", "ddp"])
@pytest.mark.parametrize(("fault", "words"), [("kill", "closed its connection"), ("freeze", "was silent for 3 s")])
def test_synchronous_methods_name_the_rank_that_is_lost(method, fault, words):
    told = outcome(3, method, "seconds=20", "silence=3", "at=1", f"fault={quoted(fault)}")
    for said in (told[0], told[2]):
        text = said.get("text", "") + said["stderr"]
        assert f"rank 1 {words}" in text and "cannot go on without it" in text


def test_the_one_that_hangs_ends_a_synchronous_run_and_not_those_who_wait_for_it():
    told = outcome(3, "sync-sgd", "seconds=20", "patience=2", "at=1", 'fault="hang"')
    assert "rank 1 hangs: no batch for 2 s" in told[1]["stderr"]
    for said in (told[0], told[2]):
        assert "rank 1 hangs: no batch for 2 s; SyncSGD cannot go on without it" in said["text"] + said["stderr"]


def test_a_run_over_ranks_is_saved_on_the_way_and_goes_on(tmp_path):
    path = tmp_path / "run.pt"
    first = agreed(outcome(2, "push-sum", "samples=4000", f"save={quoted(path)}", "save_every=1600"))
    again = agreed(outcome(2, "push-sum", "samples=8000", f"resume={quoted(path)}", f"save={quoted(tmp_path / '2')}"))
    assert 4000 <= first["samples"] < 8000 <= again["samples"] == 8 * again["updates"]
    assert again["points"][: len(first["points"]) - 1] == first["points"][:-1] and again["seconds"] > first["seconds"]
    assert sum(map(sum, again["masses"])) == pytest.approx(len(again["masses"][0]))


def test_ranks_with_other_arguments_are_refused():
    for said in outcome(2, "average", "samples=800", lambda rank: f"seed={rank}"):
        assert said["error"] == "ArgumentError"
        assert said["text"].startswith("rank 1 was started with another budget, batch size or seed than rank 0")


def test_what_cannot_run_over_ranks_is_refused():
    for said in outcome(2, "hogwild", "samples=800"):
        assert said["error"] == "ArgumentError" and "need common memory" in said["text"]
    one = collect(start(1, ["average", "samples=800"]))[0]
    assert one["samples"] == 800  # one rank is a run, too


def test_torchrun_itself(tmp_path):
    command = [
        sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "3", "-m", "minilayup", "train", "layup",
        "--engine", "torchrun", "--model", "mlp", "--samples", "4000", "--out", str(tmp_path),
    ]  # fmt: skip
    ran = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert ran.returncode == 0, ran.stderr
    assert ran.stdout.count("LayUp(workers=3)") == 1 and (tmp_path / "result.json").exists()
