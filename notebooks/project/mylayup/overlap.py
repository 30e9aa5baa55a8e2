"""Part 2: overlap of communication with the backward pass."""

from collections.abc import Callable

from torch import Tensor, nn


class OverlapTrainer:
    """A trainer that starts averaging each gradient during the backward pass."""

    def __init__(self, model: nn.Module, loss_fn: Callable[..., Tensor], lr: float, momentum: float) -> None:
        raise NotImplementedError

    def step(self, inputs: Tensor, targets: Tensor) -> None:
        """Train on one batch."""
        raise NotImplementedError

    def close(self) -> None:
        """Remove the hooks."""
        raise NotImplementedError
