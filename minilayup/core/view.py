"""Views: modules that share a replica's weights but have their own gradients and hooks.

Autograd accumulates into the ``.grad`` of a parameter object. If two threads ran the same module, each would see the
other's gradients. So each batch in flight uses one `View`, whose parameters are new objects on the same memory, much
as ``Tensor.view`` returns a new tensor on the same memory.
"""

from __future__ import annotations

import copy
import threading
import weakref
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from .hooks import GradientHooks, Grads, copy_hooks, is_checkpointed
from .replica import Layer, Replica

Loss = Callable[[nn.Module, Any], Tensor]
LayerCallback = Callable[["View", Layer, Grads], None]


class View:
    """A module that computes with a replica's weights, for one batch at a time: `forward`, then `backward`.

    Args:
        replica: Replica whose weights the view reads.
        loss: Function ``(module, batch)`` that returns a scalar tensor.
        on_layer: Callback ``(view, layer, grads)`` that receives the gradients of each layer.
        update: When to call ``on_layer``. "layer": during the backward pass, as soon as the layer's gradients exist.
            "block": after the backward pass, like ``optimizer.step()``.
        weights: Weights for the backward pass. "live": the newest ones, which other threads may have updated since the
            forward pass. "stashed": a copy that is made before the forward pass and used for both.

    Attributes:
        module: The view's copy of the model.
        leaves: The trainable parameters of ``module``, grouped by layer. They are the leaves of the autograd graph.
        pass_lock: Lock for the passes of a model with activation checkpointing, which rewinds the RNG of all threads.
    """

    pass_lock: Any = nullcontext()
    _state: State | None = None

    def __init__(
        self, replica: Replica, loss: Loss, on_layer: LayerCallback, update: str = "layer", weights: str = "live"
    ) -> None:
        self.replica = replica
        self.layers = replica.layers
        self._loss = loss
        self._on_layer = on_layer
        self._stash = [layer.flat.clone() for layer in self.layers] if weights == "stashed" else []
        self.leaves = self._create_leaves()

        # The copy gets the new leaves, and shares the replica's buffers and frozen parameters.
        replacements = {id(tensor): tensor for tensor in (*replica.module.parameters(), *replica.module.buffers())}
        for layer, leaves in zip(self.layers, self.leaves):
            replacements.update(zip(map(id, layer.parameters), leaves))
        self.module = self._copy_module(replacements)
        self._hooks = self._register_hooks(update)

        self._locations = []  # Where each parameter must stay. For a trainable one, that includes its memory address.
        for module in self.module.modules():
            for name, tensor in module.named_parameters(recurse=False):
                self._locations.append((module, name, tensor, tensor.data_ptr() if tensor.requires_grad else None))
            if isinstance(module, nn.RNNBase):  # With cuDNN, this method would move the weights out of the replica.
                module.flatten_parameters = partial(bool)  # type: ignore[assignment]  # Does nothing.

    def forward(self, batch: Any) -> Tensor:
        """Run the forward pass of a batch, and return the loss to pass to `backward`."""
        self._hooks.rewind()
        self._copy_to_stash()
        is_first = self._state is None
        self._state = self._state or State(self.module)
        thread = threading.current_thread().name
        if (latest := self.replica.states.get(thread, self._state)) is not self._state:
            self._state.take(latest)  # The thread has changed views, as in PD-ASGD.
        self.replica.states[thread] = self._state
        with self.pass_lock, self._state.lock:
            loss = self._loss(self.module, batch)
        if is_first and not is_checkpointed(loss):
            self.pass_lock = nullcontext()  # From now on, the passes overlap with those of other views.
        self._check_locations()
        return loss

    def backward(self, loss: Tensor) -> None:
        """Run the backward pass, and call ``on_layer`` for each layer that has gradients."""
        with self.pass_lock:
            loss.backward()
        self._hooks.finish()

    def _create_leaves(self) -> list[list[nn.Parameter]]:
        leaves = []
        for index, layer in enumerate(self.layers):
            tensors = layer.unflatten(self._stash[index]) if self._stash else layer.tensors
            # Autograd rejects a tensor that was modified between forward and backward, which is what asynchronous SGD
            # does: its gradient mixes old activations with new weights. .data shares the memory, but not that check.
            leaves.append([nn.Parameter(tensor.data) for tensor in tensors])
        return leaves

    def _copy_module(self, replacements: dict[int, Tensor]) -> nn.Module:
        """Copy the replica's module. A tensor whose ``id`` is in ``replacements`` is replaced instead of copied."""
        return copy_hooks(self.replica.module, copy.deepcopy(self.replica.module, memo=replacements))

    def _register_hooks(self, update: str) -> GradientHooks:
        view = weakref.proxy(self)  # A reference cycle would keep the replica alive.
        names = [layer.name for layer in self.layers]
        return GradientHooks(self.leaves, names, lambda index, grads: view._on_gradients(index, grads), update)

    def _copy_to_stash(self) -> None:
        for stash, layer in zip(self._stash, self.layers):
            stash.copy_(layer.flat)

    def _on_gradients(self, index: int, grads: Grads) -> None:
        self._on_layer(self, self.layers[index], grads)

    def _check_locations(self) -> None:
        """Check that the forward pass has left the module's parameters in the replica, where the updates go."""
        for module, name, tensor, address in self._locations:
            if getattr(module, name) is not tensor or (address and tensor.data_ptr() != address):
                raise RuntimeError(
                    f"The forward pass moved {type(module).__name__}.{name} out of the replica's memory, so its new "
                    "values are lost. Change it in place, with .data.copy_(), instead of assigning to it."
                )


class State:
    """What a view's passes change outside the weights, such as a step counter. A forward pass holds ``lock``."""

    def __init__(self, model: nn.Module) -> None:
        self.model, self.lock = model, threading.RLock()
        self.owners: list[Any] = list(map(vars, _find_objects([model, *map(vars, model.modules())])))
        self._parts = [{k for k, v in owner.items() if callable(v) or _find_objects(v)} for owner in self.owners]

    def take(self, source: State) -> None:
        """Adopt the data of another view. Containers are new, but their items are not, because a log can be long."""
        copies: dict[int, Any] = {}  # Two attributes may refer to one container.
        with source.lock:
            for mine, theirs, parts in zip(self.owners, source.owners, self._parts):
                for key in theirs.keys() - parts:
                    value = theirs[key]
                    mine[key] = copies.setdefault(id(value), value.copy()) if isinstance(value, dict | list) else value

    def copy_model(self) -> nn.Module:
        """Return a copy of the view's model, which shares only the items of long lists."""
        with self.lock, _DetachActivations():
            logs = [v for owner in self.owners for v in owner.values() if type(v) is list and len(v) > 1000]
            return copy.deepcopy(self.model, {id(log): log.copy() for log in logs})


class _DetachActivations(TorchFunctionMode):
    """A mode in which ``deepcopy`` accepts a tensor that is part of a graph, such as a stored attention map."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return args[0].detach().clone() if function is Tensor.__deepcopy__ else function(*args, **kwargs or {})


def _find_objects(value: Any) -> list[Any]:
    """Return the modules, parameters and other objects in a value that each copy of a model has for itself."""
    if isinstance(value, (dict, list, tuple)):
        return [x for item in (value.values() if isinstance(value, dict) else value) for x in _find_objects(item)]
    is_object = hasattr(value, "__dict__") and type(value) is not Tensor
    return [value] if is_object and (isinstance(value, nn.Module) or copy.copy(value) is not value) else []
