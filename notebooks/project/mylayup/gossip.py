"""Part 4: layer-wise gossip."""

from collections.abc import Callable

from torch import Tensor, nn


class GossipTrainer:
    """A layer-wise trainer that averages each updated layer with a random peer, without waiting for it."""

    def __init__(self, model: nn.Module, loss_fn: Callable[..., Tensor], lr: float, momentum: float) -> None:
        raise NotImplementedError

    def step(self, inputs: Tensor, targets: Tensor) -> None:
        """Train on one batch."""
        raise NotImplementedError

    def close(self) -> None:
        """Wait for all ranks and exchanges to finish, and remove the hooks and threads."""
        raise NotImplementedError
