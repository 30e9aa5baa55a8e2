"""Exercise 09.4: the reader writes LayUp.  Its writes and puts are judged, and then when it arrives."""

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
from .student_method import SECONDS, SLOW, WORKERS, Own, run

TARGET, SEEDS = 0.65, 3
SYNC_SECONDS = 400.0  # virtual ones; synchronous SGD arrives after 270 to 340
FASTER = 1.8  # times as fast as synchronous SGD; LayUp is 3 times as fast, or twice if it exchanges half as often


# -- what it does ------------------------------------------------------------------------------------------------------
class Act(NamedTuple):
    """A write (then ``peer`` is None) or a put of one layer, by a program during one of its batches."""

    program: int
    batch: int
    seconds: float
    layer: int
    worker: int
    peer: int | None = None


class Misuse(TypeError):
    """A call that cannot be meant: what was given, and a hint."""


class Watched:
    """A run that writes down who writes and puts what."""

    def __init__(self, run: Run, acts: list[Act]) -> None:
        self._run, self._acts = run, acts

    def __getattr__(self, name: str) -> Any:
        return getattr(self._run, name)

    def _note(self, layer: Layer, worker: int, peer: int | None = None) -> None:
        if not isinstance(layer, Layer):
            raise Misuse(f"{layer!r} is no layer", "on_layer is given the layer itself: hand it on as it is.")
        program = self._run.clock.program
        self._acts.append(Act(program.index, program.step, self._run.clock.now(), layer.index, worker, peer))

    def write(self, view: Any, layer: Layer, grads: Any, *more: Any, **named: Any) -> None:
        self._note(layer, view.replica.worker)
        self._run.write(view, layer, grads, *more, **named)

    def put(self, worker: int, peer: int, layer: Layer) -> None:
        if peer not in range(self._run.workers):
            hint = "The second thing that run.put is given says who gets the layer: the number of a worker."
            raise Misuse(f"{peer!r} is no worker", hint)
        self._note(layer, worker, peer)
        self._run.put(worker, peer, layer)


@dataclass(frozen=True)
class WatchedOwn(Own):
    """The same, with a list of what was written and put."""

    acts: list[Act] = field(default_factory=list)

    def programs(self, run: Run) -> list[Program]:
        watched: Any = Watched(run, self.acts)
        return super().programs(watched)


def mistake(acts: Sequence[Act], layers: int = 3) -> tuple[str, str] | None:
    """What is wrong with a run's writes and puts: (what happens, a hint); None if it is LayUp."""
    batches = defaultdict[tuple[int, int], list[Act]](list)
    for act in acts:
        batches[act.program, act.batch].append(act)
    written = {act.layer for act in acts if act.peer is None}
    puts = [act for act in acts if act.peer is not None]
    if len(written) < layers:
        which = f"only {_named(written)} ever is" if written else "none is"
        return f"of {layers} layers {which} written", "on_layer is called for each layer. Who takes the step?"
    for own in batches.values():
        steps = [act.layer for act in own if act.peer is None]
        if len(steps) > len(set(steps)):
            hint = "One gradient, one step: on_layer is called once for each layer."
            return "a layer is written more than once in a batch", hint
    if not puts:
        return "each layer is written, and none is put", "Each replica learns alone. Who tells the others?"
    if any(act.worker != act.program for act in puts):
        return "a worker sends another one's layer", "run.put(worker, peer, layer): the first number says whose it is."
    if alone := sum(act.peer == act.worker for act in puts):
        hint = "Whom can a worker meet? Make a list of them, and draw from that."
        return f"{alone / len(puts):.0%} of the puts go from a worker to itself", hint
    if len({act.layer for act in puts}) < layers:
        hint = "The replicas agree on this part of the network only. Which layer is on_layer given?"
        return f"of {layers} layers only {_named({act.layer for act in puts})} ever is put", hint
    return _too_early_or_late(batches.values(), layers) or _same_peers(puts)


def _named(layers: set[int]) -> str:
    return " and ".join(f"layer {layer}" for layer in sorted(layers))


def _too_early_or_late(batches: Iterable[list[Act]], layers: int) -> tuple[str, str] | None:
    """Whether each layer is put right after its step, while the pass goes on."""
    for own in batches:
        steps = {act.layer: place for place, act in enumerate(own) if act.peer is None}
        for place, act in enumerate(own):
            if act.peer is not None and place < steps.get(act.layer, len(own)):
                hint = "What does the peer get: the layer with this batch's step, or without it?"
                return f"layer {act.layer} is put before it is written", hint
        end = max((act.seconds for act in own if act.peer is None), default=math.inf)
        if any(act.peer is not None and act.layer == layers - 1 and act.seconds >= end for act in own):
            hint = "When was the last layer's gradient there, and what has the layer waited for since then?"
            return "all layers are put when the backward pass is over", hint
    return None


def _same_peers(puts: Sequence[Act]) -> tuple[str, str] | None:
    """Whether the peers are drawn."""
    if len({(act.program, act.batch) for act in puts}) < 40:  # chance alone may have left somebody out
        return None
    met = {worker: {act.peer for act in puts if act.worker == worker} for worker in range(WORKERS)}
    if all(len(peers) <= 1 for peers in met.values()):
        return "each worker meets one peer only, in the whole run", "When is the peer drawn, and how often?"
    if missing := set(range(WORKERS)).difference(*met.values()):
        hint = "Which peers does your code take for “no peer”?" if missing == {0} else "Can each peer be drawn?"
        return f"nobody ever puts to worker {min(missing)}", hint
    return None


# -- the race ----------------------------------------------------------------------------------------------------------
@cache
def sync_times() -> list[float]:
    """When synchronous SGD reaches the target, for each seed."""
    return [run(SyncSGD(WORKERS), SYNC_SECONDS, seed, target=TARGET).to_target(TARGET) for seed in range(SEEDS)]


def judge(answer: Any) -> Verdict:
    """LayUp, written by the reader: what it writes and puts, then when it arrives."""
    expected = (
        "each layer written once, then put to a random peer at once, while the backward pass goes on; and "
        f"{TARGET:.0%} reached {FASTER:g} times as fast as by synchronous SGD, worker 3 being {SLOW:g} times slower"
    )
    if not callable(answer):
        return Verdict(False, expected, f"{answer!r}", "Give the function itself: my_layup, without ().")
    times = []
    for seed in range(SEEDS):
        method = WatchedOwn(answer)
        try:
            result = run(method, SECONDS, seed, target=TARGET)
        except Misuse as error:
            return Verdict(False, expected, *error.args)
        except Diverged as error:
            yours, hint = mistake(method.acts) or (f"{error}", "How long is a step?")
            return Verdict(False, expected, yours, hint)
        if not method.acts:
            raise NotImplementedError  # the stub
        if found := mistake(method.acts):
            return Verdict(False, expected, *found)
        times.append(result.to_target(TARGET))
    mine, sync = fmean(times), fmean(sync_times())
    if FASTER * mine <= sync:
        won = f"{TARGET:.0%} after {mine:.0f} virtual s; synchronous SGD needs {sync:.0f} s"
        return Verdict(True, expected, f"{won}, {sync / mine:.1f} times as long")
    when = f"after {mine:.0f} virtual s" if math.isfinite(mine) else f"not on each seed within {SECONDS:.0f} virtual s"
    yours = f"{TARGET:.0%} {when}; synchronous SGD after {sync:.0f} s; {result.samples_per_second:.0f} samples/s"
    if result.samples_per_second < 25:
        return Verdict(False, expected, yours, "Who waits for whom? Nobody has to.")
    return Verdict(
        False, expected, yours, "Nobody waits. How often do two replicas meet, and is each step a whole one?"
    )
