"""The checkpoint loop. A segment is the part of a run between two checkpoints.

At each checkpoint, all threads finish their batches and exit, and the next segment starts from the saved state.
Resuming from a file takes the same path, so on the virtual clock a resumed run equals the uninterrupted one.
"""

import gc
import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn

from ...display.progress import ProgressLog, progress_bar
from ...errors import DIVERGENCE_ADVICE, DataError, Diverged, SetupError, WorkerLost, warn
from ...host.signals import DeferredSignals
from ...loading.prefetcher import Prefetcher
from ...runtime.comm.transport import warn_about_skipped_sends
from ...runtime.gpu.streams import is_gpu
from ...runtime.run import Run
from ...runtime.scheduling.threads import ProgramError
from ...runtime.scheduling.trace import Trace
from ...weights.replica import get_frozen_parameters
from ..checkpoint.buffers import load_buffers, save_local_state
from ..checkpoint.file import set_random_state
from ..checkpoint.frozen import LazyState, defer_frozen_weights, find_omitted
from ..checkpoint.group import ALONE, Group
from ..checkpoint.weights import describe_model
from ..checks.divergence import Health, check_health, count_non_finite_state, describe_diverged_weights
from ..config.plan import Plan
from ..config.serialization import serialize_plan
from ..results.evaluate import Evaluator
from ..results.result import Result, format_metrics, load_point
from .saving import Saver, refuse_to_save
from .watch import Watch

COLLECT_ABOVE_BYTES = 2**25  # A full garbage collection takes too long to be worthwhile for smaller runs.


@dataclass
class Segment:
    """An engine's inputs and outputs for the part of a run between two checkpoints. It serves each part in turn.

    Attributes:
        plan: The validated training configuration.
        engine: The engine's ``repr``, to store in checkpoints.
        state: The checkpoint to start from, or None in a new run.
        progress: Whether to show a progress bar.
        watch: Callback that is invoked periodically during training.
        until: Total sample count at which the segment ends, or None to use up the budget.
        rng_states: Engine-specific RNG states by name. The engine reads them at the start and replaces them at the end.
        seconds: The clock time, which the engine advances to the end of the segment.
        stopped: Whether a signal or a failed callback has requested a graceful stop.
        points: The evaluation history up to the end of the segment.
        ranks: The state that each rank resumes from, in multi-node runs.
        trace: The previous segment's trace, whose events a checkpoint does not store.
        watched: The previous segment's `Evaluator.watched`.
        unscored: The previous segment's `Evaluator.unscored`.
        is_saved: Whether a checkpoint is written after the segment.
        error: The exception of a callback, which is raised once that checkpoint is written.
        non_finite: The `count_non_finite_state` of the newly assembled run.
        attempts: The `Saver.attempts`.
        resumed_at: The sample count of the file that the run has resumed from, or 0.
        log: The previous segment's progress log, whose clock continues.
        update_workers: The engine's function that sends the training set to its worker processes again.
    """

    plan: Plan
    engine: str
    state: dict[str, Any] | None
    progress: bool = False
    watch: Callable[[Watch], None] | None = None
    until: int | None = None
    rng_states: dict[str, Any] = field(default_factory=dict)
    seconds: float = 0.0
    stopped: bool = False
    points: list[dict[str, Any]] = field(default_factory=list)
    ranks: dict[str, Any] = field(default_factory=dict)
    trace: Trace | None = None
    watched: tuple[float, int] | None = None
    unscored: str = ""
    is_saved: bool = False
    error: Exception | None = None
    non_finite: Counter[Any] = field(default_factory=Counter)
    attempts: list[str] = field(default_factory=list)
    resumed_at: int = 0
    log: ProgressLog | None = None
    update_workers: Callable[[], None] = lambda: None

    @property
    def is_resumed(self) -> bool:
        """Whether the segment starts from a file, rather than from the previous segment or the initial weights."""
        return self.state is not None and self.trace is None

    def stop(self) -> None:
        """Request a graceful stop."""
        self.stopped = True

    def guard(self, callback: Callable[..., Any] | None) -> Any:
        """Wrap a user's callback so that an exception in it stops the run gracefully, if the run is saved."""
        if callback is None or not self.is_saved:
            return callback

        def guarded(*arguments: Any) -> Any:
            if self.error is None:
                try:
                    return callback(*arguments)
                except Exception as error:
                    self.error = error
                    self.stop()
            return None

        return guarded

    @contextmanager
    def monitor(self, evaluator: Evaluator) -> Iterator[Callable[[], None]]:
        """Yield a function that updates the progress bar, calls ``watch`` and passes on a request to stop.

        The engine trains within this context, and calls the function several times per second. A `Diverged` or
        `SetupError` from a training thread leaves the context without its `ProgramError` wrapper.
        """
        run = evaluator.run
        bar = self.log or progress_bar(self.plan.samples, "samples", self.plan.method.name, self.progress, run.samples)
        if isinstance(bar, ProgressLog):
            self.log = bar
        handle = Watch(evaluator)
        watch = self.guard(self.watch)

        def report_progress() -> None:
            if self.progress:
                bar.set_postfix_str(_describe_progress(evaluator), refresh=False)
            bar.update(run.samples - bar.n)
            if watch is not None:
                watch(handle)
            if self.stopped:
                run.budget.close()

        try:
            yield report_progress
        except ProgramError as error:
            if isinstance(error.__cause__, (Diverged, SetupError)):
                raise error.__cause__ from None
            raise
        finally:
            bar.close()

    def attach(self, evaluator: Evaluator) -> None:
        """Prepare a newly assembled run for being saved. `begin` calls this."""
        self.non_finite = count_non_finite_state(evaluator.run)
        evaluator.on_evaluation = self.guard(self.plan.on_evaluation)
        evaluator.reload_data = self.guard(partial(self._reload_data, evaluator.run))
        evaluator.is_interrupted = lambda: self.stopped

    def _reload_data(self, run: Run) -> None:
        """Let the next batches reflect what ``on_evaluation`` has done to the datasets, while the clock is paused."""
        for rows in (run.task.train, run.task.test):
            rows._refresh()
        if isinstance(prefetcher := run.task.train._prefetcher, Prefetcher) and not run.budget.closed:
            try:
                prefetcher.restart_if_expired()
            except DataError:
                if not self.stopped:  # A signal to the process group kills the processes that have no handler yet.
                    raise
        self.update_workers()

    def begin(self, evaluator: Evaluator) -> None:
        """Load the checkpoint into a newly assembled run. Without one, evaluate the initial weights."""
        self.attach(evaluator)
        run = evaluator.run
        state = self.state
        if state is None:
            evaluator.evaluate_now()
            return

        load_buffers(run, state["memory"])
        run.model_states.load(state.get("model_states", {}))
        run.budget.reopen()
        if state.get("stopped_early"):
            evaluator.stop_early()
        run.trace.load(state["trace"])
        for thread, seconds in enumerate(state.get("loading_seconds", ())):
            run.loading_seconds[thread] = seconds
        for worker, rng_state in enumerate(state["workers"]):
            set_random_state(run.random(worker), rng_state)
        evaluator.points += [load_point(saved, run.task.score_name) for saved in state["points"]]
        evaluator.watched = self.watched or evaluator.loss_totals()
        evaluator.unscored = self.unscored
        if self.trace is not None:
            run.trace.continue_from(self.trace)
        run.failures.update(state["lost"])

        self.rng_states = dict(state["streams"])
        self.seconds = state["seconds"]
        run.clock.continue_at(self.seconds)
        if evaluator.drift_meter is not None:  # Earlier releases stored no samples, so the average then starts here.
            evaluator.drift_meter.state = list(state.get("drift") or [0.0, self.seconds, 0.0, 0.0])

    def collect_state(self, evaluator: Evaluator, health: Health, model: nn.Module | None = None) -> dict[str, Any]:
        """Return the checkpoint at the end of the segment, as plain Python values and tensors, for `LazyState`.

        ``model`` is the averaged model, if it has been built already.
        """
        run = evaluator.run
        local_state = save_local_state(run, self.rng_states)
        memory = local_state["memory"]
        # Another rank may omit a frozen parameter that has changed on this one.
        omitted = [is_omitted or bool(self.ranks) for is_omitted in find_omitted(run, memory)]
        get_model = evaluator.build_averaged_model if model is None else lambda: model
        entry = describe_model(run, get_model, memory, omitted) if evaluator.complete else "only the leader has it"
        return {
            "what": {**serialize_plan(self.plan), "engine": self.engine},
            "samples": run.samples,
            "seconds": self.seconds,
            **local_state,
            "frozen": omitted,
            "model": entry,
            "points": self.points,
            "lost": dict(run.failures),
            "ranks": self.ranks,
            "stopped_early": evaluator.has_stopped_early,
            "attempts": self.attempts,
            "resumed_at": self.resumed_at,
            "drift": evaluator.drift_meter and evaluator.drift_meter.state,
            "doubt": health.doubt,
        }


def run_segments(
    segment: Segment,
    run_segment: Callable[[Segment], Evaluator],
    settings: dict[str, Any],
    save: Path | None,
    save_every: int | None,
    group: Group = ALONE,
) -> Result:
    """Run a training `Plan` to completion, saving checkpoints along the way.

    Args:
        segment: The first segment.
        run_segment: The engine's function that trains up to the next checkpoint, and returns the run's evaluator.
        settings: The settings to record in the result.
        save: The checkpoint file, or None to save nothing.
        save_every: Samples between checkpoints, or None to save only at the end.
        group: The ranks of a multi-node run, which must reach the same decisions.

    Raises:
        DataError: Before training, if ``save`` cannot be written. A later failure only sets `Result.unsaved`.
        KeyboardInterrupt: After Ctrl-C. With ``save``, the batches in flight finish and a checkpoint is saved first.
        SystemExit: After SIGTERM with ``save``, likewise.
    """
    plan = segment.plan
    position = segment.resumed_at = 0 if segment.state is None else int(segment.state["samples"])
    unsaved = ""
    sends: Counter[str] = Counter()
    may_lose_state = getattr(plan.method, "_may_lose_state", False)

    with DeferredSignals(segment.stop, active=save is not None) as signals:
        saver = Saver(save, segment.state, group)
        segment.is_saved = saver.is_active
        segment.attempts = saver.attempts
        while True:
            segment.until = (position // save_every + 1) * save_every if save_every else None
            if may_lose_state and segment.state is not None:
                may_lose_state = False
                warn(
                    f"{plan.method} continues from a checkpoint, so the local variables of its threads are reset. If "
                    "they hold state, such as a counter, keep it in tensors that you create before the threads start."
                )
            evaluator = run_segment(segment)
            run = evaluator.run
            sends.update(attempted=sum(run.transport.attempted), sent=sum(run.transport.sent))
            evaluator.on_evaluation = plan.on_evaluation
            segment.state = None
            segment.points = [asdict(point) for point in evaluator.points]
            for program in run.trace.programs:
                program.body = _noop  # the original closure keeps views and their weights alive
                program.warm_up = None
            if saver.is_active and (diverged := group.share(describe_diverged_weights(run))):
                raise Diverged(
                    f"Training diverged: {diverged} at the end of the first {run.samples:,} samples, so they were "
                    f"not saved. {DIVERGENCE_ADVICE}"
                ) from segment.error
            health = check_health(plan, evaluator, segment.non_finite, group)
            get_state: Callable[..., dict[str, Any]] = partial(segment.collect_state, evaluator, health)
            if not saver.is_active:
                break

            has_warned = bool(unsaved)
            lazy_state = LazyState(get_state, partial(get_frozen_parameters, plan.model), plan.frozen_digests)
            segment.state, unsaved = saver.save(lazy_state, evaluator, health, has_failed=segment.error is not None)
            del lazy_state, segment.state["model"]  # The next segment does not need the memory of either.
            signals.message = unsaved or f"Checkpoint saved after {run.samples:,} samples in {saver.path}"

            position, is_last = _decide_next(run, segment, signals, group)
            if segment.error is not None:
                warn(f"An exception in a callback stopped training. {signals.message}")
                raise segment.error
            if unsaved and (is_last or not has_warned):
                warn(unsaved if is_last else f"{unsaved} Training continues.")
            if is_last:
                break

            segment.trace = run.trace
            segment.watched = evaluator.watched
            segment.unscored = evaluator.unscored
            size = sum(run.memory.sizes().values())
            del run, evaluator, get_state
            if size > COLLECT_ABOVE_BYTES:
                gc.collect()  # runs contain reference cycles

    segment.state = segment.watch = None  # The result keeps the segment, to collect a checkpoint from it.
    result = evaluator.result(settings)
    result.unsaved = unsaved
    if health.defect:
        get_state = partial(refuse_to_save, health.defect)
    elif is_gpu(plan.devices[0]):  # Copy the state now, so that keeping the result does not keep GPU memory allocated.
        get_state = partial(dict, get_state(result.model))
    result.state = LazyState(get_state, defer_frozen_weights(plan, result.model))
    warn_about_skipped_sends(**sends)
    if any(health) and not saver.has_reported_health:
        finding = health.doubt or f"Training may have diverged: {health.defect}"
        warn(f"{finding}. {DIVERGENCE_ADVICE}")
    return result


def _describe_progress(evaluator: Evaluator) -> str:
    """Return the training loss since the last evaluation and that evaluation's score, as far as they exist."""
    if not evaluator.points:
        return ""
    last = evaluator.points[-1]
    score = f"test {format_metrics({evaluator.run.task.score_name: last.score})}"
    losses = (evaluator.get_recent_loss(*evaluator.loss_totals()), last.loss)
    return next((f"training loss {loss:.4g}, {score}" for loss in losses if not math.isnan(loss)), score)


def _decide_next(run: Run, segment: Segment, signals: DeferredSignals, group: Group) -> tuple[int, bool]:
    """Return the sample count that the run has reached and whether it ends. Adopt other ranks' signals and errors."""
    # A lost worker has taken batches that it never completed.
    position = int(max(run.samples, run.budget.taken * run.budget.batch_size))
    is_finished = bool(run.budget.is_run_finished(segment.seconds))
    error = "" if segment.error is None else repr(segment.error)
    positions, finished, received, errors = zip(*group.all_gather([position, is_finished, signals.received, error]))

    if any(received):
        signals.received = max(signals.received, *received)
    if any(errors) and segment.error is None:
        segment.error = WorkerLost(f"A callback on another rank raised {next(filter(None, errors))}.")
    position = max(positions)
    return position, any(finished) or any(received) or segment.until is None or position < segment.until


def _noop() -> None:
    pass
