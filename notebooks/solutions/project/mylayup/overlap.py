"""Part 2: overlap of communication with the backward pass."""

from collections.abc import Callable

import torch.distributed as dist
from torch import Tensor, nn

from .sync import SyncTrainer


class OverlapTrainer(SyncTrainer):
    """A trainer that starts averaging each gradient during the backward pass."""

    def __init__(self, model: nn.Module, loss_fn: Callable[..., Tensor], lr: float, momentum: float) -> None:
        super().__init__(model, loss_fn, lr, momentum)
        self.works: list[dist.Work] = []
        self.hooks = [parameter.register_post_accumulate_grad_hook(self.on_gradient) for parameter in self.parameters]

    def on_gradient(self, parameter: Tensor) -> None:
        """Start the all-reduce of one gradient. All ranks have the same graph, so their collectives match."""
        parameter.grad /= dist.get_world_size()
        self.works.append(dist.all_reduce(parameter.grad, async_op=True))

    def average_gradients(self) -> None:
        """Wait for the all-reduces that the hooks have started."""
        for work in self.works:
            work.wait()
        self.works.clear()

    def close(self) -> None:
        """Remove the hooks."""
        for hook in self.hooks:
            hook.remove()
