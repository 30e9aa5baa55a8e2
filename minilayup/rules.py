"""Optimizers that update one layer at a time, built on the functional API of ``torch.optim``.

An optimizer (a `Rule`) updates a layer's storage in place: ``x^l -= lr * opt(g^l)``. Its state, such as momentum,
belongs to the layer. All threads that update one replica therefore share the state like the weights, without a lock.

To add an optimizer, subclass `Rule` as a frozen dataclass, implement `Rule.begin` and `Rule.apply`, and pass an
instance to ``train(rule=...)``.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.optim.adamw import adamw
from torch.optim.sgd import sgd

from .errors import ArgumentError, number
from .hooks import Grads
from .memory import Memory
from .replica import Layer
from .schedules import Constant, Cosine, Schedule, Step, WarmUp

__all__ = ["SGD", "AdamW", "Constant", "Cosine", "Rule", "Schedule", "Step", "WarmUp"]


@dataclass(frozen=True)
class Rule(ABC):
    """The base class of optimizers. It holds only hyperparameters; the state is stored with each layer.

    Attributes:
        lr: Base learning rate, which the schedule scales.
    """

    lr: float

    @abstractmethod
    def begin(self, layer: Layer, memory: Memory) -> Any:
        """Create the initial optimizer state of a layer, as a list with one entry per parameter.

        Allocate the state from ``memory``, so that it is checkpointed and shared between processes.
        """

    @abstractmethod
    def apply(self, tensors: list[Tensor], grads: list[Tensor], state: list[Any], lr: float) -> None:
        """Perform one optimizer step, updating ``tensors`` and ``state`` in place.

        Args:
            tensors: Parameters of one layer that have a gradient.
            grads: Gradient of each parameter.
            state: Entry from `begin` for each parameter.
            lr: Scheduled learning rate. Use it instead of ``self.lr``.
        """

    def step(self, layer: Layer, grads: Grads, lr: float, state: Any = None) -> None:
        """Update one layer. As in ``torch.optim``, parameters without a gradient are skipped.

        Args:
            layer: Layer to update in place.
            grads: Gradient of each parameter, or None.
            lr: Scheduled learning rate.
            state: Thread-private optimizer state. Defaults to the shared ``layer.state``.
        """
        if layer.steps is not None:  # Add this step to the running sum, as (weights after) - (weights before).
            layer.steps.sub_(layer.flat)
        self._step(layer, grads, lr, layer.state if state is None else state)
        if layer.steps is not None:
            layer.steps.add_(layer.flat)

    def step_all(
        self, layers: Sequence[Layer], grads_per_layer: Sequence[Grads], lr: float, states: Sequence[Any] | None = None
    ) -> None:
        """Update several layers of one replica, with the same result as `step` on each."""
        for layer, grads, state in zip(layers, grads_per_layer, states or [None] * len(layers), strict=True):
            self.step(layer, grads, lr, state)

    def at(self, samples: int) -> Rule:
        """Return this optimizer with the hyperparameters that its scheduler sets after ``samples`` samples."""
        return self

    def with_lr(self, lr: float) -> Rule:
        """Return this optimizer with another base learning rate."""
        return replace(self, lr=lr)

    def for_sparse(self, names: Collection[str]) -> Rule:
        """Return this optimizer for a model in which the named parameters have sparse gradients.

        Raises:
            ArgumentError: If the optimizer does not support these gradients.
        """
        return self

    def for_auxiliary(self, module: nn.Module) -> Rule:
        """Return this optimizer for a network that is not part of the model, such as a block's local classifier."""
        return self

    def _step(self, layer: Layer, grads: Grads, lr: float, state: Any) -> None:
        if all(grad is not None for grad in grads):  # `None in grads` would compare tensors, at 30 µs each.
            self.apply(layer.tensors, grads, state, lr)  # type: ignore[arg-type]
            return

        used = {index: grad for index, grad in enumerate(grads) if grad is not None}
        if used:
            tensors = [layer.tensors[index] for index in used]
            slots = [state[index] for index in used]
            self.apply(tensors, list(used.values()), slots, lr)


def _allocate_like(layer: Layer, memory: Memory) -> list[Tensor]:
    """Allocate one tensor of zeros per parameter of a layer, in a single buffer."""
    return layer.over(memory.zeros(layer.flat.shape, layer.flat.dtype, layer.flat.device))


class SGDState(NamedTuple):
    """The state of SGD with momentum for one parameter.

    Attributes:
        momentum: Momentum buffer.
        initialized: One-element flag, set once the first step has filled the buffer. It is allocated from the run's
            memory so that it is checkpointed.
    """

    momentum: Tensor
    initialized: list[int]


@dataclass(frozen=True)
class SGD(Rule):
    """Stochastic gradient descent, bitwise identical to ``torch.optim.SGD`` with the same arguments.

    With gradient ``g`` and momentum buffer ``v``, one step on the weights ``x`` is::

        g += weight_decay * x
        v = momentum * v + (1 - dampening) * g
        x -= lr * (g + momentum * v if nesterov else v)
    """

    lr: float = 0.05
    momentum: float = 0.0
    weight_decay: float = 0.0
    nesterov: bool = False
    dampening: float = 0.0

    def __post_init__(self) -> None:
        number("lr", self.lr, 0, math.inf)
        number("momentum", self.momentum, 0, 1)
        number("weight_decay", self.weight_decay, 0, math.inf)
        number("dampening", self.dampening, 0, 1)
        if self.nesterov and (self.momentum == 0 or self.dampening != 0):
            raise ArgumentError(
                f"nesterov=True needs momentum > 0 and dampening = 0, but got momentum={self.momentum} and "
                f"dampening={self.dampening}. Change these values or pass nesterov=False."
            )

    def begin(self, layer: Layer, memory: Memory) -> list[SGDState] | list[None]:
        """Allocate a momentum buffer for each parameter. Without momentum, every entry is None."""
        if not self.momentum:
            return [None] * len(layer.tensors)
        return [SGDState(buffer, initialized=memory.integers(1)) for buffer in _allocate_like(layer, memory)]

    def apply(self, tensors: list[Tensor], grads: list[Tensor], state: list[Any], lr: float) -> None:
        if not self.momentum and not self.weight_decay:  # Same result as sgd() below, without its overhead.
            for tensor, grad in zip(tensors, grads):
                tensor.add_(grad, alpha=-lr)
            return

        # On the first step, sgd() expects None and replaces it with a new momentum buffer.
        buffers = [slot.momentum if slot and slot.initialized[0] else None for slot in state]
        sgd(
            tensors,
            grads,
            buffers,
            foreach=False,
            fused=False,
            maximize=False,
            lr=lr,
            weight_decay=self.weight_decay,
            momentum=self.momentum,
            dampening=self.dampening,
            nesterov=self.nesterov,
        )
        for slot, buffer in zip(state, buffers):
            if slot and not slot.initialized[0]:
                slot.momentum.copy_(buffer)
                slot.initialized[0] = 1


class AdamWState(NamedTuple):
    """The state of AdamW for one parameter: moving averages of the gradient and its square, and the step count."""

    exp_avg: Tensor
    exp_avg_sq: Tensor
    step: Tensor


@dataclass(frozen=True)
class AdamW(Rule):
    """Adam with decoupled weight decay, as ``torch.optim.AdamW`` (Loshchilov and Hutter 2019, arXiv 1711.05101)."""

    lr: float = 1e-3
    betas: tuple[float, float] = (0.9, 0.999)
    eps: float = 1e-8
    weight_decay: float = 0.01

    def __post_init__(self) -> None:
        number("lr", self.lr, 0, math.inf)
        number("weight_decay", self.weight_decay, 0, math.inf)
        number("eps", self.eps, 0, math.inf)
        if not isinstance(self.betas, (tuple, list)) or len(self.betas) != 2:
            raise ArgumentError(f"betas={self.betas!r} is not allowed. Pass two numbers, such as (0.9, 0.999).")
        for beta in self.betas:
            number("betas", beta, 0, 1, open_high=True)

    def begin(self, layer: Layer, memory: Memory) -> list[AdamWState]:
        """Allocate both moment estimates and a step count for each parameter."""
        exp_avgs = _allocate_like(layer, memory)
        exp_avg_sqs = _allocate_like(layer, memory)
        return [AdamWState(avg, avg_sq, step=memory.zeros(())) for avg, avg_sq in zip(exp_avgs, exp_avg_sqs)]

    def apply(self, tensors: list[Tensor], grads: list[Tensor], state: list[Any], lr: float) -> None:
        adamw(
            tensors,
            grads,
            exp_avgs=[slot.exp_avg for slot in state],
            exp_avg_sqs=[slot.exp_avg_sq for slot in state],
            max_exp_avg_sqs=[],
            state_steps=[slot.step for slot in state],
            foreach=False,
            fused=False,
            amsgrad=False,
            maximize=False,
            lr=lr,
            beta1=self.betas[0],
            beta2=self.betas[1],
            weight_decay=self.weight_decay,
            eps=self.eps,
        )
