"""A run is a chain of segments: at each save point all programs end in good order, and the next segment begins from
what was saved.  Resuming from the file is the same thing, so a resumed virtual run equals the uninterrupted one.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from ...plan import Plan
from ...run import Run
from ..checkpoint.buffers import numbers_of, put_back
from ..checkpoint.config import describe_plan
from ..checkpoint.file import random_state, set_random_state, write
from ..gpu.streams import is_gpu
from ..results.evaluate import Evaluator, not_finite
from ..results.result import Point, Result


@dataclass
class Segment:
    """What an engine needs to run one segment, and what it leaves.

    Attributes:
        state: of the segment before (None: the run begins).
        until: samples after which it ends; None: when the budget is spent.
        streams: by name, where the engine's own random streams stand; it reads and replaces them.
        seconds: the clock's, at its end.
        points: the evaluations up to its end.
        stopped: whether somebody has pressed Ctrl-C and the run is to end in good order.
        ranks: what each rank goes on from, where ranks share no memory.
    """

    state: dict[str, Any] | None
    until: int | None
    streams: dict[str, Any] = field(default_factory=dict)
    seconds: float = 0.0
    stopped: bool = False
    points: list[dict[str, Any]] = field(default_factory=list)
    ranks: dict[str, Any] = field(default_factory=dict)

    def begin(self, run: Run, evaluator: Evaluator) -> None:
        """Put the saved numbers into a run that has just been put together; or take its first snapshot."""
        if self.state is None:
            evaluator.take()
            return
        put_back(run, self.state["memory"])
        run.budget.reopen()
        run.trace.load(self.state["trace"])
        for worker, saved in enumerate(self.state["workers"]):
            set_random_state(run.random(worker), saved)
        evaluator.points = [Point(**{**p, "drift_layers": tuple(p["drift_layers"])}) for p in self.state["points"]]
        run.lost.update(self.state["lost"])
        self.streams, self.seconds = dict(self.state["streams"]), self.state["seconds"]
        run.clock.continue_at(self.seconds)


Go = Callable[[Segment], tuple[Run, Evaluator]]


def run_segments(
    plan: Plan, engine: str, settings: dict[str, Any], go: Go, save: Path | None, every: int | None, state: Any
) -> Result:
    """Run a plan to its end, saving on the way.

    Args:
        go: lets the engine run one segment.
        save: the file, or None; every: samples between two saves, None: only at the end.
        state: of a saved run that goes on, or None.

    Raises: KeyboardInterrupt after Ctrl-C: with ``save``, once the batches in flight are done and all is saved.
    """
    while True:
        done = 0 if state is None else int(state["samples"])
        segment = Segment(state, (done // every + 1) * every if every else None)
        with orderly_end(segment, active=save is not None):
            run, evaluator = go(segment)
        segment.points = [asdict(point) for point in evaluator.points]
        sound = not any(not_finite(replica.layers) for replica in run.replicas if replica.here)
        if save is not None and evaluator.complete and sound:  # first: scoring takes time, in which a run can be lost
            write(save, state_of(plan, engine, run, evaluator, segment))
        evaluator.settle()
        segment.points = [asdict(point) for point in evaluator.points]
        over = run.budget.spent(segment.seconds) or segment.until is None or run.samples < segment.until
        if over and not segment.stopped:
            result = evaluator.result(plan.method, settings)
            result.state = partial(state_of, plan, engine, run, evaluator, segment)
            if is_gpu(plan.devices[0]):  # whoever keeps the result is not to keep all that the run had there
                result.state = partial(dict, result.state())
            for program in run.trace.programs:
                program.body = nothing
            if save is not None and evaluator.complete:
                write(save, result.state())
            return result
        assert save is not None
        state = state_of(plan, engine, run, evaluator, segment)
        if evaluator.complete:
            write(save, state)
        if segment.stopped:
            raise KeyboardInterrupt(f"saved after {run.samples:,} samples in {save}")


def nothing() -> None:
    """What is left of a program when its run is over: its body held views, and they the weights."""


def state_of(plan: Plan, engine: str, run: Run, evaluator: Evaluator, segment: Segment) -> dict[str, Any]:
    """All that the next segment needs, as plain values and tensors."""
    return {
        "what": {**describe_plan(plan), "engine": engine},
        "samples": run.samples,
        "seconds": segment.seconds,
        "memory": numbers_of(run),
        "workers": [random_state(run.random(worker)) for worker in range(run.workers)],
        "streams": segment.streams,
        "trace": run.trace.save(),
        "points": segment.points,
        "lost": dict(run.lost),
        "ranks": segment.ranks,
    }  # fmt: skip


@contextmanager
def orderly_end(segment: Segment, active: bool) -> Iterator[None]:
    """The first Ctrl-C only marks the segment, whose engine then closes the budget; the second one is as ever."""
    if not active or threading.current_thread() is not threading.main_thread():
        yield
        return

    def first(number: int, frame: object) -> None:
        segment.stopped = True
        signal.signal(signal.SIGINT, before)

    before = signal.signal(signal.SIGINT, first)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)
