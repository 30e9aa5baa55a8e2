"""Execution of a test's schedule in one process per rank, and the verdict if it fails or never ends."""

import importlib
import multiprocessing
import os
import pickle
import re
import sys
import tempfile
import threading
import time
import traceback
from contextlib import suppress
from multiprocessing.connection import wait
from pathlib import Path

import pytest
import torch._dynamo  # noqa: F401  The first optimizer imports this, which would take seconds in every rank.
import torch.distributed as dist

TIME_LIMIT = 8  # Seconds, from when all ranks have connected. A correct trainer needs a fraction of one.
SETUP_LIMIT = 120  # Seconds for the ranks to start and connect.
IDLE_LIMIT = 0.5  # Seconds to wait for all threads to block. One that polls in a tight loop never does.
PROJECT = Path(__file__).resolve().parents[1]
LOOPBACK = "lo0" if sys.platform == "darwin" else "lo"
CLOSE_HINT = (
    "Keep answering until every rank has called close() and has its replies. Then unblock and join each thread. "
    "A thread that blocks in send cannot receive, so do not send from a thread that receives."
)
HANDLE_HINT = "Keep each handle of isend or irecv, and call its wait() without a timeout. Do not poll is_completed()."

if "fork" not in multiprocessing.get_all_start_methods():
    pytest.exit("The project needs Linux or macOS. On Windows, use WSL.")
CONTEXT = multiprocessing.get_context("fork")
Event = CONTEXT.Event  # Shared by the ranks, if it is created before they start.
Barrier = CONTEXT.Barrier
_process_ids = CONTEXT.RawArray("i", 8)  # By rank.


def expect(is_met, expected, yours, hint):
    """Fail the test with a verdict unless a condition is met. This also works inside a rank."""
    if not is_met:
        pytest.fail(f"✘ Not yet.\n  expected: {expected}\n  yours:    {yours}\n  hint:     {hint}", pytrace=False)


def make_trainer(part, model, loss_fn, lr, momentum=0.0):
    """Call an adapter. Only the ranks import your code, so that no error in it can stop the other tests."""
    return getattr(importlib.import_module("mylayup.adapters"), f"make_{part}")(model, loss_fn, lr, momentum)


def wait_until(condition):
    """Block until a condition holds. If it never does, the time limit ends the test."""
    while not condition():
        time.sleep(0.001)


def wait_until_idle():
    """Let the other threads of all ranks run until they block. Without Linux's /proc, this is only a short pause.

    Returning too early can hide a mistake, but cannot fail a correct trainer.
    """
    deadline = time.monotonic() + IDLE_LIMIT
    for _ in range(10):  # One look can miss a thread that is about to be woken.
        time.sleep(0.003)
        wait_until(lambda: not _is_another_thread_runnable() or time.monotonic() > deadline)


def _is_another_thread_runnable():
    for process_id in _process_ids[: dist.get_world_size()]:
        with suppress(OSError):  # A thread may end at any moment.
            for thread in Path(f"/proc/{process_id}/task").iterdir():
                if int(thread.name) != threading.get_native_id() and b") R " in (thread / "stat").read_bytes():
                    return True
    return False


def run_ranks(schedule, world_size, expected="all ranks finish", hint="Every rank must call the same collectives."):
    """Call ``schedule(rank)`` in one process per rank, and return the results in order.

    Args:
        schedule: The function to run, with the default process group initialized.
        world_size: The number of ranks.
        expected: What the verdict says should have happened, if the ranks do not finish.
        hint: The hint of that verdict.
    """
    receivers, senders = zip(*(CONTEXT.Pipe(duplex=False) for _ in range(world_size)))
    processes = []
    with tempfile.TemporaryDirectory() as folder:
        try:
            for rank, sender in enumerate(senders):
                processes.append(CONTEXT.Process(target=_run_rank, args=(schedule, rank, world_size, folder, sender)))
                processes[-1].start()
            reports = _collect_reports(receivers, processes)
        finally:
            for process in processes:
                process.kill()
                process.join()

    if all(kind != "stuck" for _, (kind, _) in reports):  # The behavior under test is not the problem.
        expected, hint = "close() returns on every rank", f"{CLOSE_HINT} {HANDLE_HINT}"
    stuck = [f"rank {rank}: {line}" for rank, (kind, lines) in reports if kind != "done" for line in lines]
    expect(not stuck, expected, "\n              ".join([f"no end after {TIME_LIMIT} seconds", *stuck]), hint)
    return [result for _, (_, result) in reports]


def _collect_reports(receivers, processes):
    """Return each rank with its first report, or fail at the first error."""
    reports = {}
    while waiting := [rank for rank in range(len(processes)) if rank not in reports]:
        sources = [receivers[rank] for rank in waiting] + [process.sentinel for process in processes]
        ready = wait(sources, SETUP_LIMIT)
        expect(ready, "a report from every rank", "none arrived", "Is the machine overloaded? Run the test again.")
        for rank, process in enumerate(processes):
            crash = f"rank {rank} crashed with exit code {process.exitcode}"
            hint = "See its output below. gloo aborts if a message is larger than the tensor that receives it."
            if sys.platform == "darwin":
                hint += " macOS can also abort a forked process: see Setup in README.md."
            expect(process.sentinel not in ready, "ranks that keep running", crash, hint)
        for rank in waiting:
            if receivers[rank] in ready:
                kind, content = reports[rank] = pickle.loads(receivers[rank].recv_bytes())
                if kind == "failed":
                    pytest.fail(content, pytrace=False)
    return sorted(reports.items())


def _run_rank(schedule, rank, world_size, folder, sender):
    lock = threading.Lock()

    def report(kind, content):
        with lock:
            sender.send_bytes(pickle.dumps((kind, content)))

    def watch():
        time.sleep(TIME_LIMIT)
        report("closing" if _is_closing() else "stuck", _locate_threads())
        time.sleep(SETUP_LIMIT)
        os._exit(1)  # pytest itself was killed.

    _process_ids[rank] = os.getpid()
    sys.modules["minilayup"] = None  # Importing it now fails.
    sys.stdout.reconfigure(line_buffering=True)  # The process is killed, so its buffers are never flushed.
    os.environ["GLOO_SOCKET_IFNAME"] = LOOPBACK
    threading.excepthook = lambda arguments: report("failed", _explain(arguments.exc_value, rank))
    watchdog = threading.Thread(target=watch, daemon=True)
    try:
        dist.init_process_group("gloo", store=dist.FileStore(f"{folder}/store"), rank=rank, world_size=world_size)
        dist.barrier()
        watchdog.start()
        report("done", schedule(rank))
    except BaseException as error:
        report("failed", _explain(error, rank))
    watchdog.join()  # If this rank exited, the connection errors of its peers would hide the verdict.


def _explain(error, rank):
    if isinstance(error, pytest.fail.Exception):
        return error.msg
    lines = _describe_frames(traceback.extract_tb(error.__traceback__))
    if isinstance(error, NotImplementedError) and not error.args:
        return f"– Not attempted: {' '.join(lines[-1:])}"

    hint = "\n              ".join(["It was raised here:", *(lines or traceback.format_tb(error.__traceback__)[-1:])])
    if "modified by an inplace operation" in str(error):
        hint = "A weight changed between the forward and the backward pass. Write to its .data."
    elif re.search("Connection (closed|reset) by peer|Timed out waiting|pair closure", str(error)):
        cause = "A wait() timed out, or a rank destroyed its group while a peer was still using it."
        hint = f"{cause} {HANDLE_HINT} {CLOSE_HINT} {hint}"
    yours = f"on rank {rank}, {type(error).__name__}: {error}"
    return f"✘ Not yet.\n  expected: code that runs without an error\n  yours:    {yours}\n  hint:     {hint}"


def _is_closing():
    stack = traceback.extract_stack(sys._current_frames()[threading.main_thread().ident])
    return any(frame.line == "trainer.close()" for frame in stack)


def _locate_threads():
    """Describe the innermost line of your code in each thread."""
    stacks = (traceback.extract_stack(frame) for frame in sys._current_frames().values())
    return [line for stack in stacks for line in _describe_frames(stack)[-1:]] or ["no thread is in your code"]


def _describe_frames(frames):
    paths = [(Path(frame.filename).resolve(), frame) for frame in frames]
    return [
        f"{path.name}, line {frame.lineno}, in {frame.name}: {frame.line}"
        for path, frame in paths
        if path.is_relative_to(PROJECT / "mylayup")
    ]
