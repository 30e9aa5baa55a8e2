"""Timelines for lesson 10: the forward and backward passes of each CPU thread and CUDA stream, on a common clock.

A traced thread waits for its GPU after each layer, so a stream has the same passes as its thread.
"""

from __future__ import annotations

import copy
import math
import os
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from itertools import product
from statistics import median
from typing import Any, NamedTuple

import torch

from ... import rules, tasks
from ...course.figures.gpu_sharing import Sharing
from ...course.timeline import merge_events
from ...experiments.measure import shares
from ...methods import Hogwild, Method
from ...runtime.engines.in_process import Threads, Virtual
from ...runtime.gpu.simulated import is_simulated
from ...runtime.gpu.streams import get_device_name
from ...runtime.gpu.view import GPUView
from ...runtime.results.observers import Recorder
from ...runtime.results.trace import Trace
from ...runtime.run import Run
from ...runtime.threads import Program
from ...runtime.view import View
from ...task import Task
from ...train import Engine, train

Data = dict[str, Any]

# A worker is "away" while it does not use the device: it loads data, handles messages or runs Python code.
LOADS = ("is never away", "is away half of the time")
WORKERS = (1, 2, 4)
# The `Pass.kind` that each kind of trace event belongs to.
KINDS = {"forward": "forward", "backward": "backward", "write": "backward", "slowed": "away"}
WINDOW_SECONDS = {"s": 0.05, "virtual s": 30.0}  # Duration that a recording keeps, by the unit of the run's clock.
HAS_AFFINITY = hasattr(os, "sched_setaffinity")  # False on macOS and Windows.


def banner(device: str) -> str:
    """Return a notice that tells the reader whether the timeline shows a GPU or CPU threads."""
    if device != "cpu":
        label = " (SIMULATED)" if is_simulated([device]) else ""
        return f"ON A GPU, {get_device_name(device)}{label}: threads launch, streams compute."
    if HAS_AFFINITY:
        return "NO GPU HERE: you see CPU threads, and one core of the CPU stands for the GPU."
    return "NO GPU HERE: you see CPU threads, on ALL cores. This system cannot give them one."


@contextmanager
def sharing(device: str) -> Iterator[None]:
    """Make threads started in this context share one CPU core. Do nothing for a GPU or without affinity support."""
    if sys.platform != "linux" or device != "cpu" or not HAS_AFFINITY:  # The first test is for mypy on macOS.
        yield
        return

    before = os.sched_getaffinity(0)  # New threads inherit the calling thread's affinity.
    os.sched_setaffinity(0, {max(before)})
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


class Pass(NamedTuple):
    """A time interval, in seconds, that a thread or CUDA stream spends on one batch.

    ``kind`` is "forward" or "backward" for a pass, or "away" for work that does not use the device.
    """

    lane: str
    kind: str
    batch: int
    start: float
    end: float


class PassTimer:
    """A timer for a run's forward and backward passes, in process time.

    Attributes:
        cpu_seconds: Process time, summed over all cores, from the first pass to the last.
    """

    def __init__(self) -> None:
        self._gpu_trace = Trace(0, [])
        self._cpu_start = math.inf
        self.cpu_seconds = 0.0

    def instrument(self, method: Method) -> Method:
        """Return a copy of ``method`` whose forward and backward passes this timer measures."""

        def programs(run: Run) -> list[Program]:
            observer = run.observer
            assert isinstance(observer, Recorder)
            record_start = observer.on_pass_start
            record_end = observer.on_pass_end

            def on_start(view: View, kind: str) -> None:
                self._cpu_start = min(self._cpu_start, time.process_time())
                record_start(view, kind)
                if isinstance(view, GPUView):
                    self._gpu_trace = run.trace

            def on_end(view: View, kind: str) -> None:
                self.cpu_seconds = time.process_time() - self._cpu_start
                record_end(view, kind)

            observer.on_pass_start = on_start  # type: ignore[method-assign]
            observer.on_pass_end = on_end  # type: ignore[method-assign]
            return method.programs(run)

        instrumented = copy.copy(method)
        object.__setattr__(instrumented, "programs", programs)  # Methods are frozen, but this is a private copy.
        return instrumented

    def passes(self) -> list[Pass]:
        """Return the `Pass` intervals of all CUDA streams on the run's clock. Streams are numbered in thread order."""
        passes = [span for span in extract_thread_passes(self._gpu_trace) if span.kind != "away"]
        return [span._replace(lane=span.lane.replace("thread", "stream")) for span in passes]


def extract_thread_passes(trace: Trace) -> list[Pass]:
    """Return the `Pass` intervals of all threads in a `Trace`."""
    return [
        Pass(f"thread {event.program}", event.kind, event.batch, event.start, event.end)
        for event in merge_events(trace, KINDS)
        if event.end > event.start
    ]


def record(task: Task, method: Method, engine: Engine | None = None, **options: Any) -> Data:
    """Train with a small learning rate and return the timeline of the window in which the most batches finished.

    Args:
        task: The task to train on.
        method: The training method.
        engine: The engine. Defaults to `Threads`.
        **options: Further arguments of `minilayup.train`.

    Returns:
        A dictionary with these keys:

        - ``unit``: Unit of the run's clock.
        - ``lanes``: Names of the threads and CUDA streams.
        - ``passes``: [lane, kind, batch, start, end] for each pass, in seconds from the start of the window.
        - ``finished``: Number of batches finished in the window.
        - ``busy``: Fraction of the window in which at least one batch was being computed.
        - ``both``: Fraction of the window in which at least two were.
        - ``speeds``: A one-element list with the whole run's batches per second.
    """
    timer = PassTimer()
    task = replace(task, test=task.test.batch(torch.arange(1)))  # Accuracy is irrelevant here.

    run = train(
        task,
        timer.instrument(method),
        engine=engine or Threads(),
        rule=rules.SGD(lr=1e-3),
        evaluate_every=10**9,
        progress=False,
        **options,
    )
    threads = extract_thread_passes(run.trace)
    streams = timer.passes()
    computed = streams or threads

    finish_times = {span.batch: span.end for span in computed if span.kind == "backward"}.values()
    counts = {end: sum(end - WINDOW_SECONDS[run.unit] < other <= end for other in finish_times) for end in finish_times}
    end = max(counts, key=lambda at: (counts[at], -at))  # Prefer the earliest: workers go idle at the end of a run.
    start = end - WINDOW_SECONDS[run.unit]
    work = [(span.start, span.end) for span in computed if span.kind != "away"]
    concurrency = shares(work, start, end)

    # A worker that is not away needs the core. Any such time that this process did not get went to other processes.
    preempted = 0.0
    if run.unit == "s" and not streams:
        away = shares([(span.start, span.end) for span in threads if span.kind == "away"], 0, run.seconds)
        preempted = max(0.0, run.seconds * (1 - away.get(run.threads, 0.0)) - timer.cpu_seconds)

    return {
        "unit": run.unit,
        "lanes": [*sorted({span.lane for span in threads}), *sorted({span.lane for span in streams})],
        "passes": [
            [span.lane, span.kind, span.batch, round(span.start - start, 5), round(span.end - start, 5)]
            for span in threads + streams
            if span.end > start and span.start < end
        ],
        "finished": counts[end],
        "busy": round(1 - concurrency.get(0, 0.0), 4),
        "both": round(sum(share for count, share in concurrency.items() if count > 1), 4),
        "speeds": [round(run.updates / (run.seconds - preempted), 4)],
    }


def virtual(devices: int, load: str, workers: int) -> Data:
    """Record `Sharing` on the virtual clock, where a batch occupies its device for 3 virtual seconds."""
    method = Sharing(workers, devices=min(devices, workers), away=3.0 if load == LOADS[1] else 0.0)
    return record(tasks.quadratic(), method, Virtual(jitter=0), seconds=300, batch_size=1)


def measure(task: Task, device: str, tries: int = 3, batches: int = 80, batch_size: int = 32) -> Data:
    """Record real threads that share one device, cycling ``tries`` times through all `LOADS` and worker counts.

    On the CPU, the device is one core, and time taken by other processes is excluded.

    Returns:
        The device's ``name``, its ``banner``, and ``loads``. ``loads[load][str(workers)]`` is the result of `record`
        with the most finished batches, with the ``speeds`` of all tries.
    """
    recordings: dict[tuple[str, int], list[Data]] = {}
    for _ in range(tries):
        for load, workers in product(LOADS, WORKERS):
            slow = {"worker": 2.0 if load == LOADS[1] else 1.0}  # A factor of 2 idles as long as it computes.
            with sharing(device):
                recording = record(
                    task,
                    Hogwild(workers),
                    samples=batches * batch_size,
                    batch_size=batch_size,
                    devices=[device],
                    slow=slow,
                )
            recordings.setdefault((load, workers), []).append(recording)

    cores = "one core, real threads" if HAS_AFFINITY else "all cores, real threads"
    return {
        "name": cores if device == "cpu" else f"{device}, {get_device_name(device)}",
        "banner": banner(device),
        "loads": {load: {str(n): _merge_recordings(recordings[load, n]) for n in WORKERS} for load in LOADS},
    }


def _merge_recordings(recordings: list[Data]) -> Data:
    best = max(recordings, key=lambda recording: int(recording["finished"]))
    return {**best, "speeds": [speed for recording in recordings for speed in recording["speeds"]]}


def ratios(loads: Mapping[str, Data], workers: int) -> list[float]:
    """Return the speedup of ``workers`` workers over one worker for each repetition of `measure`."""
    return [many / one for many, one in zip(loads[str(workers)]["speeds"], loads["1"]["speeds"], strict=True)]


def speed_ups(loads: Mapping[str, Data]) -> list[float]:
    """Return the median speedup over one worker for each count in `WORKERS`."""
    return [median(ratios(loads, workers)) for workers in WORKERS]
