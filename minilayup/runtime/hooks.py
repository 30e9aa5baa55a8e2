"""Autograd hooks that update each layer as soon as its gradients are ready, in the middle of the backward pass.

``register_post_accumulate_grad_hook`` fires once per parameter: last layer first, bias before weight, and on the CPU in
the thread that called ``backward()``. `Gradients` counts these calls. When all parameters of a layer have gradients,
the layer is updated immediately (``update="layer"``) or after the whole backward pass (``update="block"``).
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

from torch import Tensor, nn

Grads = list["Tensor | None"]  # One entry per parameter of a layer; None if the batch did not use the parameter.


class Gradients:
    """A set of hooks that groups the gradients of one module by layer and passes each layer's to a callback.

    Args:
        leaves: Parameters to hook, grouped by layer.
        names: Name of each layer, for error messages.
        computed: Optional callback that receives a layer's index as soon as its gradients are computed.
        write: Callback that receives a layer's index and gradients when the layer is due for its update.
        update: When to call ``write``: "layer" during the backward pass, or "block" after it, last layer first.
        write_all: Optional callback that replaces ``write`` after the backward pass. It receives the gradients of all
            remaining layers at once, keyed by layer index, last layer first.

    Attributes:
        accumulating: Whether another micro-batch follows, in which case gradients stay in ``.grad``.
    """

    def __init__(
        self,
        leaves: list[list[nn.Parameter]],
        names: list[str],
        computed: Callable[[int], None] | None,
        write: Callable[[int, Grads], None],
        update: str = "layer",
        write_all: Callable[[dict[int, Grads]], None] | None = None,
    ) -> None:
        self._leaves = leaves
        self._names = names
        self._on_computed = computed
        self._write = write
        self._write_all = write_all
        self._per_layer = update == "layer"
        self._missing = [len(layer_leaves) for layer_leaves in leaves]  # Gradients that each layer still waits for.
        self.accumulating = False
        self._handles = [
            leaf.register_post_accumulate_grad_hook(self._make_hook(index))
            for index, layer_leaves in enumerate(leaves)
            for leaf in layer_leaves
        ]

    def remove(self) -> None:
        """Remove the hooks from the parameters."""
        for handle in self._handles:
            handle.remove()

    def _make_hook(self, index: int) -> Callable[[Tensor], None]:
        missing = self._missing
        # The garbage collector cannot see a tensor's hooks, so a strong reference would leak the module.
        weak_self = weakref.ref(self)

        def on_gradient(leaf: Tensor) -> None:
            gradients = weak_self()
            assert gradients is not None
            missing[index] -= 1
            if missing[index] == 0:
                gradients._complete(index)
            elif missing[index] < 0:
                raise RuntimeError(
                    f"The gradients of layer '{gradients._names[index]}' were completed twice in one backward pass. "
                    "Pass use_reentrant=False to activation checkpointing, and call backward() once per forward pass."
                )

        return on_gradient

    def _complete(self, index: int) -> None:
        if self._on_computed is not None:
            self._on_computed(index)
        if self._per_layer and not self.accumulating:
            self._write(index, self._take(index))

    def _take(self, index: int) -> Grads:
        """Move a layer's gradients out of ``.grad`` and return them."""
        layer_leaves = self._leaves[index]
        grads: Grads = [leaf.grad for leaf in layer_leaves]
        for leaf in layer_leaves:
            leaf.grad = None
        return grads

    def finish(self) -> None:
        """Flush the gradients that remain in ``.grad`` after a backward pass.

        These belong to layers of which the batch used only some parameters, or to all layers with ``update="block"``.
        As in ``torch.optim``, a parameter without a gradient is not updated.
        """
        pending = [
            index
            for index, layer_leaves in enumerate(self._leaves)
            if any(leaf.grad is not None for leaf in layer_leaves)
        ]
        for index in reversed(pending):
            if self._missing[index] > 0 and self._on_computed is not None:
                self._on_computed(index)
        if self._write_all is None:
            for index in reversed(pending):
                self._write(index, self._take(index))
        elif pending:
            self._write_all({index: self._take(index) for index in reversed(pending)})

    def rewind(self) -> None:
        """Reset the gradient counts for the next micro-batch, keeping ``.grad``."""
        for index, layer_leaves in enumerate(self._leaves):
            self._missing[index] = len(layer_leaves)

    def clear(self) -> None:
        """Discard the gradients and counts of the previous batch, even if an exception interrupted it."""
        self.accumulating = False
        self.rewind()
        for layer_leaves in self._leaves:
            for leaf in layer_leaves:
                leaf.grad = None


def graph_nodes(loss: Tensor) -> list[Any]:
    """Return the nodes of the autograd graph that ends in a loss."""
    visited: dict[Any, None] = {}
    stack = [loss.grad_fn]
    while stack:
        node = stack.pop()
        if node is not None and node not in visited:
            visited[node] = None
            stack += [next_node for next_node, _ in node.next_functions]
    return list(visited)


def remove_backward_hooks(*owners: Tensor | nn.Module) -> None:
    """Remove the user's hooks, which may log or count steps, from the tensors and modules of a trial pass."""
    for owner in owners:
        for name in ("_backward_hooks", "_backward_pre_hooks", "_post_accumulate_grad_hooks"):
            if hooks := getattr(owner, name, None):
                hooks.clear()
