"""Forward and backward passes through a single block (pipeline stage) of a replica."""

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
from ...view import AUXILIARY, View
from .partition import Block


class Stage:
    """A `View` restricted to one model block (pipeline stage). It processes one batch at a time.

    Args:
        run: The current run.
        replica: The replica that holds the block's weights.
        block: The block to compute.
        on_layer: Callback that applies a layer's gradients. Defaults to `Run.write`.
        update: When gradients are applied: "layer" or "block". See `View`.
        weights: Which weights the backward pass uses: "live" or "stashed". See `View`.

    Attributes:
        view: The underlying view.
        module: The block's modules in that view.
        x: Input of the last forward pass. After the backward pass, ``x.grad`` holds its gradient.
        output: Output of the last forward pass. For the last block, this is the model's output, not the loss.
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
        block_replica = copy.copy(replica)
        block_replica.layers = replica.layers[block.layers.start : block.layers.stop]

        self.block = block
        self.view = run.view(block_replica, run.write if on_layer is None else on_layer, update=update, weights=weights)
        self.module = block.extract(self.view.module)

        def restrict_to_block(model: nn.Module, loss: Callable[[nn.Module, Any], Tensor]) -> Callable[[Any], Tensor]:
            def compute(data: tuple[Tensor, Any]) -> Tensor:
                self.x, batch_data = data
                with autocasting(run.device(0), run.plan.autocast):
                    self.output: Tensor = self.module(self.x)
                return loss(PrecomputedModel(self.output), batch_data) if block.last else self.output

            return compute

        self.view.wrap(restrict_to_block)

    def forward(self, batch: Batch, x: Tensor) -> Tensor:
        """Start a batch and return the block's output for input ``x``. The last block returns the loss."""
        self.view.begin(batch)
        output = self.compute(batch, x)
        if self.block.last:
            self.view.report_loss(batch)
        return output

    def compute(self, part: Batch, x: Tensor) -> Tensor:
        """Run the forward pass for the micro-batch ``part`` of a batch that the `View` has already started."""
        x = x.detach().requires_grad_(self.block.index > 0)
        return self.view.compute((x, part.data))

    def backward(self, output: Tensor, gradient: Tensor | None = None) -> Tensor | None:
        """Backpropagate through the block and update its weights.

        Args:
            output: The tensor that `forward` returned.
            gradient: Gradient with respect to ``output``, or None if ``output`` is the loss.

        Returns:
            The gradient with respect to the block's input, or None for the first block.
        """
        self.view.backward(BackwardPass(output, gradient))
        return self.x.grad

    @contextmanager
    def time_auxiliary(self) -> Iterator[None]:
        """Trace and time the enclosed code as an auxiliary computation, such as a local loss."""
        self.view.observer.on_pass_start(self.view, AUXILIARY)
        yield
        self.view.observer.on_pass_end(self.view, AUXILIARY)


class BackwardPass:
    """An output paired with its gradient. `View.backward` accepts it in place of a loss."""

    def __init__(self, output: Tensor, gradient: Tensor | None) -> None:
        self._output = output
        self._gradient = gradient

    def backward(self) -> None:
        """Backpropagate the stored gradient from the output."""
        gradient = None if self._gradient is None else self._gradient.to(self._output.dtype)
        self._output.backward(gradient)


class PrecomputedModel(nn.Module):
    """A stand-in model that returns a precomputed output, so that the task's loss can be applied to that output."""

    def __init__(self, output: Tensor) -> None:
        super().__init__()
        self._output = output

    def forward(self, *inputs: Any, **kwargs: Any) -> Tensor:
        return self._output


class _ModelCalled(BaseException):
    """The exception that aborts a loss function when it calls the model. ``args`` holds the model's inputs."""


class _InputInterceptor(nn.Module):
    """A stand-in model that raises `_ModelCalled` with its inputs."""

    def forward(self, *inputs: Any, **kwargs: Any) -> Tensor:
        raise _ModelCalled(*inputs, *kwargs.values())


def extract_model_input(task: Task, data: Any) -> Tensor:
    """Return the tensor that the task's loss function passes to the model for a batch.

    Raises:
        ArgumentError: If the loss does not call the model with exactly one tensor.
    """
    inputs: tuple[Any, ...] = ()
    try:
        task.loss(_InputInterceptor(), data)
    except _ModelCalled as call:
        inputs = call.args

    if len(inputs) != 1 or not isinstance(inputs[0], Tensor):
        types = ", ".join(type(value).__name__ for value in inputs)
        raise ArgumentError(
            f"The loss calls the model with {len(inputs)} inputs ({types}), but block-wise methods pass a single "
            "tensor from block to block. Call the model with exactly one tensor."
        )
    return inputs[0]
