"""Optimizers that update one layer at a time, with the same results as ``torch.optim``.

An optimizer (a `Rule`) updates a layer's storage in place: ``x^l -= lr * opt(g^l)``. Its state, such as momentum,
belongs to the layer. All threads that update one replica therefore share the state like the weights, without a lock.

`minilayup.optimizers` turns any per-parameter ``torch.optim`` optimizer into a `Rule`. To write one directly, subclass
`Rule` as a frozen dataclass, implement `Rule.begin` and `Rule.apply`, and pass an instance to ``train(rule=...)``.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, fields, replace
from operator import attrgetter
from types import NoneType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim.adamw import adamw
from torch.utils.weak import WeakIdKeyDictionary

from .errors import ArgumentError, check_type, number
from .schedules import Constant, Cosine, Schedule, Step, WarmUp
from .weights.hooks import Grads
from .weights.memory import Memory
from .weights.replica import Layer

__all__ = ["SGD", "AdamW", "Constant", "Cosine", "Rule", "Schedule", "Step", "WarmUp"]

STEP_TABLE_SIZE = 1024  # Step counts that one kernel creates on a GPU, see `_get_device_steps`.
_ONE = torch.ones((), dtype=torch.float32, device="cpu")  # Adding a Python number would create a tensor each time.
_is_sparse = attrgetter("is_sparse")
_get_dtype = attrgetter("dtype")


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
        self._apply_used(layer.tensors, grads, layer.state if state is None else state, lr)
        if layer.steps is not None:
            layer.steps.add_(layer.flat)

    def step_all(
        self, layers: Sequence[Layer], grads_per_layer: Sequence[Grads], lr: float, states: Sequence[Any] | None = None
    ) -> None:
        """Update several layers of one replica, with the same result as `step` on each.

        Args:
            layers: Layers to update in place.
            grads_per_layer: Gradients of each layer.
            lr: Scheduled learning rate.
            states: Thread-private optimizer state of each layer. Defaults to the shared state.
        """
        can_join = self._can_join_layers()
        by_dtype: dict[torch.dtype, tuple[list[Tensor], Grads, list[Any]]] = {}  # A fused kernel takes one dtype.
        for layer, grads, state in zip(layers, grads_per_layer, states or [None] * len(layers), strict=True):
            if can_join and layer.steps is None:
                all_tensors, all_grads, all_state = by_dtype.setdefault(layer.flat.dtype, ([], [], []))
                all_tensors += layer.tensors
                all_grads += grads
                all_state += layer.state if state is None else state
            else:
                self.step(layer, grads, lr, state)
        for all_tensors, all_grads, all_state in by_dtype.values():
            self._apply_used(all_tensors, all_grads, all_state, lr)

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

    def _can_join_layers(self) -> bool:
        """Return whether one call of `apply` may update several layers. A user's subclass may rely on getting one."""
        return type(self) in (SGD, AdamW)

    def _apply_used(self, tensors: list[Tensor], grads: Grads, state: Any, lr: float) -> None:
        if NoneType in map(type, grads):  # `None in grads` would compare tensors, at 30 µs each.
            used = [index for index, grad in enumerate(grads) if grad is not None]
            tensors = [tensors[index] for index in used]
            grads = [grads[index] for index in used]
            state = [state[index] for index in used]
        if grads:
            self.apply(tensors, grads, state, lr)  # type: ignore[arg-type]


def _is_fusing(fused: bool | None, tensor: Tensor) -> bool:
    """Return whether to update many parameters per kernel. By default, only GPUs do."""
    return not (tensor.is_cpu or tensor.is_mps) if fused is None else fused


def match_layout(tensor: Tensor, grad: Tensor) -> Tensor:
    """Return a dense gradient with the strides and dtype of its parameter, copying it only if they differ.

    Fused kernels pair elements by their position in memory, and the CPU kernels do not check the strides.
    """
    if grad.dtype is tensor.dtype and (
        grad.stride() == tensor.stride()
        or all(size == 1 or a == b for size, a, b in zip(tensor.shape, tensor.stride(), grad.stride()))
    ):
        return grad
    return torch.empty_like(tensor).copy_(grad)


def match_layouts(tensors: list[Tensor], grads: list[Tensor]) -> list[Tensor]:
    """Apply `match_layout` to several gradients. Usually all match, which takes no Python call per tensor to see."""
    for get in (Tensor.stride, _get_dtype):
        if list(map(get, grads)) != list(map(get, tensors)):
            return list(map(match_layout, tensors, grads))
    return grads


def _format_rule(rule: SGD | AdamW) -> str:
    """Return the ``repr`` of a dataclass, with ``fused`` only if it is set. Stored results contain this text."""
    names = [item.name for item in fields(rule) if item.name != "fused" or rule.fused is not None]
    arguments = ", ".join(f"{name}={getattr(rule, name)!r}" for name in names)
    return f"{type(rule).__qualname__}({arguments})"


def _allocate_like(layer: Layer, memory: Memory) -> list[Tensor]:
    """Allocate one tensor of zeros per parameter of a layer, in a single buffer."""
    return layer.over(memory.zeros_like(layer.flat))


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

    Attributes:
        fused: Whether to update all parameters of a step in one kernel, which is faster and rounds differently.
            Defaults to True on GPUs and False on the CPU.
    """

    lr: float = 0.05
    momentum: float = 0.0
    weight_decay: float = 0.0
    nesterov: bool = False
    dampening: float = 0.0
    fused: bool | None = field(default=None, kw_only=True, repr=False)

    def __repr__(self) -> str:
        return _format_rule(self)

    def __post_init__(self) -> None:
        check_type("fused", self.fused, bool | None, "True, False or None")
        number("lr", self.lr, low=0)
        number("momentum", self.momentum, 0, 1)
        number("weight_decay", self.weight_decay, low=0)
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
        if self.momentum and state[0] is None:
            raise ArgumentError("The momentum was 0 when training began, so it has no buffer. Start it above 0.")

        if not _is_fusing(self.fused, tensors[0]):
            return self._apply_each(tensors, grads, state, lr)

        # One kernel takes only dense gradients, and either initializes all momentum buffers or none.
        is_first_step = bool(self.momentum) and not state[0].initialized[0]
        buffers = [slot.momentum for slot in state if slot.initialized[0] != is_first_step] if self.momentum else []
        if any(map(_is_sparse, grads)) or (self.momentum and len(buffers) < len(state)):
            return self._apply_separately(tensors, grads, state, lr)
        dense = match_layouts(tensors, grads)

        if tensors[0].dtype.is_complex:  # Tensor.is_complex() would release the GIL.
            tensors, dense, buffers = map(_view_as_real, (tensors, dense, buffers))
        torch._fused_sgd_(
            tensors,
            dense,
            buffers,
            weight_decay=self.weight_decay,
            momentum=self.momentum,
            lr=lr,
            dampening=self.dampening,
            nesterov=self.nesterov,
            maximize=False,
            is_first_step=is_first_step,
        )
        if is_first_step:
            for slot in state:
                slot.initialized[0] = 1

    def for_sparse(self, names: Collection[str]) -> Rule:
        if names and self.weight_decay and type(self).apply is SGD.apply:
            raise ArgumentError(
                f"Parameter '{min(names)}' has sparse gradients, which do not support weight decay. Pass "
                "weight_decay=0, exempt it in a parameter group of optimizer=, or create it with sparse=False."
            )
        return self

    def _apply_each(self, tensors: list[Tensor], grads: list[Tensor], state: list[Any], lr: float) -> None:
        """Run the operations of ``torch.optim.SGD``, which would allocate its own buffers on the first step."""
        if not self.momentum and not self.weight_decay:
            torch._foreach_add_(tensors, grads, alpha=-lr)
            return

        for tensor, grad, slot in zip(tensors, grads, state):
            if grad.is_sparse:
                grad = grad.to_dense()  # Momentum moves every row.
            if self.weight_decay:
                grad = grad.add(tensor, alpha=self.weight_decay)
            if self.momentum:
                if slot.initialized[0]:
                    slot.momentum.mul_(self.momentum).add_(grad, alpha=1 - self.dampening)
                else:
                    slot.momentum.copy_(grad)
                    slot.initialized[0] = 1
                grad = grad.add(slot.momentum, alpha=self.momentum) if self.nesterov else slot.momentum
            tensor.add_(grad, alpha=-lr)

    def _apply_separately(self, tensors: list[Tensor], grads: list[Tensor], state: list[Any], lr: float) -> None:
        """Update parameters that cannot share a kernel. Dense ones still use the fused kernel."""
        apply = SGD._apply_each if len(tensors) == 1 else SGD.apply
        for tensor, grad, slot in zip(tensors, grads, state):
            apply(self, [tensor], [grad], [slot], lr)


def _view_as_real(tensors: list[Tensor]) -> list[Tensor]:
    """View complex tensors as pairs of real numbers, since fused kernels take only those."""
    return [torch.view_as_real(tensor.resolve_conj()) for tensor in tensors]


class AdamWState(NamedTuple):
    """The state of AdamW for one parameter.

    Attributes:
        exp_avg: Moving average of the gradient.
        exp_avg_sq: Moving average of its square.
        step: Step count. It is always on the CPU, so checkpoints do not depend on the device or on ``fused``.
    """

    exp_avg: Tensor
    exp_avg_sq: Tensor
    step: Tensor


# For each `AdamWState.step` and CUDA stream, the first count of a table and the table. This is a cache, not state.
_STEP_TABLES: Any = WeakIdKeyDictionary()


def _get_device_steps(state: list[AdamWState], device: torch.device) -> list[Tensor]:
    """Return the step counts as scalars on a GPU, where the fused kernel reads them.

    Counting on the GPU would launch a second kernel for each layer. The scalars are instead views of a read-only table
    of consecutive counts. Each stream creates its own table, so neither reading nor freeing it needs synchronization.
    """
    stream = torch.accelerator.current_stream(device.index).stream_id
    counts = [int(slot.step) for slot in state]
    scalars = {}
    for count, slot in dict(zip(counts, state)).items():
        tables = _STEP_TABLES.setdefault(slot.step, {})
        start, table = tables.get(stream, (0, None))
        if table is None or not start <= count < start + STEP_TABLE_SIZE:
            start = count
            table = torch.arange(start, start + STEP_TABLE_SIZE, dtype=torch.float32, device=device)
            tables[stream] = (start, table)
        scalars[count] = table[count - start]
    return [scalars[count] for count in counts]


@dataclass(frozen=True)
class AdamW(Rule):
    """Adam with decoupled weight decay, as ``torch.optim.AdamW`` (Loshchilov and Hutter 2019, arXiv 1711.05101).

    Attributes:
        fused: Whether to update all parameters of a step in one kernel, which is faster and rounds differently.
            Defaults to True on GPUs and False on the CPU.
    """

    lr: float = 1e-3
    betas: tuple[float, float] = (0.9, 0.999)
    eps: float = 1e-8
    weight_decay: float = 0.01
    fused: bool | None = field(default=None, kw_only=True, repr=False)

    def __repr__(self) -> str:
        return _format_rule(self)

    def __post_init__(self) -> None:
        check_type("fused", self.fused, bool | None, "True, False or None")
        number("lr", self.lr, low=0)
        number("weight_decay", self.weight_decay, low=0)
        number("eps", self.eps, low=0)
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
        exp_avgs = [slot.exp_avg for slot in state]
        exp_avg_sqs = [slot.exp_avg_sq for slot in state]
        steps = [slot.step for slot in state]
        options: dict[str, Any] = {
            "lr": lr,
            "beta1": self.betas[0],
            "beta2": self.betas[1],
            "weight_decay": self.weight_decay,
            "eps": self.eps,
            "amsgrad": False,
            "maximize": False,
        }
        if not _is_fusing(self.fused, tensors[0]):
            adamw(tensors, grads, exp_avgs, exp_avg_sqs, [], steps, foreach=False, fused=False, **options)
            return

        torch._foreach_add_(steps, [_ONE] * len(steps))
        if not tensors[0].is_cpu:
            steps = _get_device_steps(state, tensors[0].device)
        grads = match_layouts(tensors, grads)
        if tensors[0].dtype.is_complex:
            tensors, grads, exp_avgs, exp_avg_sqs = map(_view_as_real, (tensors, grads, exp_avgs, exp_avg_sqs))
        torch._fused_adamw_(tensors, grads, exp_avgs, exp_avg_sqs, [], steps, **options)

    def for_sparse(self, names: Collection[str]) -> Rule:
        if names and type(self).apply is AdamW.apply:
            raise ArgumentError(
                f"Parameter '{min(names)}' has sparse gradients, which AdamW does not support. Use rules.SGD, give it "
                "to torch.optim.SparseAdam in optimizer=, or create it with sparse=False."
            )
        return self
