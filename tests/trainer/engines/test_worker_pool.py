"""Worker processes that die, hang or raise: asynchronous methods continue, and synchronous ones name the worker."""

import json
import re
from types import SimpleNamespace

import fault_run
import fault_task
import pytest
import torch
from forked import Forked

import minilayup as lu
from minilayup.errors import WorkerLost
from minilayup.gossip import GRAIN, PushSum
from minilayup.trainer.engines.worker import Failed
from minilayup.trainer.engines.worker_pool import WorkerPool
from minilayup.weights.memory import Memory
from minilayup.weights.replica import Replica

DDP = pytest.param("ddp", marks=pytest.mark.slow)


def train_with_fault(method, fault, worker=None):
    """Return the outcome of a run with a fault, after checking that it leaked nothing."""
    outcome = fault_run.run(method, fault, worker)
    assert outcome["leaked"] == []
    return outcome


@pytest.mark.sampled
@pytest.mark.parametrize("method", ["hogwild", *fault_run.EXCHANGE_RULES])
def test_asynchronous_methods_survive_a_killed_worker(method):
    outcome = train_with_fault(method, "kill")
    assert list(outcome["lost"]) == [1]
    assert "signal 9" in outcome["lost"][1]
    assert outcome["samples"] == 64 * outcome["updates"] > 0
    if method != "hogwild":  # its single replica outlives the worker
        assert "push-sum weight" in outcome["lost"][1]
        assert set(outcome["masses"][1]) == {0.0}
        assert all(sum(layer_masses) == pytest.approx(1) for layer_masses in zip(*outcome["masses"]))


@pytest.mark.parametrize("method", ["sync-sgd", DDP])
def test_synchronous_methods_name_the_killed_worker(method):
    outcome = train_with_fault(method, "kill")
    assert outcome["error"] == "WorkerLost"
    assert outcome["text"].startswith("Worker 1 (process ")
    assert "signal 9" in outcome["text"]


def test_losing_all_workers_raises():
    outcome = train_with_fault("average", "killall")
    assert outcome["error"] == "WorkerLost"
    assert outcome["text"].startswith("All workers")


def test_silent_worker_gets_30_minutes_by_default(monkeypatch):
    def train_after_silence(minutes):
        monkeypatch.setattr(WorkerPool, "_get_last_heartbeat", lambda pool, rank: pool._run.clock.now() - 60 * minutes)
        return lu.train(fault_task.task(), lu.SyncSGD(2), samples=2048, engine="processes", progress=False)

    assert train_after_silence(29.9).samples == 2048
    with pytest.raises(WorkerLost, match="no heartbeat for 1800 s"):
        train_after_silence(30.1)


@pytest.mark.slow
def test_asynchronous_method_survives_a_hung_worker():
    outcome = train_with_fault("average", "hang", worker=1)
    assert list(outcome["lost"]) == [1]
    assert "no heartbeat for 2 s" in outcome["lost"][1]


@pytest.mark.slow
@pytest.mark.parametrize(("method", "culprit"), [("sync-sgd", "Worker 1"), ("ddp", r"One of the workers \[.*1.*\]")])
def test_synchronous_methods_report_a_hung_worker(method, culprit):
    """In DDP's forward pass, healthy workers wait for the hung one and cannot be told apart from it."""
    outcome = train_with_fault(method, "hang", worker=1)
    assert outcome["error"] == "WorkerLost"
    assert "no heartbeat for 2 s" in outcome["text"]
    assert re.match(culprit, outcome["text"])


def test_killed_worker_is_blamed_even_if_a_peer_error_arrives_first(tmp_path):
    def mark_lost(rank, reason):
        raise WorkerLost(f"Worker {rank} {reason}")

    run = SimpleNamespace(synchronous=True, task=fault_task.task())
    pool = WorkerPool(run, folder=tmp_path, patience=60, imports_main=False)
    pool.active = {0, 1}
    pool._mark_lost = mark_lost
    pool._processes = {0: SimpleNamespace(exitcode=0), 1: SimpleNamespace(exitcode=-9)}
    with pytest.raises(WorkerLost, match=r"Worker 1 .*signal 9"):
        pool._on_failed(0, Failed("The all-reduce failed.", RuntimeError()))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "reason"), [("exit", "exit code 3"), ("fork-and-exit", "exit code 3"), ("segfault", "signal 11")]
)
def test_crashed_worker_is_reported_with_its_exit_status(fault, reason):
    outcome = train_with_fault("average", fault, worker=2)
    assert reason in outcome["lost"][2]
    assert outcome["samples"] >= 100_000 - 64  # The crashed worker had taken one batch.


@pytest.mark.parametrize("method", ["average", pytest.param("sync-sgd", marks=pytest.mark.slow)])
def test_worker_exception_keeps_its_type_and_location(method):
    outcome = train_with_fault(method, "exception", worker=1)
    assert outcome["error"] == "ProgramError"
    assert outcome["cause"] == "KeyError"
    assert outcome["text"].startswith("worker 1, worker thread 1, step ")
    assert outcome["text"].endswith("KeyError: 'oh'")


def test_nan_loss_in_a_worker_raises_diverged():
    outcome = train_with_fault("average", "nan", worker=0)
    assert outcome["error"] == "Diverged"
    assert "loss is nan" in outcome["text"]


@pytest.mark.ci_cases("average")
@pytest.mark.slow
@pytest.mark.parametrize("method", ["average", "hogwild", "ddp"])
def test_ctrl_c_stops_all_workers_without_leaks(method):
    stdout, stderr = Forked("fault_run", [method, "sigint"], {}).communicate(100)
    outcome = json.loads(stdout)
    assert outcome["error"] == "KeyboardInterrupt", stderr
    assert outcome["leaked"] == [], stderr


@pytest.mark.sampled
@pytest.mark.parametrize("method", ["average", "sync-sgd", DDP])
def test_watch_stop_ends_the_run_normally(method):
    outcome = train_with_fault(method, "stop")
    assert outcome["lost"] == {}
    assert outcome["samples"] > 0


def test_writing_off_a_lost_worker_preserves_relative_push_sum_weights():
    memory = Memory()
    exchange = PushSum()
    exchange.begin(1, 3, memory)
    replicas = [Replica(torch.nn.Linear(2, 2), worker, memory=memory) for worker in range(3)]
    for sender, receiver in [(0, 1), (0, 1), (2, 0), (2, 1)]:
        message = exchange.send(sender, receiver, replicas[sender].layers[0])
        exchange.receive(sender, receiver, replicas[receiver].layers[0], message)

    before = [exchange.ledger.mass(0, worker) for worker in range(3)]
    assert exchange.ledger.write_off(1, [0, 2]) == before[1]

    after = [exchange.ledger.mass(0, worker) for worker in range(3)]
    assert after[0] + after[2] == pytest.approx(2, abs=4 * GRAIN)
    assert after[0] / after[2] == pytest.approx(before[0] / before[2], rel=1e-6)
