"""What happens around each pass of a view: time passes, events are written, losses are checked.

`RealObserver` measures (and slows a worker down when asked to); `VirtualObserver` lets virtual time pass, by layer.
On a GPU the times and versions of events are those of the launches; a batch is written when its last event says so.
"""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from torch import nn

from ...budget import Batch
from ...hooks import Grads
from ...replica import Layer, trainable
from ...run import Run
from ...threads import Clock
from ...view import Observer, View
from ..gpu.view import GPUView
from .auxiliary_cost import Beside
from .trace import Trace


class TracedRun(Run):
    """A run whose writes and puts are written down."""

    def write(self, view: View, layer: Layer, grads: Grads, scale: float = 1.0, state: Any = None) -> None:
        start = self.clock.now()
        super().write(view, layer, grads, scale, state)
        assert view.batch is not None
        read, version, program = view.notes.read[view.layers.index(layer)], layer.version, view.program
        fields = program.worker, program.index, "write", layer.index, view.batch.index, read, version
        self.trace.record((*fields, start, self.clock.now()))

    def put(self, worker: int, peer: int, layer: Layer) -> None:
        start = self.clock.now()
        super().put(worker, peer, layer)
        program, version = self.clock.program, layer.version
        fields = program.worker, program.index, "put", layer.index, program.step, version, version
        self.trace.record((*fields, start, self.clock.now()))


@dataclass
class Notes:
    """What is noted of a view's batch.

    read: the version of each layer that the forward pass read; zeros where nothing is traced.
    since: when what the view works on began.
    first: whether the forward pass is that of the batch's first part.
    entered: layers that it has come to.  inside: the one that it computes.
    beside: how often something was computed beside the passes.
    halved: whether a backward pass is only its second half; the first one computes the gradients of "inputs".
    """

    read: list[int]
    since: float = 0.0
    first: bool = True
    entered: set[int] = field(default_factory=set)
    inside: int | None = None
    beside: int = 0
    halved: bool = False


class Recorder(Observer):
    """Told of everything a view does; events and losses are the same on both clocks.

    Attributes:
        by_layer: whether views are to report layer by layer; with the trace on they also note the versions they read.

    Args:
        slow: factor by which each program computes slower than it could.
        check: called with a view, its batch and the loss once that is known; raises if the loss is not finite.
    """

    def __init__(
        self, clock: Clock, trace: Trace, slow: Sequence[float], check: Callable[[View, Batch, float], None]
    ) -> None:
        self.clock, self.trace, self.slow, self.check = clock, trace, slow, check
        self.by_layer = trace.on

    def joined(self, view: View) -> Callable[[int], None] | None:
        view.notes = Notes([0] * len(view.layers))
        if not self.by_layer:
            return None
        first = view.layers[0].index
        modules = [module for _, module, _ in trainable(view.module, view.replica.cut)]
        for index, module in enumerate(modules[first : first + len(view.layers)]):
            module.register_forward_pre_hook(partial(self._comes_to, view, index))
        return partial(self.computed, view, "backward")

    def takes(self, view: View) -> None:
        view.notes.first, view.notes.beside = True, 0
        if self.trace.on:
            view.notes.read = [layer.version for layer in view.layers]

    def began(self, view: View, kind: str) -> None:
        view.program = self.clock.program
        view.program.step = view.batch.index if view.batch else -1
        view.notes.since = self.clock.now()
        if kind == "forward":
            view.notes.entered, view.notes.inside = set(), None
        elif kind == "beside":
            view.notes.beside += 1

    def _comes_to(self, view: View, index: int, module: nn.Module, inputs: Any) -> None:
        """The forward pass comes to a layer."""
        notes: Notes = view.notes
        if index in notes.entered:
            return  # used twice, or recomputed in the backward pass: the first read counts
        self._leave(view)  # read first, then let time pass: the time of the layer before passes now
        notes.entered.add(index)
        notes.inside = index
        if self.trace.on and notes.first and not view.stashed:
            notes.read[index] = view.layers[index].version

    def _leave(self, view: View) -> None:
        if view.notes.inside is not None:
            inside, view.notes.inside = view.notes.inside, None
            self.computed(view, "forward", inside)

    def computed(self, view: View, kind: str, index: int) -> None:
        """One layer's share of the pass is computed.  index: its place in the view."""
        layer, read = view.layers[index], view.notes.read[index]
        version = read if view.stashed or kind == "forward" else layer.version  # others may write while time passes
        self.let_time_pass(view, kind, layer.index)
        if self.trace.on:
            program, since, now = view.program, view.notes.since, self.clock.now()
            view.notes.since = now
            batch = view.batch.index if view.batch else -1
            self.trace.record((program.worker, program.index, kind, layer.index, batch, read, version, since, now))

    def let_time_pass(self, view: View, kind: str, layer: int) -> None:
        """As long as a layer's share of the pass takes, where time does not pass by itself."""

    def through(self, view: View) -> None:
        """The forward pass has come through all layers."""
        if self.by_layer:
            self._leave(view)
            for index in range(len(view.layers)):
                if index not in view.notes.entered:  # parameters that are used without their module's forward()
                    view.notes.entered.add(index)
                    self.computed(view, "forward", index)
            view.notes.first = False

    def ended(self, view: View, kind: str) -> None:
        if kind == "forward":
            self.through(view)
        elif kind == "inputs":
            view.notes.halved = True
            for index in reversed(range(len(view.layers))):
                self.computed(view, kind, index)
        elif kind == "beside" and self.trace.on:
            program, batch = view.program, view.batch.index if view.batch else -1
            fields = program.worker, program.index, kind, -1, batch, 0, 0
            self.trace.record((*fields, view.notes.since, self.clock.now()))

    def known(self, view: View, batch: Batch, loss: float) -> None:
        self.check(view, batch, loss)


class RealObserver(Recorder):
    """Real time.  A slow worker sleeps (factor - 1) times the processor time of each of its passes (on a GPU: the time
    until the GPU is done)."""

    def __init__(
        self, clock: Clock, trace: Trace, slow: Sequence[float], check: Callable[[View, Batch, float], None]
    ) -> None:
        super().__init__(clock, trace, slow, check)
        self._used = [0.0] * len(slow)
        self._overslept = [0.0] * len(slow)  # paid back in the next sleep

    def began(self, view: View, kind: str) -> None:
        super().began(view, kind)
        if self.slow[view.program.index] != 1:
            self._used[view.program.index] = seconds(view)

    def ended(self, view: View, kind: str) -> None:
        super().ended(view, kind)
        program = view.program.index
        if self.slow[program] != 1:
            wanted = (self.slow[program] - 1) * (seconds(view) - self._used[program]) - self._overslept[program]
            before = self.clock.now()
            self.clock.sleep(max(wanted, 0.0))
            now = self.clock.now()
            self._overslept[program] = now - before - wanted
            if self.trace.on:
                batch = view.batch.index if view.batch else -1
                self.trace.record((view.program.worker, program, "slowed", -1, batch, 0, 0, before, now))


def seconds(view: View) -> float:
    """What a pass has taken, as a difference of two of these: processor time of the calling thread."""
    return view.seconds() if isinstance(view, GPUView) else time.thread_time()


class VirtualObserver(Recorder):
    """Virtual time: each layer's share of a pass takes its cost, times the jitter, times the program's slowness.

    Args:
        costs: virtual seconds of one batch, layer by layer, for "forward" and "backward".
        jitter: sigma of the log-normal factor on each time.
        per: whether the factor is drawn for each "layer" or once for each pass of a "batch".
        randoms: a source for each program.
        operations: called for the floating-point operations of one batch, in both passes.  What is computed beside them
            takes time in proportion.
    """

    def __init__(
        self,
        clock: Clock,
        trace: Trace,
        slow: Sequence[float],
        check: Callable[[View, Batch, float], None],
        costs: dict[str, list[float]],
        jitter: float,
        per: str,
        randoms: Sequence[random.Random],
        operations: Callable[[], int] = lambda: 1,
    ) -> None:
        super().__init__(clock, trace, slow, check)
        self.by_layer = True  # layer by layer, also with the trace off: time passes there
        self._costs, self._jitter, self._per_layer, self._randoms = costs, jitter, per == "layer", randoms
        self._factor = [1.0] * len(slow)
        self._beside = Beside(operations)

    def began(self, view: View, kind: str) -> None:
        super().began(view, kind)
        program = view.program
        factor = 1.0 if self._per_layer else jitter(self._randoms[program.index], self._jitter)
        self._factor[program.index] = factor * self.slow[program.index] / view.micro_batches
        if kind == "backward" and view.block is not None:
            # Through the layers above the block: of each only the gradient of its input, half of the work.
            above = sum(self._costs[kind][view.block.stop :]) / 2
            self.clock.sleep(above * self._factor[program.index])
        if kind == "beside":
            self._beside.began((program.index, view.notes.beside))

    def let_time_pass(self, view: View, kind: str, layer: int) -> None:
        program = view.program
        seconds = self._costs["backward" if kind == "inputs" else kind][layer] * self._factor[program.index]
        if view.notes.halved and kind != "forward":
            seconds /= 2
        if self._per_layer:
            seconds *= jitter(self._randoms[program.index], self._jitter)
        self.clock.sleep(seconds)

    def ended(self, view: View, kind: str) -> None:
        if kind == "beside":
            share, program = self._beside.ended((view.program.index, view.notes.beside)), view.program.index
            self.clock.sleep(share * sum(map(sum, self._costs.values())) * self._factor[program] * view.micro_batches)
        super().ended(view, kind)


def source(program: int, seed: int) -> random.Random:
    """Where a program's jitter on the virtual clock is drawn from."""
    return random.Random(f"program {program} of seed {seed}")


def jitter(source: random.Random, sigma: float) -> float:
    """A log-normal factor on the time of a pass; 1 for sigma = 0, without a draw."""
    return math.exp(sigma * source.gauss(0, 1)) if sigma else 1.0
