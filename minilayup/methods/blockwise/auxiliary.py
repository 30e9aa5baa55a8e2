"""A small network beside a block, such as a classifier of its own."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from ...budget import Batch
from ...replica import Replica
from ...rules import Rule
from ...run import Run
from ...threads import STREAMS


class Beside:
    """A network that one program alone trains and uses.  Its weights and its optimiser's state are saved with the run.

    Make it where the programs are made, not in a program's body.  It computes in float32, whatever the model does.

    Args:
        make: called for the network; its random numbers depend on the run's seed and on ``index`` alone.
        rule: its optimiser; default the run's.  The run's schedule scales its rate, too.
    """

    def __init__(self, run: Run, index: int, make: Callable[[], nn.Module], rule: Rule | None = None) -> None:
        with drawing(run, index):
            module = make()
        self._base, self._rule = run.rule, run.rule if rule is None else rule
        self._replica = Replica(module, memory=run.memory)
        for layer in self._replica.layers:
            layer.state = self._rule.begin(layer, run.memory)
        self.module = self._replica.module

    @property
    def weight(self) -> Tensor:
        """Of a network that is one layer."""
        weight: Tensor = self.module.get_parameter("weight")
        return weight

    def __call__(self, *inputs: Tensor | None) -> Tensor:
        output: Tensor = self.module(*inputs)
        return output

    def step(self, batch: Batch) -> None:
        """Write what backward passes have left in ``.grad``, at the batch's learning rate."""
        lr = batch.lr if self._rule is self._base else self._rule.lr * batch.lr / (self._base.lr or 1.0)
        for layer in self._replica.layers:
            self._rule.step(layer, [p.grad for p in layer.parameters], lr)
        self.module.zero_grad()


def fixed(run: Run, index: int, draw: Callable[[], Tensor]) -> Tensor:
    """Random weights that nobody trains; they are saved with the run.

    Args:
        draw: called for them; its random numbers depend on the run's seed and on ``index`` alone.
    """
    with drawing(run, index):
        drawn = draw()
    kept = run.memory.zeros(drawn.shape, drawn.dtype, run.device(0))
    if run.memory.fresh:
        kept.copy_(drawn)
    return kept


def alike(output: Tensor, logits: Tensor) -> int:
    """How many dimensions a block's output shares with the model's: 1, the rows; in a text 2, with the places."""
    return 2 if output.dim() == logits.dim() == 3 and output.shape[1] == logits.shape[1] else 1


@contextmanager
def drawing(run: Run, index: int) -> Iterator[None]:
    """Inside, random numbers depend on the run's seed and on ``index`` alone; outside, nothing is changed."""
    with STREAMS, torch.random.fork_rng(devices=[]):
        torch.manual_seed(1_000_003 * run.seed + index)
        yield
