"""The check for exercise 09.4, in which the student implements LayUp.

The check inspects the recorded updates and sends first, and then the time to the target accuracy.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cache
from statistics import fmean
from typing import Any, NamedTuple

from ...methods import SyncSGD
from ...replica import Layer
from ...run import Diverged, Run
from ...threads import Program
from ..exercise import Verdict
from .student_method import SECONDS, SLOW, WORKERS, StudentMethod, train_with_straggler

TARGET = 0.65
SEEDS = 3
SYNC_SECONDS = 400.0  # Virtual seconds. Synchronous SGD reaches the target after 270 to 340.
MIN_SPEEDUP = 1.8  # Over synchronous SGD. LayUp achieves 3, or 2 if it exchanges half as often.


# -- Updates and sends -------------------------------------------------------------------------------------------------
class LayerCall(NamedTuple):
    """One recorded call of `Run.write` (an update) or `Run.put` (a send).

    Attributes:
        program: The index of the calling thread.
        batch: The batch that the thread was working on.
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


class InvalidCall(TypeError):
    """An invalid argument in a student's call of `Run.write` or `Run.put`. Its ``args`` are (description, hint)."""


class RecordingRun:
    """A proxy for a `Run` that records every optimizer update and gossip send."""

    def __init__(self, run: Run, calls: list[LayerCall]) -> None:
        self._run = run
        self._calls = calls

    def __getattr__(self, name: str) -> Any:
        return getattr(self._run, name)

    def _record(self, layer: Layer, worker: int, peer: int | None = None) -> None:
        if not isinstance(layer, Layer):
            raise InvalidCall(f"{layer!r} is no layer", "on_layer is given the layer itself: hand it on as it is.")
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
            hint = "The second thing that run.put is given says who gets the layer: the number of a worker."
            raise InvalidCall(f"{peer!r} is no worker", hint)
        self._record(layer, worker, peer)
        self._run.put(worker, peer, layer)


@dataclass(frozen=True)
class RecordingMethod(StudentMethod):
    """A `StudentMethod` that records its optimizer updates and gossip sends in ``calls``."""

    calls: list[LayerCall] = field(default_factory=list)

    def programs(self, run: Run) -> list[Program]:
        recording: Any = RecordingRun(run, self.calls)
        return super().programs(recording)


def diagnose_calls(calls: Sequence[LayerCall], layers: int = 3) -> tuple[str, str] | None:
    """Return (description, hint) if the recorded updates and sends deviate from LayUp, or None."""
    batches = defaultdict[tuple[int, int], list[LayerCall]](list)
    for call in calls:
        batches[call.program, call.batch].append(call)

    updated = {call.layer for call in calls if call.peer is None}
    sends = [call for call in calls if call.peer is not None]
    if len(updated) < layers:
        phrase = f"only {_format_layers(updated)} ever is" if updated else "none is"
        return f"of {layers} layers {phrase} written", "on_layer is called for each layer. Who takes the step?"

    for batch_calls in batches.values():
        steps = [call.layer for call in batch_calls if call.peer is None]
        if len(steps) > len(set(steps)):
            hint = "One gradient, one step: on_layer is called once for each layer."
            return "a layer is written more than once in a batch", hint

    if not sends:
        return "each layer is written, and none is put", "Each replica learns alone. Who tells the others?"
    if any(call.worker != call.program for call in sends):
        return "a worker sends another one's layer", "run.put(worker, peer, layer): the first number says whose it is."
    if self_sends := sum(call.peer == call.worker for call in sends):
        hint = "Whom can a worker meet? Make a list of them, and draw from that."
        return f"{self_sends / len(sends):.0%} of the puts go from a worker to itself", hint

    sent = {call.layer for call in sends}
    if len(sent) < layers:
        hint = "The replicas agree on this part of the network only. Which layer is on_layer given?"
        return f"of {layers} layers only {_format_layers(sent)} ever is put", hint
    return _diagnose_timing(batches.values(), layers) or _diagnose_peers(sends)


def _format_layers(layers: set[int]) -> str:
    return " and ".join(f"layer {layer}" for layer in sorted(layers))


def _diagnose_timing(batches: Iterable[list[LayerCall]], layers: int) -> tuple[str, str] | None:
    """Return (description, hint) if a layer is sent before its update or after the backward pass, or None."""
    for batch_calls in batches:
        steps = {call.layer: position for position, call in enumerate(batch_calls) if call.peer is None}
        for position, call in enumerate(batch_calls):
            if call.peer is not None and position < steps.get(call.layer, len(batch_calls)):
                hint = "What does the peer get: the layer with this batch's step, or without it?"
                return f"layer {call.layer} is put before it is written", hint
        end = max((call.seconds for call in batch_calls if call.peer is None), default=math.inf)
        if any(call.peer is not None and call.layer == layers - 1 and call.seconds >= end for call in batch_calls):
            hint = "When was the last layer's gradient there, and what has the layer waited for since then?"
            return "all layers are put when the backward pass is over", hint
    return None


def _diagnose_peers(sends: Sequence[LayerCall]) -> tuple[str, str] | None:
    """Return (description, hint) if peers are not drawn at random from all workers, or None."""
    if len({(call.program, call.batch) for call in sends}) < 40:  # A short run can miss a peer by chance.
        return None
    peers_by_worker = {worker: {call.peer for call in sends if call.worker == worker} for worker in range(WORKERS)}
    if all(len(peers) <= 1 for peers in peers_by_worker.values()):
        return "each worker meets one peer only, in the whole run", "When is the peer drawn, and how often?"
    if missing := set(range(WORKERS)).difference(*peers_by_worker.values()):
        hint = "Which peers does your code take for “no peer”?" if missing == {0} else "Can each peer be drawn?"
        return f"nobody ever puts to worker {min(missing)}", hint
    return None


# -- Time to the target accuracy ---------------------------------------------------------------------------------------
@cache
def sync_times() -> list[float]:
    """Return the virtual seconds that synchronous SGD needs to reach the target accuracy, for each seed."""
    return [
        train_with_straggler(SyncSGD(WORKERS), SYNC_SECONDS, seed, target=TARGET).to_target(TARGET)
        for seed in range(SEEDS)
    ]


def check_layup(answer: Any) -> Verdict:
    """Check exercise 09.4, in which the student implements LayUp's worker loop.

    The answer is the worker function. It passes if its layer updates and sends follow LayUp and, with one straggler, it
    reaches 65% test accuracy at least `MIN_SPEEDUP` times as fast as synchronous SGD.
    """
    expected = (
        "each layer written once, then put to a random peer at once, while the backward pass goes on; and "
        f"{TARGET:.0%} reached {MIN_SPEEDUP:g} times as fast as by synchronous SGD, "
        f"worker 3 being {SLOW:g} times slower"
    )
    if not callable(answer):
        return Verdict(False, expected, f"{answer!r}", "Give the function itself: my_layup, without ().")

    times = []
    for seed in range(SEEDS):
        method = RecordingMethod(answer)
        try:
            result = train_with_straggler(method, SECONDS, seed, target=TARGET)
        except InvalidCall as error:
            return Verdict(False, expected, *error.args)
        except Diverged as error:
            yours, hint = diagnose_calls(method.calls) or (f"{error}", "How long is a step?")
            return Verdict(False, expected, yours, hint)
        if not method.calls:
            raise NotImplementedError  # The notebook's stub makes no calls.
        if problem := diagnose_calls(method.calls):
            return Verdict(False, expected, *problem)
        times.append(result.to_target(TARGET))

    student_seconds = fmean(times)
    sync_seconds = fmean(sync_times())
    if MIN_SPEEDUP * student_seconds <= sync_seconds:
        summary = f"{TARGET:.0%} after {student_seconds:.0f} virtual s; synchronous SGD needs {sync_seconds:.0f} s"
        return Verdict(True, expected, f"{summary}, {sync_seconds / student_seconds:.1f} times as long")

    if math.isfinite(student_seconds):
        outcome = f"after {student_seconds:.0f} virtual s"
    else:
        outcome = f"not on each seed within {SECONDS:.0f} virtual s"

    yours = (
        f"{TARGET:.0%} {outcome}; synchronous SGD after {sync_seconds:.0f} s; {result.samples_per_second:.0f} samples/s"
    )
    if result.samples_per_second < 25:
        return Verdict(False, expected, yours, "Who waits for whom? Nobody has to.")
    return Verdict(
        False, expected, yours, "Nobody waits. How often do two replicas meet, and is each step a whole one?"
    )
