"""Autograd hooks that pass on each layer's gradients as soon as they exist, in the middle of the backward pass.

A hook from ``register_post_accumulate_grad_hook`` runs inside ``loss.backward()``, right after autograd has written one
parameter's ``.grad``. `GradientHooks` counts these calls to find out when a layer has all its gradients. By then,
the pass is done with the layer's weights (unless it also uses them detached), so they can be updated immediately.
"""

import weakref
from collections.abc import Callable

from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

Grads = list["Tensor | None"]  # One entry per parameter; None if the batch did not use the parameter.


class GradientHooks:
    """A set of hooks that groups the gradients of one module by layer.

    Args:
        leaves: Parameters to hook, grouped by layer.
        names: Name of each layer, for error messages.
        on_gradients: Callback that receives the index and the gradients of one layer.
        update: When to call ``on_gradients``: "layer" during the backward pass, or "block" in `finish`.
    """

    def __init__(
        self,
        leaves: list[list[nn.Parameter]],
        names: list[str],
        on_gradients: Callable[[int, Grads], None],
        update: str,
    ) -> None:
        self._leaves = leaves
        self._names = names
        self._on_gradients = on_gradients
        self._is_layerwise = update == "layer"
        self.rewind()
        for index, layer_leaves in enumerate(leaves):
            for leaf in layer_leaves:
                self._register(leaf, index)

    def rewind(self) -> None:
        """Reset the number of gradients that each layer is missing, for the next backward pass."""
        self._missing = list(map(len, self._leaves))

    def finish(self) -> None:
        """Pass on the gradients that remain in ``.grad`` after a backward pass.

        These belong to layers of which the batch used only some parameters, or to all layers with ``update="block"``.
        """
        for index in self._find_remaining():
            self._on_gradients(index, self._take(index))

    def _register(self, leaf: nn.Parameter, index: int) -> RemovableHandle:
        # The garbage collector cannot see a tensor's hooks, so a strong reference would leak the module.
        hooks = weakref.proxy(self)

        def on_gradient(leaf: Tensor) -> None:
            hooks._missing[index] -= 1
            if hooks._missing[index] == 0:
                hooks._complete(index)
            elif hooks._missing[index] < 0:
                raise RuntimeError(
                    f"The gradients of layer '{hooks._names[index]}' were completed twice in one backward pass. "
                    "Pass use_reentrant=False to activation checkpointing, and call backward() once per forward pass."
                )

        return leaf.register_post_accumulate_grad_hook(on_gradient)  # type: ignore[no-any-return]

    def _complete(self, index: int) -> None:
        """Handle a layer whose last missing gradient has just been computed."""
        if self._is_layerwise:
            self._on_gradients(index, self._take(index))

    def _take(self, index: int) -> Grads:
        """Move a layer's gradients out of ``.grad``. This replaces ``zero_grad()``, and frees them after the update."""
        grads: Grads = []
        for leaf in self._leaves[index]:
            grads.append(leaf.grad)
            leaf.grad = None
        return grads

    def _find_remaining(self) -> list[int]:
        """Return the indices of the layers that have a gradient in ``.grad``, last layer first."""
        found = {index for index, leaves in enumerate(self._leaves) for leaf in leaves if leaf.grad is not None}
        return sorted(found, reverse=True)
