"""What lesson 10 shows: who was at work on which pass when, CPU threads and the streams of a GPU on one clock.

`record` writes it down for a run.  On a GPU a thread only launches a pass, so two CUDA events go into its stream, one
before it and one after it.  When the run is over, each says how long ago the stream came to it.
"""

from __future__ import annotations

import copy
import math
import os
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby, product
from statistics import median
from typing import Any, NamedTuple

import torch

from ... import rules, tasks
from ...experiments.measure import shares
from ...methods import Hogwild, Method
from ...queues import Queue
from ...run import Run
from ...runtime.engines.in_process import Threads, Virtual
from ...runtime.gpu.streams import name_of, torch_of
from ...runtime.gpu.view import GPUView
from ...runtime.results.observers import Recorder
from ...runtime.results.trace import Trace
from ...task import Task
from ...threads import Program
from ...train import Engine, train
from ...view import View

Data = dict[str, Any]

LOADS = ("is never away", "is away half of the time")  # away: with data, with messages, with Python
WORKERS = (1, 2, 4)
KINDS = {"forward": "forward", "backward": "backward", "write": "backward", "slowed": "away"}  # of events -> of passes
SHOWN = {"s": 0.05, "virtual s": 30.0}  # how much of a run a recording keeps, by its clock
PINS = hasattr(os, "sched_setaffinity")  # whether a program can choose its cores; on macOS and Windows it cannot


# -- the device --------------------------------------------------------------------------------------------------------
def banner(device: str) -> str:
    """What the reader is going to see, in words."""
    if device != "cpu":
        return f"ON A GPU, {name_of(device)}: threads launch, streams compute."
    if PINS:
        return "NO GPU HERE: you see CPU threads, and one core of the CPU stands for the GPU."
    return "NO GPU HERE: you see CPU threads, on ALL cores. This system cannot give them one."


@contextmanager
def sharing(device: str) -> Iterator[None]:
    """Inside, the threads that a run starts share one device: the GPU anyway, on the CPU one core, where `PINS`."""
    if device != "cpu" or not PINS:
        yield
        return
    before = os.sched_getaffinity(0)  # the calling thread's, which those that it starts inherit
    os.sched_setaffinity(0, {max(before)})
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


@dataclass(frozen=True)
class Sharing(Hogwild):
    """Hogwild! whose workers share devices; each takes one batch at a time, and worker w is on device w % devices.

    It is for the virtual clock, where a thread that computes keeps nobody from computing.

    Args:
        devices: how many.
        away: the clock's seconds that a worker spends elsewhere before each batch.
    """

    devices: int = 1
    away: float = 0.0

    def programs(self, run: Run) -> list[Program]:
        x = run.replica()
        free: list[Queue[None]] = [run.clock.queue() for _ in range(self.devices)]
        for device in free:
            device.put(None)

        def worker(i: int) -> None:
            view, device = run.view(x, run.write), free[i % self.devices]
            for batch in run.batches(i):
                start = run.clock.now()
                run.clock.sleep(self.away)
                run.trace.record((i, i, "slowed", -1, batch.index, 0, 0, start, run.clock.now()))
                device.get()
                view.backward(view.forward(batch))
                device.put(None)

        return [Program(i, partial(worker, i)) for i in range(self.workers)]


# -- one recording -----------------------------------------------------------------------------------------------------
class Pass(NamedTuple):
    """One pass of one batch, "forward" or "backward", or "away": a worker that does something else.  In seconds."""

    lane: str
    kind: str
    batch: int
    start: float
    end: float


class Marks:
    """What is noted around all passes of a run: on a GPU CUDA events, on the CPU what time the processor has worked.

    Attributes:
        worked: the processor's seconds, of all its cores, from the first pass to the last.
    """

    def __init__(self) -> None:
        self._marks: dict[Any, list[tuple[int, str, int, Any]]] = {}  # stream: program, kind, batch, event
        self._first, self.worked = math.inf, 0.0

    def around(self, method: Method) -> Method:
        """The same method, whose passes are marked."""

        def programs(run: Run) -> list[Program]:
            observer = run.observer
            assert isinstance(observer, Recorder)
            self._clock, began, ended = run.clock, observer.began, observer.ended

            def begins(view: View, kind: str) -> None:
                self._first = min(self._first, time.process_time())
                began(view, kind)
                self._mark(view, kind)

            def ends(view: View, kind: str) -> None:
                if kind == "forward":
                    observer.through(view)  # what is computed is noted first, and only then a slow worker's rest
                self._mark(view, kind)
                self.worked = time.process_time() - self._first
                ended(view, kind)

            observer.began, observer.ended = begins, ends  # type: ignore[method-assign]
            return method.programs(run)

        same = copy.copy(method)
        object.__setattr__(same, "programs", programs)  # methods are frozen: this one is a copy
        return same

    def _mark(self, view: View, kind: str) -> None:
        if isinstance(view, GPUView) and view.batch is not None:
            stream = view.stream
            event = torch_of(stream.device).Event(enable_timing=True)
            event.record(stream)
            self._marks.setdefault(stream, []).append((view.program.index, kind, view.batch.index, event))

    def passes(self) -> list[Pass]:
        """When each stream was at work on which pass, in the run's seconds; streams in the order of threads."""
        found = []
        for k, (stream, marks) in enumerate(sorted(self._marks.items(), key=lambda own: own[1][0][0])):
            last = torch_of(stream.device).Event(enable_timing=True)
            last.record(stream)
            last.synchronize()
            now = self._clock.now()
            times = [now - event.elapsed_time(last) / 1e3 for *_, event in marks]
            for (_, kind, batch, _), start, end in zip(marks[::2], times[::2], times[1::2]):
                found.append(Pass(f"stream {k}", kind, batch, start, end))
        return found


def of_threads(trace: Trace) -> list[Pass]:
    """When each thread was at work on which pass; on a GPU: when it launched it."""
    events = sorted(trace.events(), key=lambda event: (event.program, event.start, event.end))
    found = []
    for (program, kind, batch), own in groupby(events, lambda event: (event.program, KINDS[event.kind], event.batch)):
        spans = [(event.start, event.end) for event in own]
        if spans[-1][1] > spans[0][0]:
            found.append(Pass(f"thread {program}", kind, batch, spans[0][0], max(end for _, end in spans)))
    return found


def record(task: Task, method: Method, engine: Engine | None = None, **options: Any) -> Data:
    """Train, with a learning rate that harms nobody, and keep the part of the time in which most batches were finished.

    Args:
        options: others of `minilayup.train`.

    Returns: "unit" of its clock; "lanes", their names; "passes", [lane, kind, batch, start, end] in seconds of the part
        that is kept; "finished", batches in it; "busy" and "both", the shares of it in which at least one batch, and at
        least two, were being computed; "speeds", a list with the batches a second of the whole run.
    """
    marks = Marks()
    task = replace(task, test=task.test.batch(torch.arange(1)))  # nobody asks how well it is trained
    run = train(
        task, marks.around(method), engine=engine or Threads(), rule=rules.SGD(lr=1e-3), evaluate_every=10**9,
        progress=False, **options,
    )  # fmt: skip
    threads, streams = of_threads(run.trace), marks.passes()
    computed = streams or threads
    done = sorted({own.batch: own.end for own in computed if own.kind == "backward"}.values())
    counts = {end: sum(end - SHOWN[run.unit] < other <= end for other in done) for end in done}
    end = max(counts, key=lambda at: (counts[at], -at))  # the first such part: at a run's end workers have no work
    start = end - SHOWN[run.unit]
    work = [(own.start, own.end) for own in computed if own.kind != "away"]
    under_way = shares(work, start, end)
    others = 0.0
    if run.unit == "s" and not streams:  # who is not away wants the core, and waits while other programs have it
        away = shares([(own.start, own.end) for own in threads if own.kind == "away"], 0, run.seconds)
        others = max(0.0, run.seconds * (1 - away.get(run.threads, 0.0)) - marks.worked)
    return {
        "unit": run.unit,
        "lanes": [*sorted({own.lane for own in threads}), *sorted({own.lane for own in streams})],
        "passes": [[*own[:3], round(own.start - start, 5), round(own.end - start, 5)] for own in threads + streams
                   if own.end > start and own.start < end],
        "finished": counts[end],
        "busy": round(1 - under_way.get(0, 0.0), 4),
        "both": round(sum(share for count, share in under_way.items() if count > 1), 4),
        "speeds": [round(run.updates / (run.seconds - others), 4)],
    }  # fmt: skip


# -- 1, 2 and 4 workers on a device, with both loads -------------------------------------------------------------------
def virtual(devices: int, load: str, workers: int) -> Data:
    """A recording of `Sharing` on the virtual clock: a batch takes its device 3 virtual seconds."""
    method = Sharing(workers, devices=min(devices, workers), away=3.0 if load == LOADS[1] else 0.0)
    return record(tasks.quadratic(), method, Virtual(jitter=0), seconds=300, batch_size=1)


def measure(task: Task, device: str, tries: int = 3, batches: int = 80, batch_size: int = 32) -> Data:
    """Record real threads that share one device, with each load and number of workers, in turn, so many times.

    On the CPU the device is one core, and the time that other programs took of it does not count.

    Returns: "name" of the device; "banner"; "loads": {load: {workers, as text: the recording that was disturbed least,
        with the speeds of all}}.
    """
    found: dict[tuple[str, int], list[Data]] = {}
    for _ in range(tries):
        for load, workers in product(LOADS, WORKERS):
            slow = {"worker": 2.0 if load == LOADS[1] else 1.0}  # away for as long as it computes
            with sharing(device):
                new = record(task, Hogwild(workers), samples=batches * batch_size, batch_size=batch_size,
                             devices=[device], slow=slow)  # fmt: skip
            found.setdefault((load, workers), []).append(new)
    cores = "one core, real threads" if PINS else "all cores, real threads"
    return {
        "name": cores if device == "cpu" else f"{device}, {name_of(device)}",
        "banner": banner(device),
        "loads": {load: {str(n): _least_disturbed(found[load, n]) for n in WORKERS} for load in LOADS},
    }


def _least_disturbed(recordings: list[Data]) -> Data:
    best = max(recordings, key=lambda recording: int(recording["finished"]))
    return {**best, "speeds": [speed for recording in recordings for speed in recording["speeds"]]}


def ratios(loads: Mapping[str, Data], workers: int) -> list[float]:
    """How many times as fast as one worker so many are, try by try."""
    return [many / one for many, one in zip(loads[str(workers)]["speeds"], loads["1"]["speeds"], strict=True)]


def speed_ups(loads: Mapping[str, Data]) -> list[float]:
    """The median of `ratios` for each number of workers."""
    return [median(ratios(loads, workers)) for workers in WORKERS]
