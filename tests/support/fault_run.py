"""One run in processes in which something goes wrong: what came of it, and what is left."""

import glob
import json
import multiprocessing
import os
import signal
import tempfile
import threading
import time
from functools import partial

import fault_task

import minilayup as lu

METHODS = {
    "hogwild": lu.Hogwild(3),
    "sync-sgd": lu.SyncSGD(3),
    "ddp": lu.DDP(3),
    **{rule: lu.LayUp(3, exchange=rule) for rule in ("average", "push-sum", "relaxed", "increment", "cumulative")},
}


def main(method, fault):
    """Entry for a process of its own, which Ctrl-C is to reach with its workers, as from a terminal."""
    os.setpgid(0, 0)
    multiprocessing.set_start_method("fork", force=True)  # the default of an ordinary process: some locks depend on it
    print(json.dumps(run(method, fault)))


def run(method, fault="", at=None):
    """A run of a second as a dict.

    fault: "kill" (of worker 1), "killall", "stop", "sigint"; or, with a worker in ``at``, one of its loss's.
    """
    happened = []

    def watch(run):
        if happened or run.seconds < 0.3 or at is not None:
            return
        happened.append(fault)
        if fault == "stop":
            run.stop()
        elif fault == "sigint":
            os.killpg(0, signal.SIGINT)
        for process in multiprocessing.active_children():
            if fault == "killall" or (fault == "kill" and process.name == "minilayup-1"):
                os.kill(process.pid, signal.SIGKILL)

    task = fault_task.task()
    if at is not None:
        task.loss = partial(fault_task.loss_with_a_fault, fault, at)
    before = there()
    said = {}
    try:
        run = lu.train(
            task,
            METHODS[method],
            seconds=1.0,
            engine=lu.Processes(patience=2.0),
            watch=watch,
            progress=False,
            evaluate_every=10**9,
        )
        said = {"lost": run.lost_workers, "samples": run.samples, "updates": run.updates, "masses": run.masses}
        said["drift"] = run.points[-1].drift
    except BaseException as error:
        said = {"error": type(error).__name__, "text": str(error), "cause": type(error.__cause__).__name__}
    left, deadline = there() - before, time.monotonic() + 20
    while left and time.monotonic() < deadline:  # what ends by itself is another test's, on another core
        left &= there()
    said["left"] = sorted(left)
    return said


def there():
    """What a run could leave: processes, shared memory, folders, threads."""
    return {
        *(process.name for process in multiprocessing.active_children()),
        *os.listdir("/dev/shm"),
        *glob.glob(os.path.join(tempfile.gettempdir(), "minilayup-*")),
        *(thread.name for thread in threading.enumerate()),
    }
