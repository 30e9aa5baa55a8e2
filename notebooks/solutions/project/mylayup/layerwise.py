"""Part 3: optimizer steps inside the backward pass."""

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn

from .sync import list_trainable


class LayerwiseTrainer:
    """A trainer that updates each parameter as soon as its gradient is ready, without communication."""

    def __init__(self, model: nn.Module, loss_fn: Callable[..., Tensor], lr: float, momentum: float) -> None:
        self.model = model
        self.loss_fn = loss_fn
        self.lr = lr
        self.momentum = momentum
        self.parameters = list_trainable(model)
        self.velocities = [torch.zeros_like(parameter) for parameter in self.parameters]
        # This hook runs once every use of the parameter has contributed its gradient, so the update is safe.
        self.hooks = [
            parameter.register_post_accumulate_grad_hook(partial(self.on_gradient, index))
            for index, parameter in enumerate(self.parameters)
        ]

    def step(self, inputs: Tensor, targets: Tensor) -> None:
        """Train on one batch."""
        self.loss_fn(self.model(inputs), targets).backward()

    def on_gradient(self, index: int, parameter: Tensor) -> None:
        """Apply one step of SGD with momentum to a parameter."""
        velocity = self.velocities[index].mul_(self.momentum).add_(parameter.grad)
        parameter.data.sub_(velocity, alpha=self.lr)
        parameter.grad = None

    def close(self) -> None:
        """Remove the hooks."""
        for hook in self.hooks:
            hook.remove()
