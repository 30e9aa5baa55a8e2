"""Fault campaign: break runs at random steps, restart them, and check that they continue from the last good checkpoint.

Usage: ``python tests/support/fault_campaign.py --runs 100 [--seed 0]``. Run k has the seed ``seed + k``, so
``--runs 1 --seed N`` repeats a failure.
"""

import argparse
import errno
import gc
import multiprocessing
import os
import random
import signal
import sys
import tempfile
import threading
import time
import traceback
from collections import Counter
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch
from forked import Forked
from ranks import TIMEOUT, environment, free_port
from torch import nn

import minilayup as lu
from minilayup.host.process_state import LOOPBACK_INTERFACES
from minilayup.trainer.checkpoint.file import read
from minilayup.trainer.engines import processes, worker_pool

BATCH = 8
SAVE_EVERY = 12  # In batches, like the next two. It is a whole number of rounds for all methods.
FIRST_BUDGET = 48
SECOND_BUDGET = 60  # Larger, because a run finishes despite a full disk or a lost asynchronous worker.

DISTRIBUTED = [lu.SyncSGD(2), lu.LocalSGD(2, steps=3), lu.LayUp(2), lu.LayUp(3, exchange="push-sum"), lu.GoSGD(2, 0.5)]
IN_PROCESS = [*DISTRIBUTED, lu.SGD(), lu.Hogwild(2), lu.PDASGD(1, 2), lu.DiLoCo(2, steps=2), lu.Pipeline(2)]
METHODS = {
    "virtual": IN_PROCESS,
    "threads": IN_PROCESS,
    "processes": [*DISTRIBUTED, lu.Hogwild(2)],
    "torchrun": DISTRIBUTED,
}
COMBINATIONS = [
    *(
        (engine, fault)
        for fault in ("SIGTERM", "SIGKILL", "SIGKILL in write", "full disk", "NaN")
        for engine in METHODS
    ),
    ("processes", "lost worker"),
    ("torchrun", "lost worker"),
]


class Case(NamedTuple):
    """One run. The fault strikes in batch number ``step``, counted from 1 over all workers, or in the next write."""

    seed: int
    engine: str
    fault: str | None
    method: lu.Method
    step: int


def draw_case(seed):
    """Draw a method and a step. Consecutive seeds cycle through all engines and faults."""
    rng = random.Random(seed)
    engine, fault = COMBINATIONS[seed % len(COMBINATIONS)]
    # The last batch before a checkpoint is the hardest one, so it gets a larger share.
    step = SAVE_EVERY * rng.randint(2, 4) if rng.random() < 0.25 else rng.randint(1, FIRST_BUDGET)
    return Case(seed, engine, fault, rng.choice(METHODS[engine]), step)


# The job


def count_batches(folder):
    """Return the number of batches that the job has started, each of which appends one byte to a file."""
    return (folder / "batches").stat().st_size


def signal_job(folder, number):
    """Send a signal to every process of the job, as SLURM does. The caller's process group comes last."""
    groups = [int(path.stem) for path in folder.glob("*.group")]
    for group in sorted(groups, key=lambda group: group == os.getpgrp()):
        with suppress(ProcessLookupError):
            os.killpg(group, number)


def faulty_loss(case, folder, module, batch):
    loss = lu.tasks.classification_loss(module, batch)
    if not threading.current_thread().name.startswith("minilayup-"):
        return loss
    with open(folder / "batches", "ab", buffering=0) as file:
        file.write(b".")
        step = file.tell()

    match case.fault if step == case.step else None:
        case "SIGTERM":
            signal_job(folder, signal.SIGTERM)
        case "SIGKILL":
            signal_job(folder, signal.SIGKILL)
        case "lost worker":
            os.kill(os.getpid(), signal.SIGKILL)
        case "NaN":
            loss.register_hook(lambda grad: grad * torch.nan)  # The loss itself stays finite.
    return loss


def faulty_fsync(case, folder, descriptor):
    print("segment", count_batches(folder), file=sys.stderr, flush=True)
    match case.fault if count_batches(folder) >= case.step else None:
        case "SIGTERM":
            signal_job(folder, signal.SIGTERM)  # The second one, which torchrun forwards.
        case "full disk":
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        case "SIGKILL in write":
            os.ftruncate(descriptor, os.fstat(descriptor).st_size // 2)
            signal_job(folder, signal.SIGKILL)


def make_model():
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Dropout(0.2), nn.Linear(8, 3))


def train(case, loss, path, batches):
    inputs = torch.randn(200, 6, generator=torch.Generator().manual_seed(0))
    labels = inputs[:, :3].argmax(1)
    return lu.train(
        lu.Task(make_model, (inputs, labels), (inputs[:BATCH], labels[:BATCH]), loss),
        case.method,
        samples=batches * BATCH,
        batch_size=BATCH,
        rule=lu.rules.SGD(lr=0.02, momentum=0.9),
        engine=case.engine,
        seed=case.seed,
        evaluate_every=5 * BATCH,
        save=path,
        save_every=SAVE_EVERY * BATCH,
        resume=True,
        progress=False,
    )


def job(case, folder, path, batches):
    """Train in a new process group, and store the outcome in ``folder``."""
    os.setpgid(0, 0)
    (folder / f"{os.getpid()}.group").touch()
    gc.freeze()
    os.fsync = partial(faulty_fsync, case, folder)
    tempfile.tempdir = str(folder)  # A killed job cannot delete its temporary directory.
    processes.get_context = lambda _: multiprocessing.get_context("fork")  # A new fork server would import PyTorch.
    worker_pool.StartArgument = lambda value, environment: value  # Forking pickles nothing.
    os.environ.update(LOOPBACK_INTERFACES)

    result = train(case, partial(faulty_loss, case, folder), path, batches)
    outcome = {name: getattr(result, name) for name in ("samples", "unsaved", "lost_workers")}
    torch.save({**outcome, "weights": result.model.state_dict()}, folder / f"{os.getpid()}.outcome")


# The checks


class Attempt(NamedTuple):
    """One start of a job: its exit codes, its output, the outcomes of the ranks that finished, and its batch count."""

    codes: list[int]
    stderr: str
    outcomes: list[dict]
    batches: int


def attempt(case, folder, path, batches):
    folder.mkdir()
    (folder / "batches").touch()
    ranks = case.method.workers
    port = free_port()
    environments = [environment(rank, ranks, port) for rank in range(ranks)] if case.engine == "torchrun" else [{}]
    jobs = [Forked("fault_campaign", [case, folder, path, batches], variables, "job") for variables in environments]
    try:
        stderr = "".join(process.communicate(TIMEOUT)[1] for process in jobs)
    finally:
        for process in jobs:
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.kill()
            process.wait()
    outcomes = [torch.load(file) for file in folder.glob("*.outcome")]
    return Attempt([process.returncode for process in jobs], stderr, outcomes, count_batches(folder))


def check_fault(case, first, saved):
    """Check how the first attempt ended, and that its checkpoint, after ``saved`` batches, is the last good one."""
    context = f"{saved} of {first.batches} batches saved, exit codes {first.codes}\n{first.stderr}"
    if case.fault == "SIGTERM":
        assert set(first.codes) == {143}, context
        assert saved == first.batches >= case.step, context
        return
    if case.fault == "lost worker" and not case.method.synchronous:
        assert first.outcomes, context
        assert all(len(outcome["lost_workers"]) == 1 for outcome in first.outcomes), context
        assert saved >= FIRST_BUDGET - 1, context
        return

    assert "Checkpoint saved" not in first.stderr, context
    if case.fault == "full disk":
        assert set(first.codes) == {0}, context
        assert all("No space" in each["unsaved"] and each["samples"] >= FIRST_BUDGET * BATCH for each in first.outcomes)
    elif case.fault == "NaN":
        assert "Diverged" in first.stderr, context
    else:
        assert all(first.codes), context

    if case.engine == "torchrun" and not case.method.synchronous:
        # These ranks overshoot a checkpoint by the batches in transit, and may outlive one that has diverged.
        completed = [int(line.split()[1]) for line in first.stderr.splitlines() if line.startswith("segment ")]
        assert saved >= max((batches for batches in completed if batches < case.step), default=0), context
        assert saved < case.step or case.fault == "NaN", context
    else:
        assert saved == (case.step - 1) // SAVE_EVERY * SAVE_EVERY, context


def run_case(case, folder):
    """Run a job with its fault and again without it. Return whether its weights were compared bitwise."""
    path = folder / "checkpoints" / "run.pt"
    path.parent.mkdir()
    first = attempt(case, folder / "first", path, FIRST_BUDGET)
    saved = read(path)["samples"] // BATCH if path.exists() else 0
    check_fault(case, first, saved)

    budget = max(SECOND_BUDGET, saved + SAVE_EVERY)
    second = attempt(case._replace(fault=None), folder / "second", path, budget)
    assert set(second.codes) == {0}, second.stderr
    assert os.listdir(path.parent) == [path.name]
    assert read(path)["samples"] == (saved + second.batches) * BATCH >= budget * BATCH, (saved, second.batches)
    for outcome in second.outcomes:
        assert outcome["samples"] == (saved + second.batches) * BATCH
        assert outcome["unsaved"] == ""
        assert outcome["lost_workers"] == {}
        assert all(tensor.isfinite().all() for tensor in outcome["weights"].values())

    # Threads share one RNG, and asynchronous workers interleave differently after an additional checkpoint.
    is_ordered = case.method.threads == 1 or (case.method.synchronous and case.engine != "threads")
    if not is_ordered and (case.engine != "virtual" or saved % SAVE_EVERY):
        return False
    reference = attempt(case._replace(fault=None), folder / "reference", folder / "reference.pt", budget)
    torch.testing.assert_close(second.outcomes[0]["weights"], reference.outcomes[0]["weights"], rtol=0, atol=0)
    return True


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=100)
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()

    start = time.perf_counter()
    passed = Counter()
    bitwise = 0
    for case in map(draw_case, range(arguments.seed, arguments.seed + arguments.runs)):
        with tempfile.TemporaryDirectory() as folder:
            try:
                bitwise += run_case(case, Path(folder))
                passed[case.engine, case.fault] += 1
            except Exception:
                print(f"FAILED {case}\n{traceback.format_exc()}", flush=True)

    for (engine, fault), count in sorted(passed.items()):
        print(f"{engine:<10} {fault:<17} {count}")
    print(
        f"{passed.total()} of {arguments.runs} runs passed in {time.perf_counter() - start:.0f} s. "
        f"{bitwise} are deterministic and equal an uninterrupted run bitwise."
    )
    sys.exit(passed.total() < arguments.runs)


if __name__ == "__main__":
    main()
