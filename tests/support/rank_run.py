"""One rank of a multi-node test run, which prints a JSON report: ``python rank_run.py METHOD [name=JSON ...]``.

The options are those of `lu.train` and `lu.Torchrun`, and:

* ``width``: Hidden size of the model.
* ``resume``: Path of a checkpoint to resume, or true as in `lu.train`.
* ``fault``: A fault from `inject_fault`.
* ``nan``: Whether the gradients are NaN, although the loss is finite.
* ``victim``: The rank that gets the fault.
* ``write_fault``: A fault while a checkpoint is written.
* ``evaluation_fault``: A fault for the third call of ``on_evaluation`` on rank 0.

Faults depend only on progress. The victim fails at its step `FAULT_STEP`. A run with a fault has no budget that it
could use up, so the other ranks cannot finish first. Their time budget expires `RECOVERY_STEPS` steps after they
detect the failure.
"""

import errno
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
from zmq.utils import garbage

import minilayup as lu
from minilayup.gossip import EXCHANGES
from minilayup.methods import BY_NAME

FAULT_STEP = 30
RECOVERY_STEPS = 30
TCP_LISTEN = "0A"  # The socket state in /proc/net/tcp.


def inject_fault(fault):
    """Make this process fail. Runs on the worker thread."""
    match fault:
        case "kill":
            signal.raise_signal(signal.SIGKILL)
        case "hang":
            threading.Event().wait()
        case "collective":  # No other rank takes part.
            torch.distributed.recv(torch.zeros(1), tag=99)
        case "freeze":
            signal.raise_signal(signal.SIGSTOP)  # Unlike os.kill, this stops the calling thread before it returns.
        case "freeze-then-hang":  # Like a gloo collective that keeps waiting for peers that have exited.
            inject_fault("freeze")
            inject_fault("hang")
        case "disk-full":
            raise OSError(errno.ENOSPC, "No space left on device")
        case "exception":
            raise KeyError("injected fault")
        case "interrupt":
            os.kill(os.getpid(), signal.SIGINT)
        case "terminate":
            os.kill(os.getpid(), signal.SIGTERM)
        case "external":  # The test injects the fault when it reads this line.
            print_line("ready for the fault")
        case _:
            raise ValueError(f"Unknown fault {fault!r}.")


def compute_loss_with_fault(steps, fault, module, batch):
    """Compute the task's loss, and inject ``fault`` at `FAULT_STEP` unless it is None."""
    step = next(steps)
    if step == FAULT_STEP and fault is not None:
        inject_fault(fault)
    if step > FAULT_STEP:
        time.sleep(0.01)  # Only saves CPU time while a timeout runs. No outcome depends on it.
    return fault_task.loss(module, batch)


def compute_loss_with_nan_gradient(module, batch):
    loss = fault_task.loss(module, batch)
    if threading.current_thread() is not threading.main_thread():  # Spare the trial batch before training.
        loss.register_hook(lambda grad: grad * torch.nan)
    return loss


class StopAfterRecovery:
    """A ``watch=`` callback that ends the time budget `RECOVERY_STEPS` steps after the victim is lost."""

    def __init__(self, rank, victim):
        self.rank = rank
        self.victim = victim
        self.last_step = None

    def __call__(self, watch):
        run = watch._run
        if not run.is_lost[self.victim]:
            return
        step = run.replicas[self.rank].batches
        if self.last_step is None:
            self.last_step = step + RECOVERY_STEPS
        if step >= self.last_step:
            run.budget.seconds = run.clock.now()


def fail_in_third_evaluation(calls, fault, point, model):
    if next(calls) == 2:
        inject_fault(fault)


def train(
    name,
    rank,
    *,
    width=32,
    resume=None,
    fault=None,
    victim=None,
    evaluation_fault=None,
    write_fault=None,
    nan=False,
    **options,
):
    """Train with the method called ``name``. The name of an exchange rule selects LayUp with that rule."""
    torch.manual_seed(0)
    task = fault_task.task(width)
    if nan:
        task.loss = compute_loss_with_nan_gradient
    if write_fault is not None:
        os.fsync = lambda descriptor: os.fstat(descriptor).st_size > 10_000 and inject_fault(write_fault)

    if fault is not None:
        task.loss = partial(compute_loss_with_fault, itertools.count(), fault if rank == victim else None)
        options |= {"seconds": 10**6, "watch": StopAfterRecovery(rank, victim)}

    if evaluation_fault is not None:  # Only the successor of rank 0 ends the run.
        fail = partial(fail_in_third_evaluation, itertools.count(), evaluation_fault)
        options |= {"seconds": 10**6, "on_evaluation": fail if rank == 0 else lambda point, model: True}

    if isinstance(resume, str):
        return lu.resume(resume, task=task, progress=False, **options)
    if resume:
        options["resume"] = True

    workers = int(os.environ["WORLD_SIZE"])
    method = lu.LayUp(workers, exchange=name) if name in EXCHANGES else BY_NAME[name](workers)
    timeouts = {key: options.pop(key) for key in ("start", "silence", "patience") if key in options}
    return lu.train(task, method, engine=lu.Torchrun(**timeouts), batch_size=8, progress=False, **options)


def get_run(result):
    """Return the `Run` of a result on the CPU, from the arguments of the function that collects its checkpoint."""
    evaluator, _ = result.state.collect.args
    return evaluator.run


def summarize(result, rank):
    """Return the values that tests check, from the result and from this rank's `Run`."""
    run = get_run(result)
    ledger = run.transport.exchange.ledger
    layers = run.replicas[rank].layers
    weights = torch.cat([tensor.detach().flatten() for tensor in (*result.model.parameters(), *result.model.buffers())])
    return {
        "samples": result.samples,
        "updates": result.updates,
        "seconds": result.seconds,
        "leader": result.settings["leader"],
        "lost": result.lost_workers,
        "unsaved": result.unsaved,
        "lost_messages": result.lost,
        "masses": result.masses,
        "merges": result.merges,
        "scores": [point.score for point in result.points],
        "drift": result.points[-1].drift,
        "weights": hashlib.sha256(weights.numpy().tobytes()).hexdigest(),
        "head": weights[:200].tolist(),
        "local_head": layers[0].flat[:200].tolist(),
        "local_skipped": run.transport.skipped[rank],
        # These two cover all ranks only on the leader.
        "traced_updates": sum(result.trace.staleness(0).values()),
        "total_mass": [sum(ledger.mass(layer.index, worker) for worker in range(run.workers)) for layer in layers],
    }


def find_leaks():
    """Return the threads and listening sockets that remain in this process. Sockets are found only on Linux."""
    # pyzmq keeps one daemon thread per process, which releases the payloads that it has sent without a copy.
    permanent = (threading.main_thread(), garbage.gc.thread)
    leaks = [thread.name for thread in threading.enumerate() if thread not in permanent]
    open_files = [os.readlink(file) for file in glob.glob("/proc/self/fd/*") if os.path.islink(file)]
    for table in Path("/proc/self/net").glob("tcp*"):
        for line in table.read_text().splitlines():
            _, address, _, state, *_, inode = line.split()[:10]
            if state == TCP_LISTEN and f"socket:[{inode}]" in open_files:
                leaks.append(f"port {address}")
    return leaks


def print_line(text):
    """Print a line with a single write, because other ranks may share the pipe."""
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def main(method, *arguments):
    # On a loaded machine, a garbage collection of PyTorch's objects can outlast the tests' short heartbeat timeout.
    gc.freeze()

    options = {name: json.loads(value) for name, value in (argument.split("=", 1) for argument in arguments)}
    rank = int(os.environ["RANK"])

    report = {"rank": rank}
    try:
        result = train(method, rank, **options)  # Kept alive: a result must not hold threads or sockets either.
        report |= summarize(result, rank)
    except BaseException as error:
        report |= {"error": type(error).__name__, "message": str(error), "traceback": traceback.format_exc()}
    if "error" in report:
        gc.collect()  # Free the objects that the traceback referenced.

    report["leaks"] = find_leaks()
    print_line(json.dumps(report))
    sys.exit("error" in report)


if __name__ == "__main__":
    main(*sys.argv[1:])
