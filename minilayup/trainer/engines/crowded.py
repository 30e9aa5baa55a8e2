"""An observer that saves memory in simulations with very many workers.

The virtual clock computes a layer's gradient and then waits for that layer's simulated time. Workers that run in step
therefore all hold their first layer's gradient at once, which for an MLP is nearly a second copy of every replica.
Each thread also keeps scratch memory for matrix products, and freed gradients fragment the heap. Both are returned.
"""

from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ...runtime.view import View
from ...weights.hooks import mark_own_hook
from ...weights.memory import find_function, trim_heap
from ...weights.replica import trainable
from .virtual_observer import VirtualObserver

MIN_THREADS = 128  # With fewer threads, the saving is not worth an extra hook.
TRIM_EVERY = 32  # Passes.
LINEAR_LAYERS = (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d, nn.Embedding)


class CrowdedObserver(VirtualObserver):
    """A `VirtualObserver` that waits before the first layer's gradient is computed, where that changes no result.

    The gradient of a linear layer's weights does not depend on those weights, which other workers may change during
    the wait. If the layer's input needs no gradient, the backward pass reads no other weights either.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        self._computed: dict[View, set[int]] = {}  # The layers that each view's backward pass has been charged for.
        self._passes = 0
        self._free_scratch = find_function(torch._C.__file__, "mkl_serv_thread_free_buffers")  # Only builds with MKL.

    def on_view_created(self, view: View) -> Any:
        self._computed[view] = set()
        _, module, _ = next(trainable(view.module, view.replica.layer_spec))
        if type(module) in LINEAR_LAYERS and view.layers[0].index == 0:
            module.register_forward_hook(mark_own_hook(partial(self._watch_output, view)))
        return super().on_view_created(view)

    def _watch_output(self, view: View, module: nn.Module, inputs: tuple[Any, ...], output: Tensor) -> None:
        if output.requires_grad and inputs and not inputs[0].requires_grad:
            output.register_hook(partial(self._on_output_gradient, view))

    def _on_output_gradient(self, view: View, grad: Tensor) -> None:
        if self._computed[view] == set(range(1, len(view.layers))):
            self.on_layer_computed(view, "backward", 0)

    def on_pass_start(self, view: View, kind: str) -> None:
        self._computed[view].clear()
        super().on_pass_start(view, kind)

    def on_pass_end(self, view: View, kind: str) -> None:
        super().on_pass_end(view, kind)
        self._passes += 1
        if self._passes % TRIM_EVERY == 0:  # After a pass, so that the last ones also return their memory.
            trim_heap()

    def on_layer_computed(self, view: View, kind: str, index: int) -> None:
        if kind == "backward":
            if index in self._computed[view]:
                return
            self._computed[view].add(index)
        super().on_layer_computed(view, kind, index)

    def advance_clock(self, view: View, kind: str, layer: int) -> None:
        self._free_scratch()
        super().advance_clock(view, kind, layer)
