"""How ranks react when one of them fails. ``rank_run.py`` triggers every fault by progress, not by time."""

import ctypes
import itertools
import os
import signal
import threading
import warnings
from dataclasses import replace

import fault_task
import pytest
from ranks import TIMEOUT, check_agreement, outcome
from torch.distributed.constants import default_pg_timeout

import minilayup as lu
from minilayup.trainer.torchrun.rank import UNREACHABLE_SECONDS

slow = pytest.mark.slow


def run_with_fault(method, fault, *, world_size=3, victim=1, silence=TIMEOUT, patience=TIMEOUT):
    """Return the victim's report and those of the survivors. Only a timeout that the test sets can expire."""
    reports = outcome(world_size, method, fault=fault, victim=victim, silence=silence, patience=patience)
    victim_report = reports.pop(victim)
    return victim_report, reports


def get_error_text(report):
    """Return a rank's error, which it raises or, if its worker is blocked, prints before exiting."""
    return report.get("message", "") + report["stderr"]


@pytest.mark.ci_cases("0-push-sum", "2-average", "2-cumulative")
@pytest.mark.slow
@pytest.mark.parametrize("exchange", ["average", "push-sum", pytest.param("cumulative", marks=slow)])
@pytest.mark.parametrize("rank", [0, pytest.param(2, marks=slow)])
def test_asynchronous_method_survives_a_killed_rank(exchange, rank):
    victim, survivors = run_with_fault(exchange, "kill", victim=rank)
    assert victim["code"] == -signal.SIGKILL

    result = check_agreement(survivors)
    reason = result["lost"][str(rank)]
    assert "disconnected unexpectedly" in reason
    assert "per layer, is written off" in reason
    assert result["masses"][rank] == [0.0] * 3
    assert result["leader"] == (1 if rank == 0 else 0)


@slow
def test_frozen_rank_is_evicted_and_raises_when_it_resumes():
    victim, survivors = run_with_fault("average", "freeze", silence=3)
    assert "Rank 1 was evicted" in victim["message"]
    assert check_agreement(survivors)["lost"]["1"].startswith("sent no heartbeat for 3 s")


@slow
def test_hung_rank_notifies_its_peers_and_exits():
    victim, survivors = run_with_fault("average", "hang", patience=2)
    assert victim["code"] == 1
    assert "Rank 1 is hung (no batch for 2 s)" in victim["stderr"]
    assert check_agreement(survivors)["lost"]["1"].startswith("is hung (no batch for 2 s)")


@pytest.mark.sampled
@pytest.mark.parametrize(("fault", "error"), [("exception", "ProgramError"), ("interrupt", "KeyboardInterrupt")])
def test_exception_is_raised_on_its_rank_and_reported_to_the_peers(fault, error):
    victim, survivors = run_with_fault("average", fault, world_size=2)
    assert victim["error"] == error
    assert victim["leaks"] == []
    assert check_agreement(survivors)["lost"]["1"].startswith(f"failed with {error}")


@pytest.mark.ci_cases("kill-*", "freeze-ddp")
@pytest.mark.parametrize("method", ["sync-sgd", pytest.param("ddp", marks=slow)])
@pytest.mark.parametrize(
    ("fault", "silence", "reason"),
    [
        pytest.param("kill", TIMEOUT, "disconnected unexpectedly", id="kill"),
        pytest.param("freeze", 3, "sent no heartbeat for 3 s", id="freeze", marks=slow),
    ],
)
def test_synchronous_method_stops_and_names_the_lost_rank(method, fault, silence, reason):
    victim, survivors = run_with_fault(method, fault, silence=silence)
    for report in survivors:
        assert f"rank 1 {reason}" in get_error_text(report), victim
        assert "cannot continue" in get_error_text(report)


@slow
def test_evicted_synchronous_rank_exits_although_its_worker_is_blocked():
    victim, _ = run_with_fault("sync-sgd", "freeze-then-hang", world_size=2, silence=3)
    assert victim["code"] == 1
    assert "minilayup: " in victim["stderr"]


@pytest.mark.ci_cases("worker")
@slow
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"fault": "freeze-then-hang", "victim": 0}, id="worker"),
        pytest.param({"evaluation_fault": "freeze-then-hang", "evaluate_every": 80}, id="callback"),
    ],
)
def test_evicted_rank_exits_wherever_it_is_stuck(options):
    victim, survivor = outcome(2, "average", silence=3, patience=TIMEOUT, **options)
    assert victim["code"] == 1
    assert "minilayup: Rank 0 was evicted" in victim["stderr"]
    assert list(check_agreement([survivor])["lost"]) == ["0"]


@slow
@pytest.mark.parametrize("fault", ["hang", "collective"])
def test_synchronous_run_blames_the_hung_rank_and_not_the_waiting_ranks(fault):
    victim, survivors = run_with_fault("sync-sgd", fault, patience=2)
    assert "Rank 1 is hung (no batch for 2 s)" in victim["stderr"]
    for report in survivors:
        assert "SyncSGD is synchronous and cannot continue: rank 1 is hung (no batch for 2 s)." in get_error_text(
            report
        )


def train_with_silent_rank(method):
    """Train with the default timeouts, while rank 1 holds the GIL for longer than an unreachable host may be silent."""
    steps = itertools.count()

    def loss(model, batch):
        if os.environ["RANK"] == "1" and threading.current_thread() is not threading.main_thread() and not next(steps):
            ctypes.PyDLL(None).sleep(int(UNREACHABLE_SECONDS) + 2)
        return fault_task.loss(model, batch)

    task = replace(fault_task.task(), loss=loss)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Gossip skipped")
        return lu.train(task, method, samples=2048, engine="torchrun", progress=False).lost_workers


@pytest.mark.ci_cases("ddp")
@slow
@pytest.mark.parametrize("method", [lu.DDP(2), lu.LayUp(2)], ids=["ddp", "layup"])
def test_rank_that_holds_the_gil_is_not_lost_by_default(method):
    assert lu.launch(train_with_silent_rank, 2, method) == [{}, {}]


def test_default_timeouts_are_pytorchs():
    assert lu.Torchrun().start == lu.Torchrun().patience == default_pg_timeout.total_seconds()


@slow
def test_patience_also_limits_a_frozen_rank_by_default():
    _, survivors = run_with_fault("average", "freeze", world_size=2, silence=None, patience=7)
    assert check_agreement(survivors)["lost"]["1"].startswith("sent no heartbeat for 7 s")
