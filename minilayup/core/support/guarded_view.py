"""The `View` that `train` uses, which is also right for unusual models."""

import copy
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor, nn

from ..gpu import GPUView
from ..replica import Replica
from ..threads import ThreadGroup
from ..view import View
from .checkpointing import Mode, RewindGuard, Turns
from .model_state.attributes import ModelCopy
from .model_state.result import ThreadStates, copy_with_state
from .model_state.tracking import ThreadState, ViewState


class Guards:
    """The state that the guarded views of one run share.

    Attributes:
        model: The user's model.
        turns: The turns that the threads take for activation checkpointing.
    """

    def __init__(self, model: nn.Module, threads: ThreadGroup) -> None:
        self.model = model
        self.turns = Turns(threads.lock)
        self._states: dict[Replica, ThreadStates] = {}
        self._is_finished = False

    @contextmanager
    def enable(self, num_threads: int) -> Iterator[None]:
        """Enclose the time in which the threads train."""
        if num_threads == 1:
            self.turns.use_single_thread()
        yield
        self._is_finished = True

    def copy_with_state(self, replicas: Sequence[Replica]) -> nn.Module:
        """Return a new model with the first thread's attributes, and the replicas' mean BatchNorm statistics."""
        return copy_with_state(replicas, self._states, self._is_finished)

    def get_state(self, replica: Replica) -> ThreadState:
        """Return the calling thread's model state for a replica."""
        states = self._states.setdefault(replica, {})
        name = threading.current_thread().name
        if name not in states:
            states[name] = ThreadState(partial(_copy_attributes, replica.module))
        return states[name]


class _Place(NamedTuple):
    """The place where a parameter must stay. For a trainable one, that includes its memory address."""

    module: nn.Module
    name: str
    parameter: nn.Parameter
    address: int | None


class GuardedView(View):
    """A `View` that keeps the model's attributes and gradient hooks, and supports activation checkpointing.

    The arguments after ``guards`` are those of `View`.
    """

    def __init__(self, guards: Guards, *args: Any) -> None:
        super().__init__(*args)
        self._guards = guards
        self._rewind_guard = RewindGuard(self.layers[0].flat.device)
        self._places = _list_places(self.module)
        _copy_gradient_hooks(guards.model, self.module)
        _disable_flattening(self.module)
        self._state = ViewState(ModelCopy(self.module))

    def forward(self, batch: Any) -> Tensor:
        turns = self._guards.turns
        with turns.lock:
            if turns.mode is Mode.UNDECIDED:
                loss = turns.decide(partial(self._forward_with_state, batch))
            else:
                loss = self._forward_with_state(batch)
        _check_places(self._places)
        return loss

    def backward(self, loss: Tensor) -> None:
        turns = self._guards.turns
        context = self._rewind_guard if turns.mode is Mode.CONCURRENT else turns.lock
        with context:
            super().backward(loss)

    def _forward_with_state(self, batch: Any) -> Tensor:
        thread_state = self._guards.get_state(self.replica)
        compute = partial(super().forward, batch)
        return thread_state.run_forward(self._state, compute)


class GuardedGPUView(GPUView, GuardedView):
    """A `GuardedView` on a GPU. It takes ``stream`` and ``side_streams``, then the arguments of `GuardedView`."""


def _copy_attributes(module: nn.Module) -> ModelCopy:
    """Return a copy of a module that shares its parameters and buffers."""
    shared = {id(tensor): tensor for tensor in (*module.parameters(), *module.buffers())}
    return ModelCopy(copy.deepcopy(module, memo=shared))


def _copy_gradient_hooks(model: nn.Module, module: nn.Module) -> None:
    """Give a copy of a model the hooks from ``Tensor.register_hook``, which ``deepcopy`` omits."""
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and parameter._backward_hooks:
            for hook in parameter._backward_hooks.values():
                module.get_parameter(name).register_hook(hook)


def _disable_flattening(model: nn.Module) -> None:
    """Make ``flatten_parameters()`` do nothing. With cuDNN, it would move an RNN's weights out of the replica."""
    for module in model.modules():
        if isinstance(module, nn.RNNBase):
            vars(module)["flatten_parameters"] = _noop  # Unlike a lambda, this can be pickled.


def _noop() -> None:
    pass


def _list_places(model: nn.Module) -> list[_Place]:
    places = []
    for module in model.modules():
        for name, parameter in module.named_parameters(recurse=False):
            address = parameter.data_ptr() if parameter.requires_grad else None
            places.append(_Place(module, name, parameter, address))
    return places


def _check_places(places: list[_Place]) -> None:
    """Check that a forward pass has left the parameters in the replica, where the updates go."""
    for module, name, parameter, address in places:
        is_replaced = module._parameters.get(name) is not parameter
        has_moved = address is not None and parameter.data_ptr() != address
        if is_replaced or has_moved:
            raise RuntimeError(
                f"The forward pass moved {type(module).__name__}.{name} out of the replica's memory, so its new "
                "values are lost. Change it in place, with .data.copy_(), instead of assigning to it."
            )
