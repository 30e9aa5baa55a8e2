"""Synchronous pipelines: the parts of a batch follow one another through the stages, and all weights wait for them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from itertools import chain, islice

from torch import Tensor

from ...budget import Batch
from ...queues import Queue
from ...run import Run
from ...threads import Program
from .base import InBlocks
from .chain import Line
from .split_backward import Halves, Outputs, Weights, first_half
from .stage import Towards


@dataclass(frozen=True)
class SyncPipeline(InBlocks):
    """Backpropagation in a pipeline, with a program for each block.  ``micro_batches=M`` of `minilayup.train` says in
    how many parts a batch goes through it.

    A block takes turns between forward and backward passes ("1F1B", Narayanan et al. 2021, arXiv 2006.09503) and writes
    when all parts are back.  Its backward pass uses the forward pass's weights and activations: nothing is written
    between them.  While the line fills and empties it waits: (N - 1) / (M + N - 1) of the time, with N blocks.

    Args:
        split: zero bubble's schedule ZB-H1 (Qi, Wan, Huang and Lin 2024, arXiv 2401.10241): a block computes the
            gradient that the one below waits for first, and those of its weights when it would wait itself.  Where all
            three kinds of passes take equally long, that leaves a third of the waiting.
    """

    split: bool = False

    def programs(self, run: Run) -> list[Program]:
        line = Line(run, self.blocks, places=None, parts=True)  # the turns bound what is under way
        down: list[Queue[Tensor]] = [run.clock.queue() for _ in line.blocks]
        parts = run.plan.micro_batches

        def block(k: int) -> None:
            stage, inputs = line.stage(k), line.inputs(k)
            view, last = stage.view, stage.block.last
            halves = Halves(stage.module) if self.split else None
            under_way: deque[tuple[Tensor, Tensor, Outputs]] = deque()
            later: deque[Weights] = deque()
            left = 0  # parts of the batch that are not in the weights' gradients yet

            def forward(part: Batch, x: Tensor) -> None:
                output = stage.compute(part, x)
                line.pass_on(k, part, output)
                outputs = halves.take() if halves else []
                under_way.append((stage.x, output / parts if last and parts > 1 else output, outputs))

            def backward() -> None:
                x, output, outputs = under_way.popleft()
                gradient = None if last else down[k + 1].get()
                if self.split:
                    view.observer.began(view, "inputs")
                    later.append(first_half(output, gradient, x, outputs))
                    view.observer.ended(view, "inputs")
                else:
                    weights(Towards(output, gradient))
                if x.grad is not None:
                    down[k].put(x.grad)

            def weights(part: Towards | Weights) -> None:
                nonlocal left
                left -= 1
                (view.accumulate if left else view.backward)(part)  # the last part writes the batch

            def use_time_until(ready: Callable[[], bool]) -> None:
                while later:
                    run.clock.sleep(0)  # who is ready at this very moment goes first
                    if ready():
                        return
                    weights(later.popleft())

            ahead = self.blocks - k
            for first in inputs:
                view.begin(first[0])
                batch, left = chain([first], islice(inputs, parts - 1)), parts
                for turn in range(parts + ahead):
                    if turn >= ahead:
                        use_time_until(lambda: last or len(down[k + 1]) > 0)
                        backward()
                    if turn < parts:
                        use_time_until(lambda: line.waits(k))
                        forward(*next(batch))
                    if last and turn == parts - 1:
                        view.know(first[0])
                use_time_until(lambda: False)

        return line.programs(block)
