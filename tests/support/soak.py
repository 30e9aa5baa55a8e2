"""Soak test: start and stop many runs with faults, and check that they leak no resources.

Usage: ``make soak``, or ``python tests/support/soak.py [--subset] [rounds] [seed]``. A round has 160 runs, one for each
engine, fault and method. The seed determines their order and lengths. With ``--subset``, a round has 30 runs, in which
each engine still meets every fault and every method.
"""

import gc
import itertools
import multiprocessing.util
import os
import random
import signal
import sys
import tempfile
import time
from collections import Counter
from functools import partial

import fault_task
from fault_run import list_resources
from forked import start_forkserver

import minilayup as lu

METHODS = [
    lu.SGD(),
    lu.SyncSGD(2),
    lu.Hogwild(2),
    lu.PDASGD(1, 1),
    lu.LayUp(2),
    lu.LayUp(2, exchange="push-sum"),
    lu.GoSGD(2, 0.5),
    lu.CO2(2, steps=4),
    lu.SGP(2, late=2),
    lu.LAPSGD(2, trainers=1, steps=4),
]
FAULTS = {
    "threads": ["none", "stop", "exception", "sigint", "nan"],
    "virtual": ["none", "stop", "exception", "sigint", "nan"],
    "processes": ["none", "stop", "exception", "sigint", "nan", "kill"],
}
MAX_NEW_FILES = 5


def run_once(engine, fault, method, samples):
    """Train with a fault, and return "finished" or the name of the exception."""
    has_interrupted = False

    def inject_fault(watch):
        nonlocal has_interrupted
        if watch.seconds < 0.02:
            return
        if fault == "stop":
            watch.stop()
        elif fault == "sigint" and not has_interrupted:
            has_interrupted = True
            os.kill(os.getpid(), signal.SIGINT)
        elif fault == "kill":
            for process in multiprocessing.active_children():
                if process.name == "minilayup-0":
                    process.kill()

    task = fault_task.task()
    if fault in ("exception", "nan"):
        task.loss = partial(fault_task.fail_on_some_batches, fault)
    try:
        lu.train(task, method, samples=samples, engine=engine, watch=inject_fault, progress=False)
    except (Exception, KeyboardInterrupt) as error:
        return type(error).__name__
    return "finished"


def count_open_files():
    gc.collect()  # runs contain reference cycles
    return len(os.listdir("/dev/fd"))


def list_cases(faults, is_subset):
    """Return the ``(fault, method)`` pairs of one engine and round."""
    return list(zip(itertools.cycle(faults), METHODS) if is_subset else itertools.product(faults, METHODS))


def main(rounds=1, seed=0, is_subset=False):
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job would ignore the injected SIGINT
    for engine in FAULTS:  # a first run imports modules and opens files permanently
        run_once(engine, "none", lu.SyncSGD(2), samples=640)
    resources = list_resources()
    open_files = count_open_files()
    gc.freeze()  # otherwise each run of the process engine scans all imported modules for garbage

    rng = random.Random(seed)
    outcomes = Counter()
    for engine, faults in FAULTS.items():
        start = time.perf_counter()
        cases = rounds * list_cases(faults, is_subset)
        rng.shuffle(cases)
        for fault, method in cases:
            # A fault strikes in the middle of training only in a long run, so the few runs of the subset are long.
            lengths = [64, 640, 6_400] if fault == "none" else [64, 6_400, 64_000]
            samples = lengths[-1] if is_subset else rng.choice(lengths)
            outcomes[engine, fault, run_once(engine, fault, method, samples)] += 1
            changed = list_resources() ^ resources
            assert not changed, f"{method} on {engine} with fault {fault} leaked or removed {changed}."
        print(f"{engine}: {len(cases)} runs in {time.perf_counter() - start:.0f} s")

    leaked_files = count_open_files() - open_files
    assert leaked_files < MAX_NEW_FILES, f"{leaked_files} files are still open."

    for (engine, fault, outcome), count in sorted(outcomes.items()):
        print(f"  {engine:<10} {fault:<10} -> {outcome:<18} {count}")
    unexpected = {outcome for _, fault, outcome in outcomes if fault == "none"} - {"finished"}
    assert not unexpected, f"Runs without a fault raised {unexpected}."


if __name__ == "__main__":
    # A private temporary directory hides unrelated runs. The directory of multiprocessing must outlive it.
    multiprocessing.util.get_temp_dir()
    start_forkserver()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        tempfile.tempdir = folder
        main(*(int(word) for word in sys.argv[1:] if word != "--subset"), is_subset="--subset" in sys.argv)
