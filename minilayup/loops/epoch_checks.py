"""Observation of the gradients in a loop over `minilayup.layup.enumerate`, to find a forgotten ``accumulation=``."""

from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge

from ..errors import ArgumentError
from .context import Update


class LeftoverGradient:
    """A parameter's gradient that no optimizer had applied at the end of a step. The loop may still clear it.

    Attributes:
        is_mixed: Whether a later backward pass has added to it. Reading a tensor would wait for the GPU.
    """

    def __init__(self, parameter: Tensor) -> None:
        self.is_mixed: Tensor | bool = False
        self._parameter = parameter
        self._is_left: Tensor | bool = True
        # Unlike a tensor hook, this one does not run in torch.autograd.grad. It lasts as long as the node does.
        self._node = get_gradient_edge(parameter).node
        self.handle = self._node.register_prehook(torch.compiler.disable(self._before_accumulation))

    def on_step_end(self) -> None:
        """Record that the parameter's current gradient is left over too."""
        self._is_left = True

    def _before_accumulation(self, grads: Any) -> None:
        grad = self._parameter.grad
        self._is_left = False if grad is None or self._is_left is False else grad.any() & self._is_left
        self.is_mixed = self._is_left


class AccumulationCheck:
    """A check that each update has only the gradients of one step's batches.

    A loop that steps its optimizers at the end of each step leaves no gradient over, and gets no hooks after its first
    batch.

    Args:
        model: The context's model.
        accumulation: Batches per step.

    Attributes:
        looks_ahead: Whether the loop has asked for its second batch without a backward pass or an update, as happens
            if a prefetcher wraps the result of ``enumerate``.
        has_gradients: Whether a backward pass has followed the latest call of `observe_backward`.
    """

    def __init__(self, model: nn.Module, accumulation: int) -> None:
        self.looks_ahead = False
        self._parameters = list(model.parameters())
        self._accumulation = accumulation
        self.has_gradients = False
        self._is_first_batch = True
        self._updated: set[int] = set()  # The IDs of the parameters that were updated since the latest batch began.
        self._leftovers: dict[int, LeftoverGradient] = {}
        self._until_next_batch = ExitStack()

    def observe_backward(self) -> None:
        """Observe whether the loop runs a backward pass before it asks for another batch."""
        self.has_gradients = False
        on_gradient = torch._disable_dynamo(lambda grad: self._on_gradient())  # type: ignore[attr-defined]
        for parameter in self._parameters:
            if parameter.requires_grad:
                self._until_next_batch.enter_context(parameter.register_hook(on_gradient))

    def _on_gradient(self) -> None:
        self.has_gradients = True

    def after_batch(self, index: int) -> None:
        """Watch the gradients that are left over, if this batch is the last of a step."""
        self._until_next_batch.close()
        if self._is_first_batch:
            self._is_first_batch = False
            self.looks_ahead = not self.has_gradients and not self._updated
        # A prefetcher asks for the next step's first batch while the loop is still accumulating.
        is_step_end = (index + 1) % self._accumulation == 0 and not (self.looks_ahead and self._accumulation > 1)
        if is_step_end and torch.is_grad_enabled():
            for parameter in self._parameters:
                if id(parameter) in self._leftovers:
                    self._leftovers[id(parameter)].on_step_end()
                elif id(parameter) not in self._updated and parameter.grad is not None and parameter.requires_grad:
                    self._leftovers[id(parameter)] = LeftoverGradient(parameter)
        self._updated.clear()

    def before_update(self, update: Update) -> None:
        """Reject an update with the gradients of several steps."""
        for parameter, grad in update:
            self._updated.add(id(parameter))
            if leftover := self._leftovers.pop(id(parameter), None):
                leftover.handle.remove()
                if leftover.is_mixed and grad is not None and grad.any():
                    raise ArgumentError(
                        "The optimizer would apply the gradients of several steps of context.enumerate, which has "
                        f"accumulation={self._accumulation}. To accumulate n batches, pass accumulation=n, and step if "
                        "(index + 1) % n == 0. If the loop skips a step, call zero_grad() there."
                    )

    def close(self) -> None:
        """Remove all hooks."""
        self._until_next_batch.close()
        while self._leftovers:
            self._leftovers.popitem()[1].handle.remove()
