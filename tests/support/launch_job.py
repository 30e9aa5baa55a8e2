"""A program that calls `lu.launch` and is stopped by a signal from one of its own ranks, once that rank is ready."""

import os
import signal
import sys
import threading
from functools import partial

import fault_task

import minilayup as lu
from minilayup.loops import launch


def send_signal(job, number, recipient):
    """Signal the launching process, its process group as a terminal does, or also this rank as SLURM does."""
    if recipient == "launcher":
        os.kill(job, number)
        return
    os.killpg(job, number)
    if recipient == "everyone":
        os.kill(os.getpid(), number)


def train_until_signal(stop, path):
    """Train without an end, and call ``stop`` once on rank 0."""
    pending = [stop] if os.environ["RANK"] == "0" else []

    def watch(run):
        if run.samples and pending:
            pending.pop()()

    try:
        options = {"seconds": 10**6, "evaluate_every": 10**9, "progress": False}
        lu.train(fault_task.task(), lu.LayUp(2), engine=lu.Torchrun(silence=120), save=path, watch=watch, **options)
    finally:
        print(f"rank {os.environ['RANK']} has ended", flush=True)


def ignore_signals(stop, repeat):
    """Hang, as in a deadlocked collective, after calling ``stop``. With ``repeat``, answer each signal with another."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: repeat and stop())
    print(os.getpid(), flush=True)
    stop()
    while True:
        threading.Event().wait(0.1)


def main(function, argument, number, recipient, ranks, start, grace):
    os.setpgid(0, 0)
    launch.GRACE_SECONDS = grace
    lu.launch(function, ranks, partial(send_signal, os.getpid(), number, recipient), argument, start=start)


def exit_early():
    sys.exit()
