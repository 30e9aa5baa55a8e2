"""Views: modules that share a replica's weights but have their own gradients and hooks.

Autograd accumulates into the ``.grad`` of a parameter object. If two threads ran the same module, each would see the
other's gradients. So each batch in flight uses one `View`, whose parameters are new objects on the same memory, much
as ``Tensor.view`` returns a new tensor on the same memory.
"""

import copy
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from torch import Tensor, nn

from .hooks import GradientHooks, Grads, call_weakly
from .replica import Layer, Replica

Loss = Callable[[nn.Module, Any], Tensor]
LayerCallback = Callable[["View", Layer, Grads], None]
Context = Callable[[], AbstractContextManager[Any]]


class View:
    """A module that computes with a replica's weights, for one batch at a time: `forward`, then `backward`.

    Args:
        replica: Replica whose weights the view reads.
        loss: Function ``(module, batch)`` that returns a scalar tensor.
        on_layer: Callback ``(view, layer, grads)`` that receives the gradients of each layer.
        update: When to call ``on_layer``. "layer": during the backward pass, as soon as the layer's gradients exist.
            "block": after the backward pass, like ``optimizer.step()``.
        weights: Weights for the backward pass. "live": the newest ones, which other threads may have updated since the
            forward pass. "stashed": a copy that is made before the forward pass and used for both.

    Attributes:
        module: The view's copy of the model.
        leaves: The trainable parameters of ``module``, grouped by layer. They are the leaves of the autograd graph.
        around_forward: Context of the forward pass. `Run.view` sets it to one from ``support``, which you can skip.
        around_backward: Context of the backward pass, which `Run.view` sets likewise.
    """

    def __init__(
        self, replica: Replica, loss: Loss, on_layer: LayerCallback, update: str = "layer", weights: str = "live"
    ) -> None:
        self.replica = replica
        self.layers = replica.layers
        self._loss = loss
        self._on_layer = on_layer
        self._is_stashed = weights == "stashed"
        self._stash = [layer.flat.clone() for layer in self.layers] if self._is_stashed else []
        self.leaves = self._create_leaves()
        self.module = self._copy_module(self._map_replacements())
        self._hooks = self._register_hooks(update)
        self.around_forward: Context = nullcontext
        self.around_backward: Context = nullcontext

    def forward(self, batch: Any) -> Tensor:
        """Run the forward pass of a batch, and return the loss to pass to `backward`."""
        with self.around_forward():
            self._hooks.reset()
            self._copy_to_stash()
            return self._loss(self.module, batch)

    def backward(self, loss: Tensor) -> None:
        """Run the backward pass, and call ``on_layer`` for each layer that has gradients."""
        with self.around_backward():
            loss.backward()  # Calls GradientHooks._count for each parameter, which leads to on_layer.
            self._hooks.finish()

    def _create_leaves(self) -> list[list[nn.Parameter]]:
        leaves = []
        for index, layer in enumerate(self.layers):
            tensors = layer.unflatten(self._stash[index]) if self._is_stashed else layer.tensors
            # Asynchronous SGD changes the weights between forward and backward. Autograd would notice that from the
            # tensor's version counter, and raise an error. .data shares the memory, but has a counter of its own.
            leaves.append([nn.Parameter(tensor.data) for tensor in tensors])
        return leaves

    def _map_replacements(self) -> dict[int, Tensor]:
        """Map the ``id`` of each tensor of the replica's module to the tensor that the view uses in its place."""
        replacements: dict[int, Tensor] = {}
        for tensor in (*self.replica.module.parameters(), *self.replica.module.buffers()):
            replacements[id(tensor)] = tensor  # Keeps deepcopy from copying it, so the view shares it.
        for layer, leaves in zip(self.layers, self.leaves):
            for parameter, leaf in zip(layer.parameters, leaves):
                replacements[id(parameter)] = leaf  # Only the trainable parameters are new.
        return replacements

    def _copy_module(self, replacements: dict[int, Tensor]) -> nn.Module:
        """Copy the replica's module. A tensor whose ``id`` is in ``replacements`` is replaced instead of copied."""
        return copy.deepcopy(self.replica.module, memo=replacements)

    def _register_hooks(self, update: str) -> GradientHooks:
        names = [layer.name for layer in self.layers]
        return GradientHooks(self.leaves, names, call_weakly(self._on_gradients), update)

    def _copy_to_stash(self) -> None:
        for stash, layer in zip(self._stash, self.layers):
            stash.copy_(layer.flat)

    def _on_gradients(self, index: int, grads: Grads) -> None:
        self._on_layer(self, self.layers[index], grads)
