"""Processes that are killed, hang or fail: asynchronous methods go on, synchronous ones name the worker."""

import json
import re
from types import SimpleNamespace

import fault_run
import pytest
import torch
from forked import Forked

from minilayup.errors import WorkerLost
from minilayup.gossip import GRAIN, PushSum, write_off
from minilayup.memory import Memory
from minilayup.replica import Replica
from minilayup.runtime.engines.processes import Crew


def outcome(method, fault="", at=None):
    """What one run came to; nothing of it may be left."""
    said = fault_run.run(method, fault, at)
    assert said.pop("left") == []
    return said


@pytest.mark.parametrize("method", ["hogwild", "average", "push-sum", "relaxed", "increment", "cumulative"])
def test_asynchronous_methods_go_on_without_a_killed_worker(method):
    said = outcome(method, "kill")
    assert list(said["lost"]) == [1] and "killed by signal 9" in said["lost"][1]
    assert said["samples"] == 64 * said["updates"] > 0
    if method != "hogwild":  # it has one replica, which is not lost
        assert "its mass" in said["lost"][1]
        assert set(said["masses"][1]) == {0.0} and all(
            sum(column) == pytest.approx(1) for column in zip(*said["masses"])
        )


@pytest.mark.parametrize("method", ["sync-sgd", "ddp"])
def test_synchronous_methods_name_the_killed_worker(method):
    said = outcome(method, "kill")
    assert said["error"] == "WorkerLost"
    assert said["text"].startswith("worker 1 (process ") and "was killed by signal 9" in said["text"]


def test_nobody_is_left():
    said = outcome("average", "killall")
    assert said["error"] == "WorkerLost" and said["text"].startswith("all workers were lost")


@pytest.mark.parametrize("method", ["average", "sync-sgd", "ddp"])
def test_a_worker_that_hangs_is_found(method):
    said = outcome(method, "hang", at=1)
    if method == "average":
        assert list(said["lost"]) == [1] and "gave no sign of life for 2 s" in said["lost"][1]
    else:  # in DistributedDataParallel's forward pass the others may wait for it, and look as it does
        assert said["error"] == "WorkerLost" and "no sign of life for 2 s" in said["text"]
        assert re.match(r"one of the workers \[.*1.*\] hangs" if method == "ddp" else "worker 1", said["text"])


def test_a_killed_worker_is_the_reason_also_when_another_ones_error_is_heard_first():
    def lose(rank, why):
        raise WorkerLost(f"worker {rank} {why}")

    crew = object.__new__(Crew)
    crew.method, crew.at_work, crew._lose = SimpleNamespace(synchronous=True), {0, 1}, lose
    crew._processes = {0: SimpleNamespace(exitcode=0), 1: SimpleNamespace(exitcode=-9)}
    with pytest.raises(WorkerLost, match="worker 1 was killed by signal 9"):
        crew._failed(0, "the all-reduce has failed", None, "")


@pytest.mark.parametrize(("fault", "words"), [("exit", "exit code 3"), ("segfault", "killed by signal 11")])
def test_a_worker_that_ends_without_a_word_is_lost(fault, words):
    assert words in outcome("average", fault, at=2)["lost"][2]


@pytest.mark.parametrize("method", ["average", "sync-sgd"])
def test_an_exception_arrives_with_its_place_and_type(method):
    said = outcome(method, "exception", at=1)
    assert (said["error"], said["cause"]) == ("ProgramError", "KeyError")
    assert said["text"].startswith("worker 1, worker program 1, step ") and said["text"].endswith("KeyError: 'oh'")


def test_divergence_is_told_as_on_threads():
    said = outcome("average", "nan", at=0)
    assert said["error"] == "Diverged" and "the loss is nan" in said["text"]


@pytest.mark.parametrize("method", ["average", "hogwild", "ddp"])
def test_ctrl_c_ends_everything(method):
    process = Forked("fault_run", [method, "sigint"], {})
    out, err = process.communicate(100)
    said = json.loads(out)
    assert (said["error"], said["left"]) == ("KeyboardInterrupt", []), err


@pytest.mark.parametrize("method", ["average", "sync-sgd", "ddp"])
def test_a_stop_from_outside_is_a_normal_end(method):
    said = outcome(method, "stop")
    assert said["lost"] == {} and said["samples"] > 0


def test_what_a_lost_worker_held_is_written_off_and_the_others_keep_their_proportions():
    memory, rule = Memory(), PushSum()
    rule.begin(1, 3, memory)
    replicas = [Replica(torch.nn.Linear(2, 2), worker, memory=memory) for worker in range(3)]
    for i, j in [(0, 1), (0, 1), (2, 0), (2, 1)]:
        message = rule.send(i, j, replicas[i].layers[0])
        rule.receive(i, j, replicas[j].layers[0], message)
    before = [rule.ledger.mass(0, worker) for worker in range(3)]
    assert write_off(rule.ledger, 1, [0, 2]) == before[1]
    after = [rule.ledger.mass(0, worker) for worker in range(3)]
    assert after[0] + after[2] == pytest.approx(2, abs=4 * GRAIN)
    assert after[0] / after[2] == pytest.approx(before[0] / before[2], rel=1e-6)
