"""The check for exercise 09.4, in which the student implements LayUp.

The check inspects the recorded updates and sends first, and then the time to the target accuracy.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import cache
from statistics import fmean
from typing import Any, NamedTuple

from ...host.process_state import seeded
from ...methods import Method, SyncSGD
from ...runtime.method import create_programs, create_replicas
from ...runtime.run import Diverged, Run
from ...runtime.scheduling.threads import Program
from ...trainer.results.result import Result
from ...weights.replica import Layer
from ..exercise import locate_line
from ..resources import small_task
from .checking import Problem, expects, format_near, require_function, simulate

WORKERS = 4
SLOW = 4.0  # The slowdown factor of the last worker.
SECONDS = 250.0  # Virtual seconds.
TARGET = 0.65
SEEDS = 3
SYNC_SECONDS = 400.0  # Virtual seconds. Synchronous SGD reaches the target after 270 to 340.
MIN_SPEEDUP = 1.8  # Over synchronous SGD. LayUp achieves about 3, depending on the peers that it draws.


# -- Updates and sends -------------------------------------------------------------------------------------------------
class LayerCall(NamedTuple):
    """One recorded call of `Run.write` (an update) or `Run.put` (a send).

    Attributes:
        program: The index of the calling thread.
        batch: The index of the batch that the thread was working on.
        seconds: The virtual time of the call.
        layer: The layer index.
        worker: The worker whose layer was updated or sent.
        peer: The receiving worker, or None for an update.
    """

    program: int
    batch: int
    seconds: float
    layer: int
    worker: int
    peer: int | None = None


class RecordingRun:
    """A proxy for a `Run` that records every optimizer update and gossip send."""

    def __init__(self, run: Run, calls: list[LayerCall]) -> None:
        self._run = run
        self._calls = calls

    def __getattr__(self, name: str) -> Any:
        return getattr(self._run, name)

    def _record(self, layer: Layer, worker: int, peer: int | None = None) -> None:
        if not isinstance(layer, Layer):
            hint = "Pass the layer object that on_layer receives."
            raise Problem(f"{layer!r} is not a layer, in {locate_line()}", hint)
        program = self._run.clock.program
        call = LayerCall(
            program=program.index,
            batch=program.step,
            seconds=self._run.clock.now(),
            layer=layer.index,
            worker=worker,
            peer=peer,
        )
        self._calls.append(call)

    def write(self, view: Any, layer: Layer, grads: Any, *args: Any, **kwargs: Any) -> None:
        self._record(layer, view.replica.worker)
        self._run.write(view, layer, grads, *args, **kwargs)

    def put(self, worker: int, peer: int, layer: Layer) -> None:
        if peer not in range(self._run.workers):
            hint = "The second argument of run.put is the index of the receiving worker."
            raise Problem(f"{peer!r} is not a worker index, in {locate_line()}", hint)
        self._record(layer, worker, peer)
        self._run.put(worker, peer, layer)


@dataclass(frozen=True)
class RecordingMethod(Method):
    """A training method in which every worker runs a student's loop, whose updates and sends go into ``calls``."""

    work: Callable[..., None]
    workers: int = WORKERS
    calls: list[LayerCall] = field(default_factory=list)

    def programs(self, run: Run) -> list[Program]:
        recording = RecordingRun(run, self.calls)
        replicas = create_replicas(run, self.workers)
        return create_programs(lambda i: self.work(recording, i, replicas), self.workers)

    def __str__(self) -> str:
        return "your LayUp"


def _check_calls(calls: Sequence[LayerCall], layers: int = 3) -> None:
    """Raise `Problem` if the recorded updates and sends deviate from LayUp."""
    batches = defaultdict[int, list[LayerCall]](list)
    for call in calls:
        batches[call.batch].append(call)

    updated = {call.layer for call in calls if call.peer is None}
    sends = [call for call in calls if call.peer is not None]
    if len(updated) < layers:
        description = f"it updates only {_format_layers(updated)}" if updated else "it updates no layer"
        raise Problem(description, "on_layer is called for each layer. Apply the SGD step there, with run.write.")

    if not sends:
        raise Problem("every layer is updated, but none is sent", "The replicas train in isolation. Send with run.put.")
    if any(call.worker != call.program for call in calls):
        hint = "Which replica does worker i pass to run.view, and which sender to run.put?"
        raise Problem("a worker updates or sends another worker's layer", hint)
    if self_sends := sum(call.peer == call.worker for call in sends):
        hint = "Draw the peer from the other workers, as run.draw_peer does."
        raise Problem(f"{self_sends / len(sends):.0%} of the messages go from a worker to itself", hint)

    sent = {call.layer for call in sends}
    if len(sent) < layers:
        hint = "The other layers drift apart. Send each layer that on_layer receives."
        raise Problem(f"it sends only {_format_layers(sent)}", hint)
    _check_timing(batches.values())
    _check_peers(sends)

    # The workers number their batches together. The end of the run can interrupt each worker's last one.
    expected = [f"{action} layer {layer}" for layer in reversed(range(layers)) for action in ("updates", "sends")]
    for batch in range(min({call.program: call.batch for call in calls}.values())):
        actual = [f"{'updates' if call.peer is None else 'sends'} layer {call.layer}" for call in batches[batch]]
        if actual != expected:
            hint = "In every batch, each layer is updated once and then sent once, before the next layer's turn."
            raise Problem(f"in batch {batch}, it {', '.join(actual) or 'neither updates nor sends a layer'}", hint)


def _format_layers(layers: set[int]) -> str:
    return " and ".join(f"layer {layer}" for layer in sorted(layers))


def _check_timing(batches: Iterable[list[LayerCall]]) -> None:
    """Raise `Problem` if a layer is sent before its update or after the backward pass."""
    for batch_calls in batches:
        steps = {call.layer: position for position, call in enumerate(batch_calls) if call.peer is None}
        for position, call in enumerate(batch_calls):
            if call.peer is not None and position < steps.get(call.layer, len(batch_calls)):
                hint = "The peer should receive this batch's update. Take the SGD step first."
                raise Problem(f"layer {call.layer} is sent before it is updated", hint)
        end = max((call.seconds for call in batch_calls if call.peer is None), default=math.inf)
        if any(call.peer is not None and call.layer > 0 and call.seconds >= end for call in batch_calls):
            hint = "That is a whole-model exchange. Send each layer as soon as it is updated."
            raise Problem("layers are sent after the backward pass", hint)


def _check_peers(sends: Sequence[LayerCall]) -> None:
    """Raise `Problem` unless peers are drawn at random from all workers."""
    if len({(call.program, call.batch) for call in sends}) < 40:  # A short run can miss a peer by chance.
        return
    peers_by_worker = {worker: {call.peer for call in sends if call.worker == worker} for worker in range(WORKERS)}
    if all(len(peers) <= 1 for peers in peers_by_worker.values()):
        raise Problem("each worker uses the same peer for the whole run", "Draw a new peer for each batch.")
    if missing := set(range(WORKERS)).difference(*peers_by_worker.values()):
        hint = "Can every other worker be drawn?" + (" `if peer:` treats 0 as false." if missing == {0} else "")
        raise Problem(f"worker {min(missing)} never receives a layer", hint)


# -- Time to the target accuracy ---------------------------------------------------------------------------------------
def _train(method: Method, seconds: float, seed: int) -> Result:
    """Train on non-IID shards with a straggler, until the target accuracy is reached or the virtual seconds are up."""
    with seeded(seed):  # A student's code may draw peers from a global RNG.
        return simulate(
            small_task().skewed(0.75),
            method,
            lr=0.2,
            seconds=seconds,
            batch_size=32,
            seed=seed,
            target=TARGET,
            slow={3: SLOW},
            evaluate_every=640,
        )


@cache
def _measure_sync_seconds() -> float:
    """Return the mean virtual seconds that synchronous SGD needs to reach the target accuracy."""
    return fmean(_train(SyncSGD(WORKERS), SYNC_SECONDS, seed).to_target(TARGET) for seed in range(SEEDS))


@expects(
    "in every batch, each layer is updated once and sent to a random peer during the backward pass; with one worker "
    f"{SLOW:g} times slower, {TARGET:.0%} accuracy is reached {MIN_SPEEDUP:g} times as fast as by synchronous SGD"
)
def check_layup(answer: Any) -> str:
    """Check exercise 09.4, in which the student implements LayUp's worker loop.

    The answer is the worker function. It passes if its layer updates and sends follow LayUp and, with one straggler, it
    reaches 65% test accuracy at least `MIN_SPEEDUP` times as fast as synchronous SGD.
    """
    require_function(answer, "Submit the function itself: my_layup, without ().")

    times = []
    for seed in range(SEEDS):
        method = RecordingMethod(answer)
        try:
            result = _train(method, SECONDS, seed)
        except Diverged as error:
            _check_calls(method.calls)
            raise Problem(str(error), "The check expects plain, unscaled SGD steps.") from None
        _check_calls(method.calls)
        times.append(result.to_target(TARGET))

    student_seconds = fmean(times)
    sync_seconds = _measure_sync_seconds()
    speedup = sync_seconds / student_seconds
    yours = f"{TARGET:.0%} after {student_seconds:.0f} virtual s; synchronous SGD needs {sync_seconds:.0f} s, "
    yours += f"{format_near(speedup, MIN_SPEEDUP, 1)} times as long"
    if speedup >= MIN_SPEEDUP:
        return yours

    if math.isinf(student_seconds):
        yours = f"{TARGET:.0%} missed on some seed within {SECONDS:.0f} virtual s"
    yours += f"; {result.samples_per_second:.0f} samples/s"
    if result.samples_per_second < 25:
        raise Problem(yours, "The cluster can train over 30 samples/s. Does a worker wait, as in an all-reduce?")
    raise Problem(yours, "The order of the calls and the throughput are right, but the model learns too slowly.")
