"""The functions through which the tests and the race create your trainers. Edit them if you reorganize your code."""

from collections.abc import Callable
from typing import Protocol

from torch import Tensor, nn

from .gossip import GossipTrainer
from .layerwise import LayerwiseTrainer
from .overlap import OverlapTrainer
from .sync import SyncTrainer

LossFunction = Callable[[Tensor, Tensor], Tensor]


class Trainer(Protocol):
    """An object that trains one rank's replica in place."""

    def step(self, inputs: Tensor, targets: Tensor) -> None:
        """Compute ``loss_fn(model(inputs), targets)``, run its backward pass and update the model."""

    def close(self) -> None:
        """Finish all communication, and remove all hooks and threads. Every rank calls this once."""


def make_sync(model: nn.Module, loss_fn: LossFunction, lr: float, momentum: float) -> Trainer:
    """Create the trainer of part 1."""
    return SyncTrainer(model, loss_fn, lr, momentum)


def make_overlap(model: nn.Module, loss_fn: LossFunction, lr: float, momentum: float) -> Trainer:
    """Create the trainer of part 2."""
    return OverlapTrainer(model, loss_fn, lr, momentum)


def make_layerwise(model: nn.Module, loss_fn: LossFunction, lr: float, momentum: float) -> Trainer:
    """Create the trainer of part 3."""
    return LayerwiseTrainer(model, loss_fn, lr, momentum)


def make_gossip(model: nn.Module, loss_fn: LossFunction, lr: float, momentum: float) -> Trainer:
    """Create the trainer of part 4."""
    return GossipTrainer(model, loss_fn, lr, momentum)
