"""Part 3: optimizer steps inside the backward pass."""

from collections.abc import Callable

from torch import Tensor, nn


class LayerwiseTrainer:
    """A trainer that updates each parameter as soon as its gradient is ready, without communication."""

    def __init__(self, model: nn.Module, loss_fn: Callable[..., Tensor], lr: float, momentum: float) -> None:
        raise NotImplementedError

    def step(self, inputs: Tensor, targets: Tensor) -> None:
        """Train on one batch."""
        raise NotImplementedError

    def close(self) -> None:
        """Remove the hooks."""
        raise NotImplementedError
