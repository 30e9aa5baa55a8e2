"""Descriptions of ``torch.optim`` optimizers that refer to parameters by name, so that they apply to any replica."""

import inspect
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from ..errors import ArgumentError, get_signature, number
from .describe import describe, fingerprint
from .state import pack_state

Options = dict[str, Any]  # The hyperparameters of a parameter group.


@dataclass(frozen=True, eq=False)
class Member:
    """A parameter of an optimizer.

    Attributes:
        name: Qualified name in the model.
        group: Index of its parameter group.
        shape: Shape of the parameter.
        dtype: Dtype of the parameter.
        attributes: Python attributes of the parameter, which some optimizers read.
        state: State before training, from `pack_state`.
        is_trainable: Whether it required a gradient when the optimizer was created.
        is_sparse: Whether its gradients are sparse.
    """

    name: str
    group: int
    shape: torch.Size
    dtype: torch.dtype
    attributes: dict[str, Any]
    state: dict[str, Any]
    is_trainable: bool = True
    is_sparse: bool = False


@dataclass(frozen=True, eq=False)
class Blueprint:
    """Everything that an optimizer holds, except for the parameters themselves.

    Attributes:
        cls: Class of the optimizer.
        attributes: Its instance attributes, without ``state`` and ``param_groups``.
        groups: Hyperparameters of each parameter group.
        members: Its parameters, by name.
        is_merged: Whether anything but this optimizer changes the weights during training, as gossip does.
    """

    cls: type[Optimizer]
    attributes: dict[str, Any]
    groups: list[Options]
    members: dict[str, Member]
    is_merged: bool = False

    def __repr__(self) -> str:
        groups = [", ".join(f"{key}={describe(value)}" for key, value in group.items()) for group in self.groups]
        members = [(member.name, member.group, member.state) for member in self.members.values()]
        attributes = _omit(self.attributes, "defaults")
        return f"{self.cls.__name__}({'; '.join(groups)}) #{fingerprint([sorted(members), attributes])}"

    def instantiate(self, parameters: Iterable[tuple[Member, Tensor]] = ()) -> Optimizer:
        """Create the optimizer for some of its parameters, without state. Like unpickling, this skips ``__init__``."""
        groups: dict[int, Options] = {}
        for member, parameter in parameters:
            if member.group not in groups:
                groups[member.group] = {**self.groups[member.group], "params": [], "param_names": []}
            groups[member.group]["params"].append(parameter)
            groups[member.group]["param_names"].append(member.name)
            if member.attributes:
                vars(parameter).update(member.attributes)

        optimizer = object.__new__(self.cls)
        vars(optimizer).update(self.attributes, state=defaultdict(dict), param_groups=list(groups.values()))
        return optimizer

    def rescale(self, old: float, new: float) -> Blueprint:
        """Multiply each learning rate by ``new / old``. A rate of ``old`` becomes exactly ``new``."""

        def scale(options: Options) -> Options:
            # Schedulers start from "initial_lr" if a loaded state dict has one, and some read `defaults`.
            rates = {key: options[key] for key in ("lr", "initial_lr") if isinstance(options.get(key), (int, float))}
            return options | {key: new if old in (lr, 0) else lr * (new / old) for key, lr in rates.items()}

        attributes = {**self.attributes, "defaults": scale(self.attributes["defaults"])}
        return replace(self, attributes=attributes, groups=list(map(scale, self.groups)))

    def with_sparse(self, names: Iterable[str]) -> Blueprint:
        """Return a copy in which exactly the named parameters have sparse gradients."""
        sparse = set(names)
        members = {name: replace(member, is_sparse=name in sparse) for name, member in self.members.items()}
        return replace(self, members=members)


def _omit(items: Mapping[str, Any], *keys: str) -> dict[str, Any]:
    return {key: value for key, value in items.items() if key not in keys}


def get_options(group: Mapping[str, Any]) -> Options:
    """Return the hyperparameters of an entry of ``optimizer.param_groups``."""
    return _omit(group, "params", "param_names")


def get_attributes(optimizer: Optimizer) -> dict[str, Any]:
    """Return an optimizer's instance attributes, without ``state`` and ``param_groups``."""
    return _omit(vars(optimizer), "state", "param_groups")


def get_arguments(factory: Any) -> Mapping[str, inspect.Parameter]:
    """Return the arguments of a user's class or function, and report a misspelled keyword of a `partial`."""
    try:
        return get_signature(factory).parameters
    except ValueError as error:
        raise ArgumentError(f"{factory!r} cannot be called: {error.__cause__ or error}. Check its arguments.") from None


def cannot_split(cls: type[Optimizer], reason: str) -> ArgumentError:
    """Return the error for an optimizer that needs the whole model. ``reason`` follows "because it"."""
    return ArgumentError(
        f"optimizer={cls.__name__} cannot be split by layer, because it {reason}. Pass an optimizer that updates each "
        "parameter from its own gradient and self.state[parameter], such as torch.optim.AdamW."
    )


def capture(optimizer: Optimizer, names: Mapping[Tensor, str]) -> Blueprint:
    """Describe an optimizer without modifying it. ``names`` has the name of each parameter that it may contain."""
    _check_is_self_contained(optimizer)
    groups = []
    members = {}
    for index, group in enumerate(optimizer.param_groups):
        groups.append({**get_options(group), "lr": number(f"param_groups[{index}]['lr']", group.get("lr"), low=0)})
        for parameter in group["params"]:
            if parameter not in names:
                raise ArgumentError(
                    f"optimizer= contains a tensor of shape {list(parameter.shape)} that is not a parameter of the "
                    "model. If it belongs to the loss, put the model and the loss in one module. Otherwise, pass a "
                    "function of the model, such as lambda model: torch.optim.AdamW(model.parameters())."
                )
            members[names[parameter]] = Member(
                name=names[parameter],
                group=index,
                shape=parameter.shape,
                dtype=parameter.dtype,
                attributes={key: value for key, value in vars(parameter).items() if not _has_parameters(value)},
                state=pack_state(optimizer.state.get(parameter, {}), parameter),
                is_trainable=parameter.requires_grad,
            )

    # Hooks and a scheduler's wrapper of step() act on the original optimizer, so copies must not call them.
    attributes = _omit(get_attributes(optimizer), "step")
    attributes |= {key: {} for key in attributes if key.startswith("_optimizer_") and key.endswith("_hooks")}
    return Blueprint(type(optimizer), attributes, groups, members)


def _check_is_self_contained(optimizer: Optimizer) -> None:
    """Reject an optimizer whose step depends on something that a `Blueprint` would lose."""
    cls = type(optimizer)
    try:
        get_signature(cls.step).bind(optimizer)
    except TypeError as error:
        raise cannot_split(cls, f"needs a closure or another input from the whole model in step() ({error})") from None

    for container in (get_attributes(optimizer), *map(get_options, optimizer.param_groups)):
        for key, value in container.items():
            if _has_parameters(value):
                raise cannot_split(cls, f"refers to parameters or to another optimizer in {key!r}")
    if not all(isinstance(key, Tensor) for key in optimizer.state):
        raise cannot_split(cls, "keeps state that belongs to no parameter")


def _has_parameters(value: Any) -> bool:
    """Return whether a value is or contains a parameter, a module or an optimizer."""
    keys = list(value) if isinstance(value, (Mapping, set, frozenset)) else []
    return any(isinstance(leaf, (nn.Parameter, nn.Module, Optimizer)) for leaf in tree_leaves([value, keys]))
