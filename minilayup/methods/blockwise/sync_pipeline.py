"""Synchronous pipeline parallelism: micro-batches flow through the stages, and weights are updated once per batch."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from torch import Tensor

from ...errors import warn
from ...runtime.run import Run
from ...runtime.scheduling.budget import Batch
from ...runtime.scheduling.threads import Program
from ...runtime.view import INPUT_GRADIENTS
from ...weights.gradients import GradientTransform
from .base import BlockwiseMethod
from .chain import Chain
from .joint_update import JointUpdate
from .probe import run_first_batch
from .split_backward import SplitPoint, SplitPointRecorder, WeightGradientPass, backward_to_input, is_splittable
from .stage import BackwardPass


@dataclass(frozen=True)
class SyncPipeline(BlockwiseMethod):
    """Exact backpropagation in a pipeline, with one thread per block.

    Pass ``micro_batches=M`` to `minilayup.train` to split each batch. A block alternates between forward and backward
    passes (1F1B, Narayanan et al. 2021, arXiv 2006.09503) and updates its weights after the last micro-batch. Both
    passes therefore use the same weights and activations. While the pipeline fills and drains, each of the N blocks is
    idle for a fraction (N - 1) / (M + N - 1) of the time, known as the pipeline bubble.

    With ``max_grad_norm=`` or float16, the blocks wait for each other before they update. See `JointUpdate`.

    Args:
        blocks: Number of pipeline stages, N.
        split: Whether to use the zero-bubble schedule ZB-H1 (Qi, Wan, Huang and Lin 2024, arXiv 2401.10241). A block
            computes its input gradient first and defers its weight gradients until it would otherwise be idle. If these
            two passes each take as long as the forward pass, the bubble shrinks to a third.
    """

    split: bool = False

    whole_model_update = True

    def programs(self, run: Run) -> list[Program]:
        # The 1F1B schedule already limits the micro-batches in flight.
        chain = Chain(run, self.blocks, capacity=None, allow_micro_batches=True)
        split = self.split and _check_split(run, chain)
        needs_all_gradients = run.plan.max_grad_norm is not None or chain.replica.loss_scale is not None
        joint_update = JointUpdate(run, chain) if needs_all_gradients else None

        def run_block(k: int) -> None:
            _StageRunner(run, chain, k, split=split, joint_update=joint_update).train()

        return chain.programs(run_block)


def _check_split(run: Run, chain: Chain) -> bool:
    """Return whether the model's backward pass can be split, and warn if it cannot."""
    with run_first_batch(run, chain.blocks) as (_, loss):
        if is_splittable(loss):
            return True
    warn(
        "split=True has no effect, because compiled modules and reentrant activation checkpointing compute input and "
        "weight gradients together. Remove torch.compile, or checkpoint with use_reentrant=False."
    )
    return False


class _InFlight(NamedTuple):
    """A micro-batch whose forward pass is complete and whose backward pass is pending."""

    x: Tensor
    output: Tensor
    split_points: list[SplitPoint]


class _StageRunner:
    """The schedule of one block in a synchronous pipeline.

    Args:
        run: The current run.
        chain: The chain of blocks.
        k: Index of this block.
        split: Whether to defer weight gradients to idle time.
        joint_update: The update that all blocks take together, or None if each updates as soon as it can.
    """

    def __init__(self, run: Run, chain: Chain, k: int, split: bool, joint_update: JointUpdate | None) -> None:
        self.clock = run.clock
        self.micro_batches = run.plan.micro_batches
        self.chain = chain
        self.k = k

        self.stage = chain.stage(k, on_all_layers=joint_update.collect if joint_update else None)
        self.view = self.stage.view
        self.is_last = self.stage.block.last
        self.recorder = SplitPointRecorder(self.stage.module) if split else None

        self.joint_update = joint_update
        if joint_update:
            self.view.transform = GradientTransform()

        self.in_flight: deque[_InFlight] = deque()
        self.deferred: deque[WeightGradientPass] = deque()
        self.remaining = 0  # Micro-batches of the current batch whose weight gradients are still missing.

    def train(self) -> None:
        """Process every batch on the 1F1B schedule, draining the pipeline after each one."""
        warmup_steps = len(self.chain.blocks) - self.k
        inputs = self.chain.inputs(self.k)

        # The outer loop receives the first micro-batch of each batch, and the inner loop receives the rest.
        for batch, first_x in inputs:
            self.view.begin(batch)
            if self.joint_update and self.is_last:
                self.joint_update.transform.begin()
            self.remaining = self.micro_batches
            for step in range(self.micro_batches + warmup_steps):
                if step >= warmup_steps:
                    self._run_deferred(until=self._has_output_gradient)
                    self._backward()

                if step == 0:
                    self._forward(batch, first_x)
                elif step < self.micro_batches:
                    self._run_deferred(until=lambda: self.chain.has_input(self.k))
                    self._forward(*next(inputs))

                if self.is_last and step == self.micro_batches - 1:
                    self.view.report_loss(batch)
            self._run_deferred(until=lambda: False)
            if self.joint_update and self.k > 0:
                self.joint_update.step(self.view)

    def _has_output_gradient(self) -> bool:
        return self.is_last or self.chain.gradients[self.k].has_arrived()

    def _forward(self, micro_batch: Batch, x: Tensor) -> None:
        output = self.stage.compute(micro_batch, x)
        self.chain.send_forward(self.k, micro_batch, output)

        if self.is_last and self.micro_batches > 1:
            output = output / self.micro_batches
        if self.is_last and self.joint_update:
            output = self.joint_update.transform.scale_loss(output)
        split_points = self.recorder.take() if self.recorder else []
        self.in_flight.append(_InFlight(self.stage.x, output, split_points))

    def _backward(self) -> None:
        x, output, split_points = self.in_flight.popleft()
        gradient = None if self.is_last else self.chain.gradients[self.k].get()
        if self.recorder:
            with self.stage.time_auxiliary(INPUT_GRADIENTS):
                self.deferred.append(backward_to_input(output, gradient, x, split_points))
        else:
            self._accumulate(BackwardPass(output, gradient))
        self.chain.send_backward(self.k, x, x.grad)

    def _accumulate(self, backward_pass: BackwardPass | WeightGradientPass) -> None:
        """Accumulate one micro-batch's weight gradients, and update the weights after the batch's last one."""
        self.remaining -= 1
        with self.stage.update_lock:
            if self.remaining:
                self.view.accumulate(backward_pass)
            else:
                self.view.backward(backward_pass)

    def _run_deferred(self, until: Callable[[], bool]) -> None:
        """Run deferred weight-gradient passes until none is left or ``until()`` is true."""
        while self.deferred:
            self.clock.sleep(0)  # Yield to threads that are ready at this same instant.
            if until():
                return
            self._accumulate(self.deferred.popleft())
