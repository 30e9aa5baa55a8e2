"""The checkpoint loop. A segment is the part of a run between two checkpoints.

At each checkpoint, all threads finish their batches and exit, and the next segment starts from the saved state.
Resuming from a file takes the same path, so on the virtual clock a resumed run equals the uninterrupted one.
"""

from __future__ import annotations

import gc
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
from ..checkpoint.buffers import load_buffers, save_buffers
from ..checkpoint.config import serialize_plan
from ..checkpoint.file import random_state, set_random_state, write
from ..gpu.streams import is_gpu
from ..results.evaluate import Evaluator, find_non_finite_layers
from ..results.result import Point, Result
from ..results.trace import Trace

COLLECT_ABOVE_BYTES = 2**25  # A full garbage collection takes too long to be worthwhile for smaller runs.


@dataclass
class Segment:
    """An engine's inputs and outputs for the part of a run between two checkpoints.

    Attributes:
        state: The checkpoint to start from, or None in a new run.
        until: Total sample count at which the segment ends, or None to use up the budget.
        rng_states: Engine-specific RNG states by name. The engine reads them at the start and replaces them at the end.
        seconds: The clock time, which the engine advances to the end of the segment.
        stopped: Whether the user has pressed Ctrl-C to request a graceful stop.
        points: The evaluation history up to the end of the segment.
        ranks: The state that each rank resumes from, in multi-node runs.
        trace: The previous segment's trace, whose events a checkpoint does not store.
        watched: The previous segment's `Evaluator.watched`.
        unscored: The previous segment's `Evaluator.unscored`.
    """

    state: dict[str, Any] | None
    until: int | None
    rng_states: dict[str, Any] = field(default_factory=dict)
    seconds: float = 0.0
    stopped: bool = False
    points: list[dict[str, Any]] = field(default_factory=list)
    ranks: dict[str, Any] = field(default_factory=dict)
    trace: Trace | None = None
    watched: tuple[float, int] | None = None
    unscored: str = ""

    def begin(self, run: Run, evaluator: Evaluator) -> None:
        """Load the checkpoint into a newly assembled run. Without one, evaluate the initial weights."""
        state = self.state
        if state is None:
            evaluator.take_snapshot()
            return

        load_buffers(run, state["memory"])
        run.budget.reopen()
        run.trace.load(state["trace"])
        for worker, rng_state in enumerate(state["workers"]):
            set_random_state(run.random(worker), rng_state)
        evaluator.points = [_load_point(fields) for fields in state["points"]]
        evaluator.watched = self.watched or evaluator.loss_totals()
        evaluator.unscored = self.unscored
        if self.trace is not None:
            run.trace.continue_from(self.trace)
        run.failures.update(state["lost"])

        self.rng_states = dict(state["streams"])
        self.seconds = state["seconds"]
        run.clock.continue_at(self.seconds)


def _load_point(fields: dict[str, Any]) -> Point:
    fields = {**fields, "drift_layers": tuple(fields["drift_layers"])}
    return Point(**fields)


def run_segments(
    plan: Plan,
    engine: str,
    settings: dict[str, Any],
    run_segment: Callable[[Segment], tuple[Run, Evaluator]],
    save: Path | None,
    save_every: int | None,
    state: Any,
) -> Result:
    """Run a training `Plan` to completion, saving checkpoints along the way.

    Args:
        plan: The validated training configuration.
        engine: The engine's ``repr``, to store in checkpoints.
        settings: The settings to record in the result.
        run_segment: The engine's function that trains up to the next checkpoint.
        save: The checkpoint file, or None to save nothing.
        save_every: Samples between checkpoints, or None to save only at the end.
        state: The checkpoint to resume from, or None for a new run.

    Raises:
        KeyboardInterrupt: After Ctrl-C. With ``save``, the batches in flight finish and a checkpoint is saved first.
    """
    segment = Segment(state, until=None)
    while True:
        samples = 0 if segment.state is None else int(segment.state["samples"])
        segment.until = (samples // save_every + 1) * save_every if save_every else None
        with stop_gracefully_on_sigint(segment, active=save is not None):
            run, evaluator = run_segment(segment)
        segment.state = state = None
        segment.points = [asdict(point) for point in evaluator.points]
        for program in run.trace.programs:
            program.body = _noop  # the original closure keeps views and their weights alive

        if save is not None:
            state = collect_state(plan, engine, run, evaluator, segment)
            has_diverged = any(find_non_finite_layers(replica.layers) for replica in run.replicas if replica.is_local)
            if evaluator.complete and not has_diverged:
                write(save, state)
            if segment.stopped and not has_diverged:
                raise KeyboardInterrupt(f"Checkpoint saved after {run.samples:,} samples in {save}")
        is_last = run.budget.is_run_finished(segment.seconds) or segment.until is None or run.samples < segment.until
        if is_last or segment.stopped:
            break

        segment = Segment(state, None, trace=run.trace, watched=evaluator.watched, unscored=evaluator.unscored)
        size = sum(run.memory.sizes().values())
        del run, evaluator
        if size > COLLECT_ABOVE_BYTES:
            gc.collect()  # runs contain reference cycles

    del state
    result = evaluator.result(plan.method, settings)
    get_state = partial(collect_state, plan, engine, run, evaluator, segment)
    # On GPUs, copy the state now, so that keeping the result does not keep the run's GPU memory allocated.
    result.state = partial(dict, get_state()) if is_gpu(plan.devices[0]) else get_state
    return result


def _noop() -> None:
    pass


def collect_state(plan: Plan, engine: str, run: Run, evaluator: Evaluator, segment: Segment) -> dict[str, Any]:
    """Return the checkpoint of a paused or finished run, as plain Python values and tensors."""
    return {
        "what": {**serialize_plan(plan), "engine": engine},
        "samples": run.samples,
        "seconds": segment.seconds,
        "memory": save_buffers(run),
        "workers": [random_state(run.random(worker)) for worker in range(run.workers)],
        "streams": segment.rng_states,
        "trace": run.trace.save(),
        "points": segment.points,
        "lost": dict(run.failures),
        "ranks": segment.ranks,
    }


@contextmanager
def stop_gracefully_on_sigint(segment: Segment, active: bool) -> Iterator[None]:
    """Make the first Ctrl-C set ``segment.stopped`` instead of raising. A second Ctrl-C interrupts as usual.

    Has no effect outside the main thread or if ``active`` is False.
    """
    if not active or threading.current_thread() is not threading.main_thread():
        yield
        return

    def on_sigint(signum: int, frame: object) -> None:
        segment.stopped = True
        signal.signal(signal.SIGINT, previous_handler)

    previous_handler = signal.signal(signal.SIGINT, on_sigint)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, previous_handler)
