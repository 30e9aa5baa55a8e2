"""Autograd hooks that deliver each layer's gradients as soon as they exist, in the middle of the backward pass.

A hook from ``register_post_accumulate_grad_hook`` runs inside ``loss.backward()``, right after autograd has written one
parameter's ``.grad``. `GradientHooks` counts these calls to find out when a layer has all its gradients. By then,
the backward pass no longer needs the layer's weights, so they can be updated immediately. The exception is a model that
also computes with ``weight.detach()``, whose backward pass may then read the updated values.
"""

import weakref
from collections.abc import Callable
from typing import Any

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
        self.reset()
        for index, layer_leaves in enumerate(leaves):
            for leaf in layer_leaves:
                self._register(leaf, index)

    def reset(self) -> None:
        """Reset the number of gradients that each layer is missing, for the next backward pass."""
        self._missing = list(map(len, self._leaves))

    def finish(self) -> None:
        """Deliver the gradients that remain in ``.grad`` after a backward pass.

        With ``update="block"``, that is every layer. Otherwise, it is those in which some parameter got no gradient.
        """
        for index in self._find_remaining():
            self._on_gradients(index, self._take(index))

    def _register(self, leaf: nn.Parameter, index: int) -> RemovableHandle:
        """Make autograd call `_count` each time that it has written ``leaf.grad``."""
        hook = call_weakly(self._count, index)
        return leaf.register_post_accumulate_grad_hook(hook)  # type: ignore[no-any-return]

    def _count(self, index: int, leaf: Tensor) -> None:
        """Count down the gradients that a layer is missing."""
        self._missing[index] -= 1
        if self._missing[index] == 0:
            self._complete(index)
        elif self._missing[index] < 0:
            raise RuntimeError(
                f"The gradients of layer '{self._names[index]}' were completed twice in one backward pass. "
                "Pass use_reentrant=False to activation checkpointing, and call backward() once per forward pass."
            )

    def _complete(self, index: int) -> None:
        """Handle a layer whose last missing gradient has just been computed."""
        if self._is_layerwise:
            self._on_gradients(index, self._take(index))

    def _take(self, index: int) -> Grads:
        """Move a layer's gradients out of ``.grad``. This takes the place of ``zero_grad()``."""
        grads: Grads = []
        for leaf in self._leaves[index]:
            grads.append(leaf.grad)
            leaf.grad = None
        return grads

    def _find_remaining(self) -> list[int]:
        """Return the indices of the layers that have a gradient in ``.grad``, last layer first."""
        remaining = []
        for index, leaves in enumerate(self._leaves):
            for leaf in leaves:
                if leaf.grad is not None:
                    remaining.append(index)
                    break
        return remaining[::-1]


def call_weakly(method: Any, *first_args: Any) -> Callable[..., None]:
    """Return a callback like ``partial(method, *first_args)`` that does not keep the method's object alive.

    This only saves memory. The garbage collector cannot see a tensor's hooks, so it would never free their module.
    """
    owner = weakref.proxy(method.__self__)
    name = method.__name__

    def call_method(*args: Any) -> None:
        getattr(owner, name)(*first_args, *args)

    return call_method
