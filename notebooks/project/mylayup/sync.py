"""Part 1: synchronous data parallelism."""

from collections.abc import Callable

from torch import Tensor, nn


class SyncTrainer:
    """A trainer that averages all gradients with one all-reduce after the backward pass."""

    def __init__(self, model: nn.Module, loss_fn: Callable[..., Tensor], lr: float, momentum: float) -> None:
        raise NotImplementedError

    def step(self, inputs: Tensor, targets: Tensor) -> None:
        """Train on one batch."""
        raise NotImplementedError

    def close(self) -> None:
        """Release anything that the trainer still holds."""
