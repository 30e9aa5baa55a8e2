"""Observers of forward and backward passes. They record trace events and check losses.

`RealObserver` measures wall-clock time and simulates stragglers by sleeping. Its counterpart for the virtual clock is
in `minilayup.trainer.engines.virtual_observer`.
"""

import math
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Any

from ...runtime.gpu.streams import create_blocking_event, is_gpu, record_completion
from ...runtime.gpu_view import TracedGPUView
from ...runtime.run import Run
from ...runtime.scheduling.budget import Batch
from ...runtime.scheduling.stragglers import Slowdowns
from ...runtime.scheduling.threads import Clock
from ...runtime.scheduling.trace import NO_LAYER, Trace
from ...runtime.view import AUXILIARY, INPUT_GRADIENTS, Observer, View
from ...weights.hooks import Grads
from ...weights.replica import Layer, wrap_layers

LossCallback = Callable[[View, Batch, float], None]


class TracedRun(Run):
    """A `Run` that records every layer update and all communication in its trace."""

    def write(self, view: View, layer: Layer, grads: Grads, scale: float = 1.0, state: Any = None) -> None:
        start = self.clock.now()
        Run.write(self, view, layer, grads, scale, state)  # super() would be slower.
        self._record_update(view, layer, layer.get_version(), start, self.clock.now())

    def step(self, view: View, grads: Mapping[Layer, Grads], scale: float = 1.0, states: Any = None) -> None:
        self.observer.wait_for_device(view)
        start = self.clock.now()
        super().step(view, grads, scale, states)
        versions = [layer.get_version() for layer in grads]  # Before the wait, during which other threads update.
        self.observer.wait_for_device(view)
        end = self.clock.now()
        for layer, version in zip(grads, versions):
            self._record_update(view, layer, version, start, end)

    def _record_update(self, view: View, layer: Layer, version: int, start: float, end: float) -> None:
        assert view.batch is not None
        program = view.program
        batch = view.batch.index
        read = view.observer_state.read[layer.index - view.layers[0].index]
        self.trace.record((program.worker, program.index, "write", layer.index, batch, read, version, start, end))

    def record(self, kind: str, start: float) -> None:
        program = self.clock.program
        end = self.clock.now()
        if program.index < self.plan.method.threads:  # The engine has warned about any further threads.
            self.trace.record((program.worker, program.index, kind, NO_LAYER, program.step, 0, 0, start, end))

    def put(self, worker: int, peer: int, layer: Layer) -> None:
        start = self.clock.now()
        Run.put(self, worker, peer, layer)

        program = self.clock.thread_local.program
        batch = program.step
        version = layer.get_version()
        end = self.clock.now()
        self.trace.record((program.worker, program.index, "put", layer.index, batch, version, version, start, end))


@dataclass
class PassState:
    """A `Recorder`'s bookkeeping for the batch that a `View` is processing.

    Attributes:
        read: Version of each layer that the forward pass read. All zeros if tracing is off.
        batch: Index of the batch in the current pass, or -1.
        since: Start time of the current event, on the run's clock.
        first: Whether the current forward pass belongs to the first micro-batch.
        entered: Time at which the forward pass reached each layer, by index.
        inside: Index of the layer that the forward pass is computing, if any.
        beside: Number of auxiliary computations, such as local losses, started for this batch.
        halved: Whether the backward pass is split into an input-gradient pass and a weight-gradient pass.
        is_paced: Whether each layer is followed by a wait, for virtual time or for the GPU.
        event: The CUDA event that a paced view records again after each layer.
        slowdown: The slowdown factor of the current pass in wall-clock time.
        timers: The compute timer and the CPU time at the start of that pass, if it is slowed.
        flops: The counter of the current auxiliary computation in virtual time, if its cost is not known yet.
    """

    read: list[int]
    batch: int = -1
    since: float = 0.0
    first: bool = True
    entered: dict[int, float] = field(default_factory=dict)
    inside: int | None = None
    beside: int = 0
    halved: bool = False
    is_paced: bool = True
    event: Any = None
    slowdown: float = 1.0
    timers: tuple[float, float] = (0.0, 0.0)
    flops: Any = None


@dataclass(eq=False)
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

    clock: Clock
    trace: Trace
    slow: Sequence[float] | Slowdowns
    check: LossCallback

    atomic_forward = False

    def __post_init__(self) -> None:
        self.by_layer = self.trace.on

    def on_view_created(self, view: View) -> Callable[[int], None] | None:
        view.observer_state = PassState(read=[0] * len(view.layers))
        if not self.by_layer:
            return None if len(self.slow) == 1 else partial(self._halt_after_layer, view)
        if not self.atomic_forward:
            wrap_layers(view.module, view.replica, partial(self._call_forward, view))
        return partial(self.on_layer_computed, view, "backward")

    def _halt_after_layer(self, view: View, index: int) -> None:
        if self.clock.is_paused:
            self.halt_if_paused(view)

    def on_batch_start(self, view: View) -> None:
        state: PassState = view.observer_state
        state.first = True
        state.beside = 0
        if self.trace.on:
            state.read = [layer.get_version() for layer in view.layers]

    def on_pass_start(self, view: View, kind: str) -> None:
        state: PassState = view.observer_state
        view.program = self.clock.program
        view.program.step = state.batch = view.batch.index if view.batch else -1
        state.since = self.clock.now()
        if kind == "forward":
            state.entered = {}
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

    def on_layers_read(self, view: View, indices: Sequence[int]) -> None:
        self._call_forward(view, indices, bool)  # bool() stands for a forward() that does nothing.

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
        version = read if view.stashed or kind == "forward" else layer.get_version()
        if state.is_paced:
            self.advance_clock(view, kind, layer.index)
        if self.clock.is_paused:
            self.halt_if_paused(view)

        if self.trace.on:
            program = view.program
            end = self.clock.now()
            self.trace.record(
                (program.worker, program.index, kind, layer.index, state.batch, read, version, state.since, end)
            )
            state.since = end

    def advance_clock(self, view: View, kind: str, layer: int) -> None:
        """Advance a virtual clock by one layer's forward or backward compute time. The default does nothing."""

    def halt_if_paused(self, view: View) -> None:
        """Block the view's thread while the clock is paused for an evaluation."""
        self.clock.wait_while_paused()

    def finish_forward(self, view: View) -> None:
        """Time the last layer of a forward pass and any layers that it did not call, and trace the whole pass."""
        if not self.by_layer:
            return

        state: PassState = view.observer_state
        if len(state.entered) < len(view.layers):  # A model may use parameters without calling their module.
            self._call_forward(view, range(len(view.layers)), None)
        if state.inside is None:  # The pass is already recorded.
            return
        self.advance_clock(view, "forward", view.layers[state.inside].index)
        self.wait_for_device(view)
        state.inside = None
        state.first = False

        if self.trace.on:
            worker, thread, batch = view.program.worker, view.program.index, state.batch
            times = [state.since, *list(state.entered.values())[1:], self.clock.now()]
            for index, (start, end) in zip(state.entered, pairwise(times)):
                read = state.read[index]
                self.trace.record((worker, thread, "forward", view.layers[index].index, batch, read, read, start, end))
            state.since = times[-1]

    def _call_forward(self, view: View, indices: Sequence[int], forward: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Note when the pass reaches the given layers and which versions it reads. Then call their ``forward``."""
        state: PassState = view.observer_state
        for index in indices:
            if index in state.entered:
                continue  # The layer is reused, or recomputed in the backward pass. Only the first read counts.
            if state.is_paced and state.inside is not None:  # A layer is read first and charged afterward.
                self.advance_clock(view, "forward", view.layers[state.inside].index)
            state.inside = index
            state.entered[index] = self.clock.now()
            if forward and state.first and self.trace.on and not view.stashed:
                state.read[index] = view.layers[index].get_version()
        return forward and forward(*args, **kwargs)

    def _record_interval(self, view: View, kind: str, start: float, end: float) -> None:
        """Record a trace event that belongs to no particular layer."""
        if self.trace.on:
            program = view.program
            self.trace.record(
                (program.worker, program.index, kind, NO_LAYER, view.observer_state.batch, 0, 0, start, end)
            )


class RealObserver(Recorder):
    """The `Observer` of forward and backward passes for runs in wall-clock time.

    A straggler with slowdown factor f sleeps after each pass for f - 1 times its own compute time. While the clock is
    paused, each thread halts after its forward pass or the current layer of its backward pass.

    A thread could launch a whole batch long before the GPU executes it, so that times and layer versions would describe
    the launches. With ``by_layer``, the thread is therefore *paced*: it waits for the GPU before and after each pass,
    and after each layer.

    On a GPU, a straggler's compute time excludes waiting and other workers' kernels. Work that a GPU finishes after an
    evaluation has begun counts as training time.

    Attributes:
        runs_ahead: Whether a paced thread waits for the layer before the last instead, so that its GPU does not idle.
    """

    runs_ahead = True

    def __post_init__(self) -> None:
        super().__post_init__()
        self._overslept: dict[int, float] = defaultdict(float)  # Subtracted from the thread's next sleep.
        self._shortest: dict[tuple[int, str], float] = {}  # By thread and kind of pass.

    def on_view_created(self, view: View) -> Callable[[int], None] | None:
        on_computed = super().on_view_created(view)
        state: PassState = view.observer_state
        state.is_paced = self.by_layer and isinstance(view, TracedGPUView) and is_gpu(view.replica.device)
        if state.is_paced:
            state.event = create_blocking_event(view.replica.device)
        return on_computed

    def advance_clock(self, view: Any, kind: str, layer: int) -> None:
        state: PassState = view.observer_state
        if state.is_paced:
            stays_ahead = self.runs_ahead and (kind == "forward" or layer != view.layers[0].index)
            if not stays_ahead:
                state.event.record(view.stream)
            if not state.event.query():  # A short layer is done already, and waiting would release the GIL.
                view.launch_lock.wait_for(state.event)
            if stays_ahead:
                state.event.record(view.stream)
            # A forward pass continues during a pause, because the loss may hold a lock that the evaluation needs.
            self.clock.count_paused_time()

    def wait_for_device(self, view: View) -> None:
        if view.observer_state.is_paced:
            view.launch_lock.wait_for(record_completion(view.replica.device))

    def halt_if_paused(self, view: View) -> None:
        if self.clock.is_paused and isinstance(view, TracedGPUView):
            view.seconds()
            self.clock.count_paused_time()
        self.clock.wait_while_paused()

    def on_pass_start(self, view: View, kind: str) -> None:
        self.halt_if_paused(view)
        super().on_pass_start(view, kind)
        view.observer_state.slowdown = self.slow[view.program.index]
        self.on_compute_start(view)

    def on_compute_start(self, view: View) -> None:
        self.wait_for_device(view)
        state: PassState = view.observer_state
        state.since = self.clock.now()
        if state.slowdown != 1:
            state.timers = self._read_compute_timer(view), time.thread_time()

    def on_pass_end(self, view: View, kind: str) -> None:
        if kind in (AUXILIARY, INPUT_GRADIENTS):
            self.wait_for_device(view)
        super().on_pass_end(view, kind)
        slowdown = view.observer_state.slowdown
        if slowdown == 1:
            self.halt_if_paused(view)
            return

        thread = view.program.index
        delay = (slowdown - 1) * self._measure_own_time(view, kind) - self._overslept[thread]
        start = self.clock.now()
        self.clock.sleep(max(delay, 0.0))
        end = self.clock.now()

        self._overslept[thread] = end - start - delay
        self._record_interval(view, "slowed", start, end)

    def _measure_own_time(self, view: View, kind: str) -> float:
        """Return the seconds that the pass would have taken alone, without communication.

        On a GPU, the duration includes other workers' kernels and waiting. The GPU's part is therefore taken from the
        warm-up, or else from the shortest pass so far. The CPU time counts if the host was the slower of the two.
        """
        key = view.program.index, kind
        start, cpu_start = view.observer_state.timers
        cpu_seconds = time.thread_time() - cpu_start
        duration = self._read_compute_timer(view) - start
        self._shortest[key] = min(duration, self._shortest.get(key, math.inf))
        return min(duration, max(cpu_seconds, view.program.pass_seconds.get(kind, self._shortest[key])))

    def _read_compute_timer(self, view: View) -> float:
        """Return the calling thread's CPU time, or the clock's time once a `TracedGPUView`'s work has completed."""
        if not isinstance(view, TracedGPUView):
            return time.thread_time()
        view.seconds()
        return self.clock.now()
