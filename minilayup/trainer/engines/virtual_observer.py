"""The observer that simulates compute time: it advances the virtual clock layer by layer."""

import math
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from ...runtime.view import AUXILIARY, INPUT_GRADIENTS, View
from ..results.observers import PassState, Recorder
from .auxiliary_cost import ThreadFlopCounter


@dataclass(eq=False)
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
            take time in proportion to their FLOPs, which are counted the first time that each one runs.
        overhead: Virtual seconds per batch outside the passes.
        contention: Factor on a thread's compute time while another thread computes.
    """

    costs: dict[str, list[float]]
    jitter: float
    per: str
    randoms: Sequence[random.Random]
    operations: Callable[[], int] = lambda: 1
    overhead: float = 0.0
    contention: float = 1.0

    def __post_init__(self) -> None:
        self.by_layer = True  # The clock advances layer by layer, even if tracing is off.
        self._time_scale = [1.0] * len(self.slow)  # Multiplies the costs of each thread's current pass.
        self._auxiliary_costs: dict[tuple[int, int], float] = {}  # In steps, by thread and `PassState.beside`.
        self._activity: dict[int, float] = {}  # For each thread in a pass, the fraction of the time that it computes.

    def on_batch_start(self, view: View) -> None:
        if self.overhead:
            self.clock.sleep(self.overhead * self._get_contention(self.clock.program.index))
        super().on_batch_start(view)

    def _get_contention(self, thread: int) -> float:
        """Return the factor by which other threads slow a thread down. A straggler sleeps for most of its pass."""
        load = sum(activity for other, activity in self._activity.items() if other != thread)
        return 1 + (self.contention - 1) * min(1.0, load)

    def on_pass_start(self, view: View, kind: str) -> None:
        super().on_pass_start(view, kind)
        thread = view.program.index
        jitter = 1.0 if self.per == "layer" else draw_jitter(self.randoms[thread], self.jitter)
        self._time_scale[thread] = jitter * self.slow[thread] / view.micro_batches
        if self.contention != 1:
            self._activity[thread] = 1 / self.slow[thread]

        if kind == "backward" and view.block is not None:
            # Layers after the trained block compute only input gradients, which is half of their backward cost.
            cost = sum(self.costs[kind][view.block.stop :]) / 2
            self.clock.sleep(cost * self._time_scale[thread])
        state: PassState = view.observer_state
        if kind == AUXILIARY and (thread, state.beside) not in self._auxiliary_costs:
            state.flops = ThreadFlopCounter().__enter__()  # type: ignore[no-untyped-call]

    def advance_clock(self, view: View, kind: str, layer: int) -> None:
        thread = view.program.index
        costs = self.costs["backward" if kind == INPUT_GRADIENTS else kind]
        seconds = costs[layer] * self._time_scale[thread]
        if view.observer_state.halved and kind != "forward":
            seconds /= 2
        if self.per == "layer":
            seconds *= draw_jitter(self.randoms[thread], self.jitter)
        if self.contention != 1:
            seconds *= self._get_contention(thread)
        self.clock.sleep(seconds)

    def on_pass_end(self, view: View, kind: str) -> None:
        if kind == AUXILIARY:
            thread = view.program.index
            state: PassState = view.observer_state
            key = thread, state.beside
            if key not in self._auxiliary_costs:
                state.flops.__exit__(None, None, None)
                self._auxiliary_costs[key] = state.flops.total / self.operations()
            step_cost = sum(sum(costs) for costs in self.costs.values())
            self.clock.sleep(self._auxiliary_costs[key] * step_cost * self._time_scale[thread] * view.micro_batches)
        super().on_pass_end(view, kind)
        self._activity.pop(view.program.index, None)


def make_jitter_rng(program: int, seed: int) -> random.Random:
    """Create the RNG that randomly varies a thread's simulated compute times. ``program`` is the thread's index."""
    return random.Random(f"program {program} of seed {seed}")


def draw_jitter(source: random.Random, sigma: float) -> float:
    """Draw a log-normal factor for a simulated compute time. If ``sigma`` is 0, return 1 without advancing the RNG."""
    return math.exp(sigma * source.gauss(0, 1)) if sigma else 1.0
