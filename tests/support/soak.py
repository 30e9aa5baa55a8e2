"""make soak: runs that start and stop in a row, with random faults; afterwards nothing of them may be left.

python tests/soak.py [runs of each engine] [seed]
"""

import gc
import glob
import multiprocessing.util
import os
import random
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from functools import partial

import fault_task

import minilayup as lu

METHODS = [
    *(lu.SGD(), lu.SyncSGD(2), lu.Hogwild(2), lu.PDASGD(1, 1), lu.LayUp(2), lu.LayUp(2, exchange="push-sum")),
    *(lu.GoSGD(2, 0.5), lu.CO2(2, steps=4), lu.SGP(2, late=2), lu.LAPSGD(2, trainers=1, steps=4)),
]
FAULTS = {
    "threads": ["none", "stop", "exception", "sigint", "nan"],
    "virtual": ["none", "stop", "exception", "sigint", "nan"],
    "processes": ["none", "stop", "exception", "sigint", "nan", "kill"],
}


def left_over():
    """What a run may leave: shared memory, folders, threads, processes, open files."""
    return {
        "shared memory": sorted(os.listdir("/dev/shm")),
        "folders": sorted(glob.glob(os.path.join(tempfile.gettempdir(), "minilayup-*"))),
        "threads": [t.name for t in threading.enumerate() if t is not threading.main_thread()],
        "processes": [p.name for p in multiprocessing.active_children()],
    }


def one(engine, fault, source):
    """One run; returns how it ended."""
    method = source.choice(METHODS)
    sent = []

    def watch(run):
        if run.seconds < 0.02:
            return
        if fault == "stop":
            run.stop()
        elif fault == "sigint" and not sent:
            sent.append(True)
            os.kill(os.getpid(), signal.SIGINT)
        for process in multiprocessing.active_children():
            if fault == "kill" and process.name.endswith("-0"):
                os.kill(process.pid, signal.SIGKILL)

    task = fault_task.task()
    if fault in ("exception", "nan"):
        task.loss = partial(fault_task.failing, fault)
    try:
        lu.train(task, method, samples=source.choice([64, 6_400, 64_000]), engine=engine, watch=watch, progress=False)
        return "end"
    except (Exception, KeyboardInterrupt) as error:
        return type(error).__name__


def main(runs=200, seed=0):
    source, ends = random.Random(seed), Counter()
    for engine in FAULTS:
        one(engine, "none", random.Random(0))  # what the first run imports and opens for good
    before, files = left_over(), len(os.listdir("/proc/self/fd"))
    for engine, faults in FAULTS.items():
        start = time.perf_counter()
        for run in range(runs):
            fault = source.choice(faults)
            ends[engine, fault, one(engine, fault, source)] += 1
            after = left_over()
            assert after == before, f"run {run} of {engine} with fault {fault} left {after}"
        print(f"{engine}: {runs} runs in {time.perf_counter() - start:.0f} s")
    gc.collect()  # a run is a cycle of objects
    grown = len(os.listdir("/proc/self/fd")) - files
    assert grown < 20, f"{grown} files are still open"
    for (engine, fault, end), count in sorted(ends.items()):
        print(f"  {engine:<10} {fault:<10} -> {end:<18} {count}")
    unexpected = {end for _, fault, end in ends if fault == "none"} - {"end"}
    assert not unexpected, unexpected


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        multiprocessing.util.get_temp_dir()  # its own, which it removes last of all: elsewhere
        tempfile.tempdir = folder  # somebody else's runs have their folders where they would be
        main(*map(int, sys.argv[1:]))
