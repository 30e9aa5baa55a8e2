"""Part 1: synchronous data parallelism."""

from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import Tensor, nn


def broadcast_parameters(model: nn.Module) -> None:
    """Copy rank 0's parameters to all ranks, including the frozen ones."""
    for parameter in model.parameters():
        dist.broadcast(parameter.data, src=0)


def list_trainable(model: nn.Module) -> list[nn.Parameter]:
    """Return the parameters that get gradients. A shared parameter appears once."""
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


class SyncTrainer:
    """A trainer that averages all gradients with one all-reduce after the backward pass."""

    def __init__(self, model: nn.Module, loss_fn: Callable[..., Tensor], lr: float, momentum: float) -> None:
        broadcast_parameters(model)
        self.model = model
        self.loss_fn = loss_fn
        self.parameters = list_trainable(model)
        self.optimizer = torch.optim.SGD(self.parameters, lr=lr, momentum=momentum)

    def step(self, inputs: Tensor, targets: Tensor) -> None:
        """Train on one batch."""
        self.optimizer.zero_grad()
        self.loss_fn(self.model(inputs), targets).backward()
        self.average_gradients()
        self.optimizer.step()

    def average_gradients(self) -> None:
        """Replace each gradient by its mean over the ranks."""
        grads = [parameter.grad for parameter in self.parameters]
        flat = torch.cat([grad.flatten() for grad in grads])
        dist.all_reduce(flat)
        flat /= dist.get_world_size()
        for grad, mean in zip(grads, flat.split([grad.numel() for grad in grads])):
            grad.copy_(mean.view_as(grad))

    def close(self) -> None:
        """Do nothing, because no communication outlasts a step."""
