"""The gradient hooks of `minilayup.core.hooks`, with tracing, micro-batches and updates of several layers at once."""

from collections.abc import Callable, Iterable
from types import FunctionType
from typing import Any

from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from ..core.hooks import GradientHooks
from ..core.hooks import Grads as Grads


class Gradients(GradientHooks):
    """`GradientHooks` that can accumulate micro-batches, report progress and be removed.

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
        self._on_computed = computed
        self._write_all = write_all
        self._handles: list[RemovableHandle] = []
        self.accumulating = False
        super().__init__(leaves, names, write, update)

    def remove(self) -> None:
        """Remove the hooks from the parameters."""
        for handle in self._handles:
            handle.remove()

    def _register(self, leaf: nn.Parameter, index: int) -> RemovableHandle:
        self._handles.append(super()._register(leaf, index))
        return self._handles[-1]

    def _complete(self, index: int) -> None:
        if self._on_computed is not None:
            self._on_computed(index)
        if not self.accumulating:
            GradientHooks._complete(self, index)  # super() would be slower.

    def finish(self) -> None:
        """Pass the gradients that remain after a backward pass to ``write_all``, or else to ``write``."""
        remaining = self._find_remaining()
        for index in remaining:
            if self._missing[index] > 0 and self._on_computed is not None:
                self._on_computed(index)
        if self._write_all is None:
            super().finish()
        elif remaining:
            self._write_all({index: self._take(index) for index in remaining})

    def deliver(self, layers: Iterable[tuple[int, Grads]]) -> dict[int, Grads]:
        """Treat the gradients of each layer, which autograd has not computed, as if its hooks had collected them.

        Returns:
            Those that are due after the backward pass, for ``write_all``.
        """
        remaining = {}
        for index, grads in layers:
            if self._on_computed is not None:
                self._on_computed(index)
            if self._is_layerwise:
                self._on_gradients(index, list(grads))  # The receiver may modify the list.
            else:
                remaining[index] = list(grads)
        return dict(sorted(remaining.items(), reverse=True))

    def take(self, parameters: set[Tensor]) -> dict[int, Grads]:
        """Move the gradients of some parameters out of ``.grad``, and return them by layer index."""
        grads: dict[int, Grads] = {}
        for index, leaves in enumerate(self._leaves):
            for position, leaf in enumerate(leaves):
                if leaf.grad is not None and leaf in parameters:
                    grads.setdefault(index, [None] * len(leaves))[position] = leaf.grad
                    leaf.grad = None
        return grads

    def clear(self) -> None:
        """Discard the gradients and counts of the previous batch, even if an exception interrupted it."""
        self.accumulating = False
        self.reset()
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


def leaves(loss: Tensor) -> list[Tensor]:
    """Return the leaf tensors whose gradients ``loss.backward()`` would compute."""
    return [node.variable for node in graph_nodes(loss) if hasattr(node, "variable")]


def mark_own_hook(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a forward hook that minilayup adds to a view, so that it does not count as the state of the user's model."""

    def hook(*args: Any) -> Any:
        return function(*args)

    hook.is_own = True  # type: ignore[attr-defined]
    return hook


def is_own_hook(hook: object) -> bool:
    """Return whether a hook comes from `mark_own_hook`."""
    return isinstance(hook, FunctionType) and hasattr(hook, "is_own")
