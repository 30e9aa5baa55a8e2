"""Optimizer steps on random tensors, which show what state an optimizer needs and whether it can be split by layer."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils._pytree import KeyPath, tree_leaves, tree_leaves_with_path, tree_map_only

from ..errors import ArgumentError
from ..host.process_state import RNG_LOCK
from ..weights.memory import Memory
from .blueprint import Blueprint, Member, cannot_split, get_attributes, get_options
from .describe import describe
from .state import StateEntry, get_layout, unpack_state

GRADIENT_SCALES = (1.0, 1e3, 1e-3, 10.0, 0.1, 1.0)  # One per step. The range triggers clipping inside an optimizer.
TRIAL_SIZE = 8  # Largest size of a dimension in `check_splittable`.
TRIAL_LR = 0.1  # Large enough that a different update is not lost to rounding.
NEGLIGIBLE_LR = 1e-8  # Keeps the copies in `find_weight_copies` equal to the weights.
COPY_TOLERANCE = 2 * torch.finfo(torch.bfloat16).eps  # The copy or the parameter may have been rounded.


class StepFailed(ArgumentError):
    """An exception from the optimizer's own ``step()`` in a trial."""


class Needs(NamedTuple):
    """The state and temporary copies that an optimizer needs to update one parameter.

    Attributes:
        layout: Its state, from `get_layout`.
        modifies_grad: Whether a step overwrites the gradient.
        replaces_state: Whether a step creates new state tensors instead of updating them in place.
        copies: The paths of the copies of the weights in the state, if these must follow merges.
    """

    layout: Any
    modifies_grad: bool
    replaces_state: bool
    copies: frozenset[KeyPath] = frozenset()


def find_needs(blueprint: Blueprint, member: Member, like: Tensor) -> Needs:
    """Take two steps on a tensor with the shape, strides, dtype and device of ``like``, and report what they needed."""
    with _isolated(like.device):
        parameter = torch.full_like(like, 0.5).requires_grad_()
        optimizer = _create_optimizer(blueprint, {member: parameter})
        grad = _draw_gradient(member, parameter, max(GRADIENT_SCALES))
        parameter.grad = grad
        version = grad._version
        checksum = _get_checksum(grad)  # A write through `.data` does not change the version.

        _step(optimizer)
        first = tree_leaves(optimizer.state[parameter])
        parameter.grad = grad
        _step(optimizer)
        state = optimizer.state[parameter]
        return Needs(
            layout=get_layout(state),
            modifies_grad=grad._version != version or _get_checksum(grad) != checksum,
            replaces_state=any(
                isinstance(new, Tensor) and new is not old for old, new in zip(first, tree_leaves(state))
            ),
        )


def find_weight_copies(blueprint: Blueprint, member: Member, like: Tensor) -> frozenset[KeyPath]:
    """Return the paths of the state tensors that equal the weights, if a step undoes a change of the weights.

    A copy that most steps ignore is left out. Lookahead's slow weights, for example, follow the weights by themselves.

    Raises:
        ArgumentError: If the optimizer restores the weights from its state, but none of its tensors equals them.
    """
    blueprint = blueprint.rescale(max(group["lr"] for group in blueprint.groups), NEGLIGIBLE_LR)
    try:  # A new optimizer's copies still equal the weights, unlike those of one that has been trained.
        return _try_merge(blueprint, replace(member, state={}), like)
    except StepFailed:  # The optimizer needs the state that its constructor has created.
        return _try_merge(blueprint, member, like)


def _try_merge(blueprint: Blueprint, member: Member, like: Tensor) -> frozenset[KeyPath]:
    """Take a step from random weights, negate them as a merge might, and take another step."""
    with _isolated(like.device):
        weights = torch.empty_like(like).uniform_(100, 200)  # Far above a step, even if the optimizer ignores its rate.
        parameter = weights.clone().requires_grad_()
        optimizer = _create_optimizer(blueprint, {member: parameter})
        parameter.grad = _draw_gradient(member, parameter, 1.0)
        _step(optimizer)
        state = tree_leaves_with_path(optimizer.state[parameter])
        copies = frozenset(path for path, value in state if _is_copy(value, parameter))

        unmerged = parameter.clone()
        parameter.data = -weights  # Not in place, because the parameter may now alias the copy.
        parameter.grad = _draw_gradient(member, parameter, 1.0)
        _step(optimizer)
        if _is_copy(parameter, -weights):
            return frozenset()
        if not copies and _is_copy(parameter, unmerged):
            raise ArgumentError(
                f"optimizer={blueprint.cls.__name__} overwrites the weights from its state, which would undo the other "
                "workers' updates. Store its copy of the weights as one unscaled tensor, or use SyncSGD or DDP."
            )
        return copies


def _is_copy(value: Any, weights: Tensor) -> bool:
    """Return whether a value has the same elements as ``weights`` up to rounding, in any shape, dtype and device."""
    if not isinstance(value, Tensor) or value.is_sparse or value.numel() != weights.numel():
        return False
    return torch.allclose(value.to(weights).flatten(), weights.flatten(), rtol=COPY_TOLERANCE, atol=0)


def check_splittable(blueprint: Blueprint) -> None:
    """Check on a few small CPU tensors that updating parameters one by one equals updating them together.

    Raises:
        StepFailed: If the optimizer cannot take a step at all.
        ArgumentError: If it cannot be split by layer.
    """
    counts: Counter[Any] = Counter()
    members = []
    for member in blueprint.members.values():
        kind = (member.group, len(member.shape), member.dtype, member.is_sparse)
        if member.is_trainable and counts[kind] < 2:
            counts[kind] += 1
            members.append(member)
    if not members:
        return

    groups = [{**group, "capturable": False} for group in blueprint.groups]  # The CPU does not support it.
    blueprint = replace(blueprint, groups=groups).rescale(max(group["lr"] for group in groups), TRIAL_LR)
    try:
        _compare_steps(blueprint, [_shrink(member) for member in members])
    except StepFailed:  # The optimizer may need the real shapes, as a low-rank projection does.
        _compare_steps(blueprint, members)


def _compare_steps(blueprint: Blueprint, members: list[Member]) -> None:
    cpu = torch.device("cpu")
    with _isolated(cpu):
        together = {m: torch.randn(m.shape, dtype=m.dtype, device=cpu, requires_grad=True) for m in members}
        apart = {member: parameter.clone().requires_grad_() for member, parameter in together.items()}
        grads = [{m: _draw_gradient(m, together[m], scale) for m in members} for scale in GRADIENT_SCALES]

        with _isolated(cpu):  # An optimizer that adds noise gets the same noise both times.
            _train_together(blueprint, together, grads)
        with _isolated(cpu):
            _train_apart(blueprint, apart, grads)

    for member in members:
        tolerance = 1e-2 if member.is_sparse else 1e-5  # Sparse state is stored as dense, which rounds differently.
        if not torch.allclose(apart[member], together[member], rtol=tolerance, atol=tolerance, equal_nan=True):
            raise cannot_split(
                blueprint.cls,
                f"uses statistics across parameters, such as a global norm: in a trial, '{member.name}' got a "
                "different update when it was updated alone",
            )


def _train_together(blueprint: Blueprint, parameters: dict[Member, Tensor], grads: list[dict[Member, Tensor]]) -> None:
    """Train as plain PyTorch does, and reject state that changes outside ``optimizer.state[parameter]``."""
    optimizer = _create_optimizer(blueprint, parameters)
    previous: dict[str, str] = {}
    for step_grads in grads:
        for member, parameter in parameters.items():
            parameter.grad = step_grads[member].clone()
        _step(optimizer)

        shared = {f"self.{key}": value for key, value in get_attributes(optimizer).items()}
        shared |= {f"self.state[{key!r}]": value for key, value in optimizer.state.items() if not torch.is_tensor(key)}
        for index, group in enumerate(optimizer.param_groups):
            shared |= {f"param_groups[{index}][{key!r}]": value for key, value in get_options(group).items()}
        for place, text in zip(shared, map(describe, shared.values())):
            if previous.setdefault(place, text) != text:
                raise cannot_split(blueprint.cls, f"keeps state for several parameters in {place}")


def _train_apart(blueprint: Blueprint, parameters: dict[Member, Tensor], grads: list[dict[Member, Tensor]]) -> None:
    """Train as a run does: with a new optimizer for each update, and with the state in `Memory`."""
    entries = {}
    for member, parameter in parameters.items():
        entries[member] = StateEntry.allocate(find_needs(blueprint, member, parameter).layout, Memory())
        if member.state:
            entries[member].write(unpack_state(member.state, parameter, blueprint.groups[member.group]))

    for step_grads in grads:
        for member, parameter in parameters.items():
            optimizer = blueprint.instantiate([(member, parameter)])
            if entries[member].is_set:
                optimizer.state[parameter] = entries[member].read()
            parameter.grad = step_grads[member]
            _step(optimizer)
            entries[member].write(optimizer.state[parameter])


def _shrink(member: Member) -> Member:
    """Cut a parameter and its state down to `TRIAL_SIZE` in each dimension."""
    state = tree_map_only(Tensor, lambda tensor: tensor[(slice(TRIAL_SIZE),) * tensor.dim()], member.state)
    return replace(member, shape=torch.Size(min(size, TRIAL_SIZE) for size in member.shape), state=state)


def _create_optimizer(blueprint: Blueprint, parameters: dict[Member, Tensor]) -> Optimizer:
    optimizer = blueprint.instantiate(parameters.items())
    for member, parameter in parameters.items():
        if member.state:
            optimizer.state[parameter] = unpack_state(member.state, parameter, blueprint.groups[member.group])
    return optimizer


def _draw_gradient(member: Member, parameter: Tensor, scale: float) -> Tensor:
    if not member.is_sparse:
        return torch.empty_like(parameter).uniform_(-scale, scale)
    rows = torch.empty_like(parameter[:TRIAL_SIZE]).uniform_(-scale, scale)
    return rows.to_sparse(1).sparse_resize_(parameter.shape, 1, parameter.dim() - 1)


def _get_checksum(grad: Tensor) -> Any:
    return (grad._values() if grad.is_sparse else grad).mean().item()


def _step(optimizer: Optimizer) -> None:
    sparse = [
        name
        for group in optimizer.param_groups
        for name, parameter in zip(group["param_names"], group["params"])
        if parameter.grad.is_sparse
    ]
    try:
        optimizer.step()
    except Exception as error:
        if sparse:
            fix = f"Parameter '{sparse[0]}' has sparse gradients: use torch.optim.SparseAdam for it, or sparse=False."
        else:
            fix = "It must be able to update any subset of its parameters, without a closure."
        raise StepFailed(
            f"optimizer={type(optimizer).__name__} failed in a trial step with {error!r}. {fix}"
        ) from error


@contextmanager
def _isolated(device: torch.device) -> Iterator[None]:
    """Seed the CPU's generator, and restore it and the generator of ``device`` on exit."""
    devices = [] if device.type == "cpu" else [device]
    with RNG_LOCK, torch.random.fork_rng(devices, device_type=device.type), torch.no_grad():
        torch.default_generator.manual_seed(0)
        yield
