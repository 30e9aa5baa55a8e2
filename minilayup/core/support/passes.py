"""The support for unusual models, which `Run.view` attaches to a view as one context around each pass."""

import copy
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

from torch import nn

from ..replica import Replica
from ..threads import ThreadGroup
from ..view import View
from .checkpointing import Mode, RewindGuard, Turns
from .flattening import disable_flattening
from .model_state.attributes import ModelCopy
from .model_state.result import ThreadStates, copy_with_state
from .model_state.tracking import ThreadState, ViewState


class ModelSupport:
    """One run's support for gradient hooks, recurrent layers, activation checkpointing and attributes that change.

    Attributes:
        turns: The turns that the threads take for activation checkpointing. A thread also loads a batch in its turn,
            because loading may draw random numbers.
    """

    def __init__(self, model: nn.Module, threads: ThreadGroup) -> None:
        self.turns = Turns(threads.lock)
        self._model = model
        self._states: dict[Replica, ThreadStates] = {}
        self._is_finished = False

    def attach(self, view: View) -> None:
        """Prepare a new view's module, and give the view its contexts for both passes."""
        _copy_gradient_hooks(self._model, view.module)
        disable_flattening(view.module)
        contexts = _PassContexts(view, self.turns, self._states.setdefault(view.replica, {}))
        view.around_forward = contexts.around_forward
        view.around_backward = contexts.around_backward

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


class _PassContexts:
    """The contexts around the passes of one view. They do not refer to the view, which would keep it alive."""

    def __init__(self, view: View, turns: Turns, thread_states: ThreadStates) -> None:
        self._replica = view.replica
        self._turns = turns
        self._thread_states = thread_states
        self._rewind_guard = RewindGuard(view.layers[0].flat.device)
        self._places = _list_places(view.module)
        self._view_state = ViewState(ModelCopy(view.module))

    @contextmanager
    def around_forward(self) -> Iterator[None]:
        """Give the view the thread's attributes, and check afterward that the parameters are still in the replica."""
        with self._turns.around_forward(), self._get_thread_state().around_forward(self._view_state):
            yield
        _check_places(self._places)

    @contextmanager
    def around_backward(self) -> Iterator[None]:
        """Ensure that activation checkpointing either has its turn or cannot rewind the RNG."""
        with self._rewind_guard if self._turns.mode is Mode.CONCURRENT else self._turns.lock:
            yield

    def _get_thread_state(self) -> ThreadState:
        name = threading.current_thread().name
        if name not in self._thread_states:
            self._thread_states[name] = ThreadState(partial(_copy_attributes, self._replica.module))
        return self._thread_states[name]


class _Place(NamedTuple):
    """The place where a parameter must stay. For a trainable one, that includes its memory address."""

    module: nn.Module
    name: str
    parameter: nn.Parameter
    address: int | None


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
