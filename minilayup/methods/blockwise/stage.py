"""One block of a replica, as a program computes it: forward from the input that it is given, backward to it."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn

from ...budget import Batch
from ...errors import ArgumentError
from ...hooks import Grads
from ...replica import Layer, Replica
from ...run import Run
from ...runtime.gpu.formats import autocasting
from ...task import Task
from ...view import View
from .partition import Block


class Stage:
    """A `View` of one block.  It takes one batch at a time.

    Args:
        on_layer: default `Run.write`.
        update, weights: see `View`.

    Attributes:
        view: what it computes with.
        block: which block.
        x: the input of the last forward pass; after the backward pass ``x.grad`` is its gradient.
        output: what it has computed then; of the last block, before the loss.
    """

    def __init__(
        self,
        run: Run,
        replica: Replica,
        block: Block,
        on_layer: Callable[[View, Layer, Grads], None] | None = None,
        update: str = "block",
        weights: str = "live",
    ) -> None:
        own = copy.copy(replica)
        own.layers = replica.layers[block.layers.start : block.layers.stop]
        self.block = block
        self.view = run.view(own, run.write if on_layer is None else on_layer, update, weights)
        self.module = block.of(self.view.module)

        def part(model: nn.Module, loss: Callable[[nn.Module, Any], Tensor]) -> Callable[[Any], Tensor]:
            def compute(data: tuple[Tensor, Any]) -> Tensor:
                self.x, rest = data
                with autocasting(run.device(0), run.plan.autocast):
                    self.output: Tensor = self.module(self.x)
                return loss(Computed(self.output), rest) if block.last else self.output

            return compute

        self.view.wrap(part)

    def forward(self, batch: Batch, x: Tensor) -> Tensor:
        """The block's output for its input; of the last block, the batch's loss."""
        self.view.begin(batch)
        output = self.compute(batch, x)
        if self.block.last:
            self.view.know(batch)
        return output

    def compute(self, part: Batch, x: Tensor) -> Tensor:
        """As `forward`, for a part of the batch that the view has begun."""
        return self.view.compute((x.detach().requires_grad_(self.block.index > 0), part.data))

    def backward(self, output: Tensor, gradient: Tensor | None = None) -> Tensor | None:
        """Back-propagate through the block and write it.

        Args:
            gradient: of the output; None: it is the loss.

        Returns: the gradient of the input; None for the first block.
        """
        self.view.backward(Towards(output, gradient))
        return self.x.grad

    @contextmanager
    def beside(self) -> Iterator[None]:
        """Inside, something is computed that is no pass of the block, such as a local loss."""
        self.view.observer.began(self.view, "beside")
        yield
        self.view.observer.ended(self.view, "beside")


class Towards:
    """An output with its gradient, as something that has a ``backward()``."""

    def __init__(self, output: Tensor, gradient: Tensor | None) -> None:
        self._output, self._gradient = output, gradient

    def backward(self) -> None:
        """Back-propagate from it."""
        gradient = self._gradient
        self._output.backward(gradient if gradient is None else gradient.to(self._output.dtype))


class Computed(nn.Module):
    """Stands for a model in the task's loss, which gets what has been computed elsewhere."""

    def __init__(self, output: Tensor) -> None:
        super().__init__()
        self._output = output

    def forward(self, *inputs: Any, **named: Any) -> Tensor:
        return self._output


class _Asked(BaseException):
    """Ends a loss where it calls the model."""


class _Asks(nn.Module):
    def forward(self, *inputs: Any, **named: Any) -> Tensor:
        raise _Asked(*inputs, *named.values())


def input_of(task: Task, data: Any) -> Tensor:
    """What the task's loss gives to the model.

    Raises: `ArgumentError` if that is not one tensor.
    """
    given: tuple[Any, ...] = ()
    try:
        task.loss(_Asks(), data)
    except _Asked as asked:
        given = asked.args
    if len(given) != 1 or not isinstance(given[0], Tensor):
        raise ArgumentError(
            f"the loss calls the model with {len(given)} inputs; a model in blocks is given one tensor, which "
            "goes from each to the next"
        )
    return given[0]
