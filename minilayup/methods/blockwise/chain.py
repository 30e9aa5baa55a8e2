"""A model's blocks, connected by channels that carry activations forward and gradients backward."""

import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from ...data.batches import split
from ...errors import ArgumentError
from ...runtime.gpu.streams import is_gpu
from ...runtime.run import Run
from ...runtime.scheduling.budget import Batch
from ...runtime.scheduling.clocks import RealClock
from ...runtime.scheduling.threads import Program
from ...weights.replica import Replica
from .channel import Channel
from .partition import partition_model
from .placement import localize_shared_tensors, place_blocks
from .probe import probe_blocks
from .stage import BlockLossScale, Stage, extract_model_input
from .stale_weights import StaleWeights
from .warm_up import BlockWarmUp


class Chain:
    """The state that the threads of a block-wise method share: the replica, its blocks and the channels between them.

    Args:
        run: The current run.
        blocks: Number of blocks, each with its own thread. Block k is stored and computed on ``run.device(k)``.
        capacity: Maximum number of batches queued in front of a block, which keeps a fast block from running ahead.
            None means unlimited.
        allow_micro_batches: Whether the method supports micro-batches. Each one is then sent on separately.

    Attributes:
        blocks: The blocks, from input to output.
        replica: The replica that all blocks train.
        outputs: Each block's output for the first training samples, used to infer shapes and dtypes.
        gradients: For each block, the channel on which it receives gradients from later blocks.
    """

    def __init__(self, run: Run, blocks: int, capacity: int | None = 1, allow_micro_batches: bool = False) -> None:
        self._run = run
        self.blocks = partition_model(run.model, blocks, run.plan.layers)
        if run.plan.micro_batches > 1 and not allow_micro_batches:
            raise ArgumentError(
                f"{run.plan.method} does not support micro_batches={run.plan.micro_batches}. "
                "Omit micro_batches, or use SyncPipeline."
            )

        self.replica = run.replica(placement=place_blocks(run, self.blocks))
        self.outputs = probe_blocks(run, self.blocks)
        self._activations = [Channel(run, k, capacity) for k in range(blocks)]
        self.gradients = [Channel(run, k) for k in range(blocks)]
        scale = self.replica.loss_scale
        self._loss_scales = [None if scale is None else BlockLossScale(scale, run.memory) for _ in self.blocks]
        self._stale_weights: dict[int, StaleWeights] = {}

        # An evaluation must not read a block while its thread is still launching an update.
        needs_locks = is_gpu(run.device(0)) and isinstance(run.clock, RealClock)
        run.update_locks = [threading.RLock() if needs_locks else nullcontext() for _ in self.blocks]

    def keep_staleness(self) -> None:
        """Make `run_1f1b` continue after a checkpoint as if the pipeline had stayed full. Allocate this state last."""
        self._run.memory.begin_optional()
        for k, block in enumerate(self.blocks[:-1]):
            layers = [self.replica.layers[index] for index in block.layers]
            self._stale_weights[k] = StaleWeights(layers, k, len(self.blocks) - 1 - k, self._run.memory)

    def stage(self, k: int, **options: Any) -> Stage:
        """Create a `Stage` for model block ``k`` in that block's thread, passing ``options`` to its constructor."""
        return Stage(self._run, self._select(k), self.blocks[k], **options)

    def _select(self, k: int) -> Replica:
        """Return an alias of the replica for the stages of block ``k``. It may copy constants to the block's device."""
        replica = self.replica.select(self.blocks[k].layers)
        replica.module = localize_shared_tensors(replica.module, self.blocks[k], self._run.device(k))
        replica.loss_scale = self._loss_scales[k]
        return replica

    def inputs(self, k: int) -> Iterator[tuple[Batch, Tensor]]:
        """Yield each batch that reaches model block ``k`` with the block's input, then close the next block's queue."""
        if k == 0:
            count = self._run.plan.micro_batches
            for batch in self._run.batches(0):
                micro_batches = split(batch.data, count) if count > 1 else [batch.data]
                for data in micro_batches:
                    with self._run.pass_lock:
                        x = extract_model_input(self._run.task, data)
                    yield replace(batch, data=data), x
        else:
            for batch, data, x in self._activations[k]:
                yield replace(batch, data=data), x

        if not self.blocks[k].last:
            self._activations[k + 1].close()

    def has_input(self, k: int) -> bool:
        """Return whether an input is ready for model block ``k``."""
        return k == 0 or self._activations[k].has_arrived()

    def send_forward(self, k: int, batch: Batch, output: Tensor) -> None:
        """Send the output of model block ``k`` to the next block, if any. Wait if that block's queue is full."""
        if not self.blocks[k].last:
            self._activations[k + 1].send((batch, batch.data, output.detach()), output.nbytes)

    def send_backward(self, k: int, x: Tensor, gradient: Tensor | None) -> None:
        """Send the gradient of block ``k``'s input ``x``, if any, to the previous block. It costs the size of ``x``."""
        if gradient is not None:
            self.gradients[k - 1].send(gradient, x.nbytes)

    def run_1f1b(self, k: int, backward: Callable[[Stage, Tensor], None], **options: Any) -> None:
        """Run block ``k`` on the one-forward-one-backward schedule (Harlap, Narayanan et al. 2018, arXiv 1806.03377).

        Args:
            k: Index of the block. Block k of N keeps N - k batches in flight.
            backward: Function that runs the backward pass, given a stage and its output.
            **options: Arguments for `Stage`.
        """
        replica = self._select(k)
        idle_stages = deque(Stage(self._run, replica, self.blocks[k], **options) for _ in self.blocks[k:])
        in_flight: deque[tuple[Stage, Tensor]] = deque()
        stale_weights = self._stale_weights.get(k)

        def backward_oldest() -> None:
            stage, output = in_flight.popleft()
            backward(stage, output)
            idle_stages.append(stage)

        for batch, x in self.inputs(k):
            stage = idle_stages.popleft()
            with stage.update_lock, stale_weights.restored(batch) if stale_weights else nullcontext():
                output = stage.forward(batch, x)
            self.send_forward(k, batch, output)
            in_flight.append((stage, output))
            if not idle_stages:
                backward_oldest()

        while in_flight:
            oldest, _ = in_flight[0]
            if stale_weights and oldest.view.batch:
                stale_weights.save(oldest.view.batch)
            backward_oldest()

    def programs(self, body: Callable[[int], None]) -> list[Program]:
        """Return one `Program` per model block, which calls ``body`` with the block's index."""

        def run_block(k: int) -> None:
            # By default, one autograd thread per GPU would run the backward passes of all blocks on that GPU.
            with torch.autograd.set_multithreading_enabled(False):
                body(k)

        warm_up = None if self._run.device(0).type == "cpu" else BlockWarmUp(self._run, self.replica)
        return [
            Program(k, partial(run_block, k), warm_up=partial(warm_up, block) if warm_up else None)
            for k, block in enumerate(self.blocks)
        ]
