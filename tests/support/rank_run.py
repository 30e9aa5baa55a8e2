"""One rank's part of a run of several ranks, as torchrun starts it.  Prints "training" once it does, then what came of
it as JSON.

main(METHOD, option=value, …), or python rank_run.py METHOD …: options of `lu.train`, of the engine, "fault" (of rank
"at"), "resume", "width" of the model.
"""

import gc
import glob
import hashlib
import itertools
import json
import os
import signal
import sys
import threading
import time
import traceback
from functools import partial
from pathlib import Path

import fault_task
import torch

import minilayup as lu
from minilayup.methods import BY_NAME

LISTENS = "0A"  # in Linux's table of sockets
RULES = ("average", "push-sum", "relaxed", "increment", "cumulative")


def make(name, workers):
    """A method by name; an exchange rule's name means LayUp with it."""
    return lu.LayUp(workers, exchange=name) if name in RULES else BY_NAME[name](workers)


def failing(calls, fault, module, batch):
    """The task's loss, for the first batches; then what ``fault`` says."""
    if next(calls) > 30:  # not by the clock: on a busy machine that would strike before the ranks have met
        match fault:
            case "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            case "hang":
                time.sleep(1e6)
            case "freeze":
                os.kill(os.getpid(), signal.SIGSTOP)
            case "exception":
                raise KeyError("oh")
            case "interrupt":
                os.kill(os.getpid(), signal.SIGINT)
                time.sleep(0.2)
    return fault_task.loss(module, batch)


def announce(said, run):
    """Watches a run; says once that it trains."""
    if run.samples and not said:
        said.append(True)
        sys.stdout.write("training\n")
        sys.stdout.flush()


def inside(run, rank):
    """What a result does not say: this rank's own numbers, and on the rank that leads the masses of all."""
    own = run.state.args[2]
    ledger = own.transport.exchange.ledger
    return {
        "own": own.replicas[rank].layers[0].flat[:200].tolist(),
        "own_skipped": own.transport.skipped[rank],
        "mass": [sum(ledger.mass(layer, worker) for worker in range(run.workers)) for layer in range(3)],
    }


def left_over():
    """What is left of a run in this process: threads, and sockets that listen."""
    names = [thread.name for thread in threading.enumerate() if thread is not threading.main_thread()]
    files = [os.readlink(file) for file in glob.glob("/proc/self/fd/*") if os.path.islink(file)]
    for table in map(Path, glob.glob("/proc/self/net/tcp*")):
        rows = [line.split() for line in table.read_text().splitlines()]
        names += [f"port {row[1]}" for row in rows if row[3] == LISTENS and f"socket:[{row[9]}]" in files]
    return names


def main(method, *options):
    given = {name: json.loads(value) for name, value in (option.split("=", 1) for option in options)}
    fault, at, path = given.pop("fault", None), given.pop("at", -1), given.pop("resume", None)
    rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    settings = {name: given.pop(name) for name in ("start", "silence", "patience") if name in given}
    torch.manual_seed(given.pop("model_seed", 0))
    task = fault_task.task(given.pop("width", 32))
    if rank == at:
        task.loss = partial(failing, itertools.count(), fault)
    said = {"rank": rank}
    try:
        if path:
            run = lu.resume(path, task=task, progress=False, **given)
        else:
            engine = lu.Torchrun(**settings)
            given |= {"batch_size": 8, "progress": False, "watch": partial(announce, [])}
            run = lu.train(task, make(method, ranks), engine=engine, **given)
        weights = torch.cat([p.detach().flatten() for p in (*run.model.parameters(), *run.model.buffers())])
        said |= {
            "samples": run.samples, "updates": run.updates, "lost": run.lost_workers, "masses": run.masses,
            "writes": sum(run.trace.staleness(0).values()), "leader": run.settings["leader"],
            "points": [point.score for point in run.points], "drift": run.points[-1].drift, "lost_puts": run.lost,
            "weights": hashlib.sha256(weights.numpy().tobytes()).hexdigest(), "merges": run.merges,
            "head": weights[:200].tolist(), "seconds": run.seconds, **inside(run, rank),
        }  # fmt: skip
    except BaseException as error:
        said |= {"error": type(error).__name__, "text": str(error), "traceback": traceback.format_exc()}
    if "error" in said:
        gc.collect()  # the error has held all that its traceback leads to
    said["left"] = left_over()
    sys.stdout.write(json.dumps(said) + "\n")  # at once: another rank may write to the same pipe
    sys.exit("error" in said)


if __name__ == "__main__":
    main(*sys.argv[1:])
