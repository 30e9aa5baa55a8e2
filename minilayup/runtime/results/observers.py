"""Observers of forward and backward passes. They record trace events, check losses and simulate compute time.

`RealObserver` measures wall-clock time and simulates stragglers by sleeping. `VirtualObserver` advances the virtual
clock layer by layer. On a GPU, trace events carry the time and layer version at kernel launch, and a batch counts as
complete once its last CUDA event has completed.
"""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from torch import nn

from ..budget import Batch
from ..copying import is_compiled
from ..gpu.view import GPUView
from ..hooks import Grads
from ..replica import Layer, trainable
from ..run import Run
from ..stragglers import Slowdowns
from ..threads import Clock
from ..view import AUXILIARY, INPUT_GRADIENTS, Observer, View
from .auxiliary_cost import AuxiliaryCostMeter
from .trace import NO_LAYER, Trace

LossCallback = Callable[[View, Batch, float], None]


class TracedRun(Run):
    """A `Run` that records every layer update and all communication in its trace."""

    def write(self, view: View, layer: Layer, grads: Grads, scale: float = 1.0, state: Any = None) -> None:
        start = self.clock.now()
        super().write(view, layer, grads, scale, state)
        self._record_updates(view, [layer], start)

    def step(self, view: View, grads: Mapping[Layer, Grads], scale: float = 1.0, states: Any = None) -> None:
        start = self.clock.now()
        super().step(view, grads, scale, states)
        self._record_updates(view, grads, start)

    def _record_updates(self, view: View, layers: Iterable[Layer], start: float) -> None:
        assert view.batch is not None
        program = view.program
        batch = view.batch.index
        first = view.layers[0].index
        end = self.clock.now()
        for layer in layers:
            read = view.observer_state.read[layer.index - first]
            version = layer.version
            self.trace.record((program.worker, program.index, "write", layer.index, batch, read, version, start, end))

    def record(self, kind: str, start: float) -> None:
        program = self.clock.program
        end = self.clock.now()
        if program.index < self.plan.method.threads:  # The engine has warned about any further threads.
            self.trace.record((program.worker, program.index, kind, NO_LAYER, program.step, 0, 0, start, end))

    def put(self, worker: int, peer: int, layer: Layer) -> None:
        start = self.clock.now()
        super().put(worker, peer, layer)

        program = self.clock.program
        batch = program.step
        version = layer.version
        end = self.clock.now()
        self.trace.record((program.worker, program.index, "put", layer.index, batch, version, version, start, end))


@dataclass
class PassState:
    """A `Recorder`'s bookkeeping for the batch that a `View` is processing.

    Attributes:
        read: Version of each layer that the forward pass read. All zeros if tracing is off.
        since: Start time of the current event, on the run's clock.
        first: Whether the current forward pass belongs to the first micro-batch.
        entered: Indices of the layers that the forward pass has reached.
        inside: Index of the layer that the forward pass is computing, if any.
        beside: Number of auxiliary computations, such as local losses, started for this batch.
        halved: Whether the backward pass is split into an input-gradient pass and a weight-gradient pass.
    """

    read: list[int]
    since: float = 0.0
    first: bool = True
    entered: set[int] = field(default_factory=set)
    inside: int | None = None
    beside: int = 0
    halved: bool = False


class Recorder(Observer):
    """An `Observer` that records trace events and reports losses. It is the base class for real and virtual time.

    Args:
        clock: The run's clock.
        trace: The trace that receives the events.
        slow: Slowdown factor of each thread, where 1 is full speed.
        check: Callback that receives the view, batch and value of each loss. It raises if the loss is not finite.

    Attributes:
        by_layer: Whether passes are observed layer by layer. With tracing on, layer versions are recorded too.
        atomic_forward: Whether a forward pass reads all layers at its start, so that no other thread runs within it.
    """

    def __init__(self, clock: Clock, trace: Trace, slow: Sequence[float] | Slowdowns, check: LossCallback) -> None:
        self.clock = clock
        self.trace = trace
        self.slow = slow
        self.check = check
        self.by_layer = trace.on
        self.atomic_forward = False

    def on_view_created(self, view: View) -> Callable[[int], None] | None:
        view.observer_state = PassState(read=[0] * len(view.layers))
        if not self.by_layer:
            return None if len(self.slow) == 1 else lambda index: self.clock.wait_while_paused()

        first = view.layers[0].index
        modules = [module for _, module, _ in trainable(view.module, view.replica.layer_spec)]
        # A hook inside a compiled block would break its graph or be skipped, so the block reads its layers on entry.
        blocks = [block for block in view.module.modules() if is_compiled(block)]
        enclosing = {module: block for block in reversed(blocks) for module in block.modules()}
        if not self.atomic_forward:
            for index, module in enumerate(modules[first : first + len(view.layers)]):
                enclosing.get(module, module).register_forward_pre_hook(partial(self._on_enter_layer, view, index))
        return partial(self.on_layer_computed, view, "backward")

    def on_batch_start(self, view: View) -> None:
        state: PassState = view.observer_state
        state.first = True
        state.beside = 0
        if self.trace.on:
            state.read = [layer.version for layer in view.layers]

    def on_pass_start(self, view: View, kind: str) -> None:
        view.program = self.clock.program
        view.program.step = view.batch.index if view.batch else -1

        state: PassState = view.observer_state
        state.since = self.clock.now()
        if kind == "forward":
            state.entered = set()
            state.inside = None
        elif kind == AUXILIARY:
            state.beside += 1

    def on_pass_end(self, view: View, kind: str) -> None:
        if kind == "forward":
            self.finish_forward(view)
        elif kind == INPUT_GRADIENTS:
            view.observer_state.halved = True
            for index in reversed(range(len(view.layers))):
                self.on_layer_computed(view, kind, index)
        elif kind == AUXILIARY:
            self._record_interval(view, kind, view.observer_state.since, self.clock.now())

    def on_loss(self, view: View, batch: Batch, loss: float) -> None:
        self.check(view, batch, loss)

    def on_layer_computed(self, view: View, kind: str, index: int) -> None:
        """Advance the clock and record a trace event for one layer's part of a forward or backward pass.

        Args:
            view: The view that runs the pass.
            kind: Event kind: "forward", "backward" or "inputs".
            index: Position of the layer in ``view.layers``.
        """
        state: PassState = view.observer_state
        layer = view.layers[index]
        read = state.read[index]
        # Read the version first, because other threads may update the layer while the clock advances.
        version = read if view.stashed or kind == "forward" else layer.version
        self.advance_clock(view, kind, layer.index)

        if self.trace.on:
            program = view.program
            batch = view.batch.index if view.batch else -1
            end = self.clock.now()
            self.trace.record(
                (program.worker, program.index, kind, layer.index, batch, read, version, state.since, end)
            )
            state.since = end

    def advance_clock(self, view: View, kind: str, layer: int) -> None:
        """Advance a virtual clock by one layer's forward or backward compute time. The default does nothing."""

    def finish_forward(self, view: View) -> None:
        """Time and trace the last layer of a forward pass, and any layers whose forward hook never fired."""
        if not self.by_layer:
            return

        state: PassState = view.observer_state
        self._leave_layer(view)
        for index in range(len(view.layers)):
            if index not in state.entered:  # A model may use parameters without calling their module.
                state.entered.add(index)
                self.on_layer_computed(view, "forward", index)
        state.first = False

    def _on_enter_layer(self, view: View, index: int, module: nn.Module, inputs: Any) -> None:
        """End the previous layer's trace event and record the `Layer.version` that the forward pass reads next."""
        state: PassState = view.observer_state
        if index in state.entered:
            return  # The layer is reused, or recomputed in the backward pass. Only the first read counts.

        self._leave_layer(view)  # A layer is read first and charged afterward, so the previous layer is charged now.
        state.entered.add(index)
        state.inside = index
        if self.trace.on and state.first and not view.stashed:
            state.read[index] = view.layers[index].version

    def _leave_layer(self, view: View) -> None:
        index = view.observer_state.inside
        if index is not None:
            view.observer_state.inside = None
            self.on_layer_computed(view, "forward", index)

    def _record_interval(self, view: View, kind: str, start: float, end: float) -> None:
        """Record a trace event that belongs to no particular layer."""
        if self.trace.on:
            program = view.program
            batch = view.batch.index if view.batch else -1
            self.trace.record((program.worker, program.index, kind, NO_LAYER, batch, 0, 0, start, end))


class RealObserver(Recorder):
    """The `Observer` of forward and backward passes for runs in wall-clock time.

    A straggler with slowdown factor f sleeps after each pass for f - 1 times the CPU time of the pass. On a GPU, the
    time until the GPU finishes is used instead. While the clock is paused, each thread halts after its forward pass
    or the current layer of its backward pass.
    """

    def __init__(self, clock: Clock, trace: Trace, slow: Sequence[float] | Slowdowns, check: LossCallback) -> None:
        super().__init__(clock, trace, slow, check)
        self._pass_start = [0.0] * len(slow)
        self._factors = [1.0] * len(slow)  # The slowdown of each thread's current pass.
        self._overslept = [0.0] * len(slow)  # Subtracted from the thread's next sleep.

    def advance_clock(self, view: View, kind: str, layer: int) -> None:
        if kind != "forward":  # The user's loss may hold a lock that evaluation needs too.
            self.clock.wait_while_paused()

    def on_pass_start(self, view: View, kind: str) -> None:
        self.clock.wait_while_paused()
        super().on_pass_start(view, kind)
        thread = view.program.index
        self._factors[thread] = self.slow[thread]
        if self._factors[thread] != 1:
            self._pass_start[thread] = read_compute_timer(view, self.clock)

    def on_pass_end(self, view: View, kind: str) -> None:
        super().on_pass_end(view, kind)
        thread = view.program.index
        if self._factors[thread] == 1:
            self.clock.wait_while_paused()
            return

        duration = read_compute_timer(view, self.clock) - self._pass_start[thread]
        delay = (self._factors[thread] - 1) * duration - self._overslept[thread]
        start = self.clock.now()
        self.clock.sleep(max(delay, 0.0))
        end = self.clock.now()

        self._overslept[thread] = end - start - delay
        self._record_interval(view, "slowed", start, end)


def read_compute_timer(view: View, clock: Clock | None = None) -> float:
    """Return the calling thread's CPU time, or the clock's time once a `GPUView`'s work has completed, in seconds."""
    if not isinstance(view, GPUView):
        return time.thread_time()
    seconds = view.seconds()
    return seconds if clock is None else clock.now()


class VirtualObserver(Recorder):
    """The `Observer` of forward and backward passes for runs on the virtual clock.

    Each layer's part of a pass takes its time from ``costs``, multiplied by a random jitter factor and the thread's
    slowdown factor.

    Args:
        clock: The run's virtual clock.
        trace: The trace that receives the events.
        slow: Slowdown factor of each thread, where 1 is full speed.
        check: Callback for each loss, as in `Recorder`.
        costs: Virtual seconds that each layer takes for one batch, under the keys "forward" and "backward".
        jitter: Sigma of the log-normal jitter factor.
        per: "layer" to draw a jitter factor for each layer, or "batch" to draw one for each pass.
        randoms: Random number generator of each thread.
        operations: Function that returns the FLOPs of one batch's forward and backward passes. Auxiliary computations
            take time in proportion to their FLOPs.
        overhead: Virtual seconds per batch outside the passes.
        contention: Factor on a thread's compute time while another thread computes.
    """

    def __init__(
        self,
        clock: Clock,
        trace: Trace,
        slow: Sequence[float] | Slowdowns,
        check: LossCallback,
        costs: dict[str, list[float]],
        jitter: float,
        per: str,
        randoms: Sequence[random.Random],
        operations: Callable[[], int] = lambda: 1,
        overhead: float = 0.0,
        contention: float = 1.0,
    ) -> None:
        super().__init__(clock, trace, slow, check)
        self.by_layer = True  # The clock advances layer by layer, even if tracing is off.
        self._costs = costs
        self._jitter = jitter
        self._jitter_per_layer = per == "layer"
        self._rngs = randoms
        self._time_scale = [1.0] * len(slow)  # Multiplies the costs of each thread's current pass.
        self._auxiliary_cost = AuxiliaryCostMeter(operations)
        self._overhead = overhead
        self._contention = contention
        self._activity: dict[int, float] = {}  # For each thread in a pass, the fraction of the time that it computes.

    def on_batch_start(self, view: View) -> None:
        if self._overhead:
            self.clock.sleep(self._overhead * self._get_contention(self.clock.program.index))
        super().on_batch_start(view)

    def _get_contention(self, thread: int) -> float:
        """Return the factor by which other threads slow a thread down. A straggler sleeps for most of its pass."""
        load = sum(activity for other, activity in self._activity.items() if other != thread)
        return 1 + (self._contention - 1) * min(1.0, load)

    def on_pass_start(self, view: View, kind: str) -> None:
        super().on_pass_start(view, kind)
        thread = view.program.index
        jitter = 1.0 if self._jitter_per_layer else draw_jitter(self._rngs[thread], self._jitter)
        self._time_scale[thread] = jitter * self.slow[thread] / view.micro_batches
        if self._contention != 1:
            self._activity[thread] = 1 / self.slow[thread]

        if kind == "backward" and view.block is not None:
            # Layers after the trained block compute only input gradients, which is half of their backward cost.
            cost = sum(self._costs[kind][view.block.stop :]) / 2
            self.clock.sleep(cost * self._time_scale[thread])
        if kind == AUXILIARY:
            self._auxiliary_cost.start(key=(thread, view.observer_state.beside))

    def advance_clock(self, view: View, kind: str, layer: int) -> None:
        thread = view.program.index
        costs = self._costs["backward" if kind == INPUT_GRADIENTS else kind]
        seconds = costs[layer] * self._time_scale[thread]
        if view.observer_state.halved and kind != "forward":
            seconds /= 2
        if self._jitter_per_layer:
            seconds *= draw_jitter(self._rngs[thread], self._jitter)
        if self._contention != 1:
            seconds *= self._get_contention(thread)
        self.clock.sleep(seconds)

    def on_pass_end(self, view: View, kind: str) -> None:
        if kind == AUXILIARY:
            thread = view.program.index
            fraction = self._auxiliary_cost.stop(key=(thread, view.observer_state.beside))
            step_cost = sum(sum(costs) for costs in self._costs.values())
            self.clock.sleep(fraction * step_cost * self._time_scale[thread] * view.micro_batches)
        super().on_pass_end(view, kind)
        self._activity.pop(view.program.index, None)


def make_jitter_rng(program: int, seed: int) -> random.Random:
    """Create the RNG that randomly varies a thread's simulated compute times. ``program`` is the thread's index."""
    return random.Random(f"program {program} of seed {seed}")


def draw_jitter(source: random.Random, sigma: float) -> float:
    """Draw a log-normal factor for a simulated compute time. If ``sigma`` is 0, return 1 without advancing the RNG."""
    return math.exp(sigma * source.gauss(0, 1)) if sigma else 1.0
