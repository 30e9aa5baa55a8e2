"""Forward and backward passes through a single block (pipeline stage) of a replica."""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ...core.gpu import get_current_stream
from ...errors import ArgumentError
from ...runtime.gpu_view import TracedGPUView
from ...runtime.run import Run
from ...runtime.scheduling.budget import Batch
from ...runtime.view import AUXILIARY, View
from ...task import Task
from ...weights.gradients import GradientTransform, LossScale
from ...weights.hooks import Grads
from ...weights.memory import Memory
from ...weights.replica import Layer, Replica
from .partition import ModuleRange


class BlockLossScale(LossScale):
    """The loss scale of one block, which counts its overflows with those of the replica.

    Blocks that update independently cannot agree on one scale without waiting for each other.
    """

    def __init__(self, replica_scale: LossScale, memory: Memory) -> None:
        super().__init__(memory)
        self._overflows = replica_scale._overflows


class Stage:
    """A `View` restricted to one model block (pipeline stage). It processes one batch at a time.

    Args:
        run: The current run.
        replica: An alias of the replica that has only the block's layers, from `Replica.select`.
        block: The block to compute.
        on_layer: Callback that applies a layer's gradients. Defaults to `Run.write`.
        weights: Which weights the backward pass uses: "live" or "stashed". See `View`.
        on_all_layers: Callback that receives the gradients of the whole block instead of ``on_layer``.

    Attributes:
        view: The underlying view.
        module: The block's modules in that view.
        update_lock: The lock to hold during a pass, see `Run.update_locks`.
        x: Input of the last forward pass.
        output: Output of the last forward pass. For the last block, this is the model's output, not the loss.
    """

    def __init__(
        self,
        run: Run,
        replica: Replica,
        block: ModuleRange,
        on_layer: Callable[[View, Layer, Grads], None] | None = None,
        weights: str = "live",
        on_all_layers: Callable[[View, dict[Layer, Grads]], None] | None = None,
    ) -> None:
        self.block = block
        self._loss = run.task.loss
        self.view = run.view(
            replica,
            on_layer or run.write,
            update="block",
            weights=weights,
            loss=self._run_block,
            on_all_layers=on_all_layers,
        )
        if isinstance(self.view, TracedGPUView):
            # A stage never changes threads, so one stream orders its passes with the block's other work.
            self.view.stream = get_current_stream(self.view.device)
            self.view.has_loss = block.last
        self.update_lock = run.update_locks[block.index]
        self.module = block.extract(self.view.module)
        self._transform = self.view.transform

    def _run_block(self, model: nn.Module, data: dict[str, Any]) -> Tensor:
        self.output: Tensor = self.module(data.get("input", self.x))
        return self._loss(PrecomputedModel(self.output), data["batch"]) if self.block.last else self.output

    def forward(self, batch: Batch, x: Tensor) -> Tensor:
        """Start a batch and return the block's output for input ``x``. The last block returns the loss."""
        self.view.transform = GradientTransform()  # Until `_begin_backward`.
        self.view.begin(batch)
        output = self.compute(batch, x)
        if self.block.last:
            self.view.report_loss(batch)
        return output

    def compute(self, part: Batch, x: Tensor) -> Tensor:
        """Run the forward pass for the micro-batch ``part`` of a batch that the `View` has already started."""
        self.x: Tensor = x.detach().requires_grad_(self.block.index > 0)
        # The view applies channels_last to its data. Activations between blocks keep the format that they have.
        data = {"batch": part.data} if self.block.last else {}
        if self.block.index == 0:
            data["input"] = self.x
        with self.update_lock:
            return self.view.compute(data)

    def backward(self, output: Tensor, gradient: Tensor | None = None) -> Tensor | None:
        """Backpropagate through the block and update its weights.

        The gradients that enter and leave are unscaled. With float16 they have dtype float32, so that they cannot
        underflow, and a gradient that is not finite means that the rest of the backward pass is skipped.

        Args:
            output: The tensor that `forward` returned.
            gradient: Gradient with respect to ``output``, or None if ``output`` is the loss.

        Returns:
            The gradient with respect to the block's input, or None for the first block.
        """
        with self.update_lock:
            transform = self._begin_backward()
            if transform.loss_scale is None:
                self.view.backward(BackwardPass(output, gradient))
                return self.x.grad

            if gradient is None:
                self.view.backward(output)
            else:
                # A later block's overflow leaves this scale alone.
                transform.overflowed = not gradient.isfinite().all()
                self.view.backward(BackwardPass(output, gradient.float() * transform.scale))
            if self.x.grad is None:
                return None
            if not transform.overflowed and not self.x.grad.isfinite().all():
                transform.loss_scale.on_overflow(transform.scale)
            return self.x.grad.float() / (math.nan if transform.overflowed else transform.scale)

    def compute_output_gradient(self, loss: Tensor) -> Tensor:
        """Return the last block's gradient of the loss with respect to the model's output, unscaled and in float32."""
        transform = self._begin_backward()
        with self.view.pass_lock, self.view.rewind_guard:
            (gradient,) = torch.autograd.grad(transform.scale_loss(loss), self.output, retain_graph=True)
        return gradient.float() / transform.scale

    def _begin_backward(self) -> GradientTransform:
        """Choose the batch's loss scale. At its forward pass, earlier batches in flight could still overflow."""
        if self.view.transform is not self._transform:
            self.view.transform = self._transform
            self._transform.begin()
        return self._transform

    @contextmanager
    def time_auxiliary(self, kind: str = AUXILIARY) -> Iterator[None]:
        """Trace and time the enclosed code as a pass of this ``kind``, such as a local loss. It must not wait."""
        self.view.observer.on_pass_start(self.view, kind)
        with self.view.pass_lock, self.view.rewind_guard:
            yield
        self.view.observer.on_pass_end(self.view, kind)


class BackwardPass(NamedTuple):
    """An output paired with its gradient. `View.backward` accepts it in place of a loss."""

    output: Tensor
    gradient: Tensor | None

    def backward(self) -> None:
        """Backpropagate the gradient from the output."""
        self.output.backward(None if self.gradient is None else self.gradient.to(self.output.dtype))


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
