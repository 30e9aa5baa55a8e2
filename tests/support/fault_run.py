"""Fault injection for the process engine: train with one fault and report the outcome and any leaked resources."""

import json
import multiprocessing.util
import os
import signal
import tempfile
import threading
import time
from functools import partial
from pathlib import Path
from unittest import mock

import fault_task

import minilayup as lu

WORKERS = 3
PHASE_SAMPLES = 50 * 64  # trained before an external fault, and again after a worker is lost
EXCHANGE_RULES = ("average", "push-sum", "relaxed", "increment", "cumulative")
METHODS = {
    "hogwild": lu.Hogwild(WORKERS),
    "sync-sgd": lu.SyncSGD(WORKERS),
    "ddp": lu.DDP(WORKERS),
    **{rule: lu.LayUp(WORKERS, exchange=rule) for rule in EXCHANGE_RULES},
}


class FaultInjector:
    """A ``watch=`` callback that injects an external fault, and stops the run once the survivors have made progress."""

    def __init__(self, fault):
        self._pending_fault = fault
        self._stop_at = None

    def __call__(self, watch):
        workers = [child for child in multiprocessing.active_children() if child.name.startswith("minilayup-")]
        if self._pending_fault and watch.samples >= PHASE_SAMPLES:
            self._inject(watch, workers)
            self._pending_fault = None

        if self._stop_at is None and len(workers) < WORKERS:
            self._stop_at = watch.samples + PHASE_SAMPLES
        if self._stop_at is not None and watch.samples >= self._stop_at:
            watch.stop()

    def _inject(self, watch, workers):
        match self._pending_fault:
            case "stop":
                watch.stop()
            case "sigint":
                os.killpg(os.getpid(), signal.SIGINT)  # the process group that `main` created
            case "kill":
                next(process for process in workers if process.name == "minilayup-1").kill()
            case "killall":
                for process in workers:
                    process.kill()


def main(method, fault):
    """Print `run`'s outcome from a new process group, so that Ctrl-C also reaches the workers, as in a terminal."""
    os.setpgid(0, 0)
    multiprocessing.set_start_method("fork", force=True)  # an ordinary process's default, on which some locks depend
    print(json.dumps(run(method, fault)))


def run(method, fault, worker=None):
    """Train with a fault, and return the result's counters or the error as a dict that also lists "leaked" resources.

    Args:
        method: A key of `METHODS`.
        fault: "kill" (worker 1), "killall", "stop" or "sigint". With ``worker``, see `fault_task.fail_in_worker`.
        worker: The worker whose loss function fails.
    """
    # A private temporary directory hides concurrent tests. The directory of multiprocessing must outlive it.
    multiprocessing.util.get_temp_dir()
    with tempfile.TemporaryDirectory() as folder, mock.patch.object(tempfile, "tempdir", folder):
        before = list_resources()
        outcome = _train(method, fault, worker)
        return {**outcome, "leaked": find_leaks(before)}


def _train(method, fault, worker):
    task = fault_task.task()
    if worker is not None:
        task.loss = partial(fault_task.fail_in_worker, fault, worker, Path(tempfile.gettempdir(), "faulted"))
    try:
        result = lu.train(
            task,
            METHODS[method],
            samples=None if worker is None else 100_000,  # Survivors of a first-batch fault use up the budget.
            seconds=1.0 if fault == "hang" else 600.0,
            engine=lu.Processes(patience=2.0) if fault == "hang" else "processes",
            watch=FaultInjector(fault) if worker is None else None,
            progress=False,
            evaluate_every=10**9,
        )
    except (Exception, KeyboardInterrupt) as error:
        return {"error": type(error).__name__, "text": str(error), "cause": type(error.__cause__).__name__}
    return {"lost": result.lost_workers, "samples": result.samples, "updates": result.updates, "masses": result.masses}


def list_resources():
    """Return the resources that a run could leak: processes, shared memory, temporary directories and threads."""
    return {
        *(f"process {process.name}" for process in multiprocessing.active_children()),
        # LLVM's OpenMP, which conda's PyTorch uses, leaves a __KMP file behind for every forked process.
        *(f"shared memory {path.name}" for path in Path("/dev/shm").glob("*") if not path.name.startswith("__KMP")),
        *(f"directory {path}" for path in Path(tempfile.gettempdir()).glob("minilayup-*")),
        *(f"thread {thread.name}" for thread in threading.enumerate()),
    }


def find_leaks(before):
    """Return the resources that have appeared since the listing ``before`` and stay.

    Resources that disappear within 20 seconds belong to a concurrent test.
    """
    leaked = list_resources() - before
    deadline = time.monotonic() + 20
    while leaked and time.monotonic() < deadline:
        time.sleep(0.02)
        leaked &= list_resources()
    return sorted(leaked)
