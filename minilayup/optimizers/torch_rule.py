"""A `Rule` that runs ``torch.optim`` optimizers.

Each update creates a short-lived optimizer for aliases of the parameters that are due, hands it their state, and calls
its ``step()``. Threads therefore share the weights and the state, but never a ``.grad`` or a learning rate.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from importlib import import_module
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import KeyPath, tree_leaves, tree_map_with_path

from ..rules import Rule, match_layout
from ..weights.memory import Memory
from ..weights.replica import Layer
from .blueprint import Blueprint, Member
from .describe import describe
from .state import StateEntry, unpack_state
from .trial import Needs, check_splittable, find_needs, find_weight_copies


class Slot(NamedTuple):
    """The state of one parameter, with its name, the index of its optimizer and the findings of `Needs`.

    An optimizer that writes a copy of the weights, such as master weights, to the parameter would undo every merge.
    The slot therefore stores the *difference* between each copy and the weights, which a merge leaves valid.
    """

    entry: StateEntry
    name: str
    owner: int
    modifies_grad: bool
    replaces_state: bool
    copies: frozenset[KeyPath]

    def read(self, weights: Tensor) -> dict[str, Any]:
        """Return the state as the optimizer expects it for the given weights."""
        state: dict[str, Any] = self.entry.read()
        return self._shift_copies(state, weights, 1) if self.entry.header[1] else state

    def write(self, state: dict[str, Any], weights: Tensor) -> None:
        """Store the state, with its copies of ``weights`` as differences."""
        if self.copies:
            state = self._shift_copies(state, weights, -1)
            self.entry.header[1] = 1.0  # Marks the differences, because a checkpoint may have the copies themselves.
        self.entry.write(state)

    def _shift_copies(self, state: dict[str, Any], weights: Tensor, sign: int) -> dict[str, Any]:
        def shift(path: KeyPath, value: Any) -> Any:
            return value.add(weights.to(value).reshape(value.shape), alpha=sign) if path in self.copies else value

        return dict(tree_map_with_path(shift, state))


Update = tuple[Tensor, Tensor, Slot]  # A parameter, its gradient and its state.


@dataclass(frozen=True, eq=False)
class TorchRule(Rule):
    """One or more ``torch.optim`` optimizers with disjoint parameters. Other parameters are not updated.

    Attributes:
        lr: Learning rate of the first group that has a nonzero one. The other groups keep their ratio to it.
        blueprints: The optimizers.
    """

    blueprints: Sequence[Blueprint]
    _blueprint_lr: float  # The value of `lr` at which the groups have the rates that their blueprints state.
    _needs: dict[Any, Needs] = field(default_factory=dict)  # Replicas and equal layers share a trial.

    __eq__ = object.__eq__  # The inherited method compares only `lr`.
    __hash__ = object.__hash__

    @classmethod
    def of(cls, blueprints: Sequence[Blueprint]) -> TorchRule:
        """Combine optimizers at their own learning rates."""
        lr = next((group["lr"] for blueprint in blueprints for group in blueprint.groups if group["lr"]), 0.0)
        return cls(lr, blueprints, lr)

    def __repr__(self) -> str:
        return " + ".join(map(repr, self.get_blueprints(self.lr)))

    def get_blueprints(self, lr: float) -> Sequence[Blueprint]:
        """Return the optimizers with the rates that their groups have at the learning rate ``lr``."""
        if lr == self._blueprint_lr:
            return self.blueprints
        return [blueprint.rescale(self._blueprint_lr, lr) for blueprint in self.blueprints]

    def begin(self, layer: Layer, memory: Memory) -> list[Slot | None]:
        """Allocate each parameter's state. It is None without an optimizer, and for the replica of a remote rank."""
        import_module("torch._dynamo")  # Otherwise a worker process spends seconds on it in its first timed step().
        return [self._allocate(name, tensor, memory) for name, tensor in zip(layer.names, layer.tensors, strict=True)]

    def apply(self, tensors: list[Tensor], grads: list[Tensor], state: list[Any], lr: float) -> None:
        blueprints = self.get_blueprints(lr)
        by_owner: dict[int, list[Update]] = {}
        for tensor, grad, slot in zip(tensors, grads, state):
            if slot is None:
                continue
            if slot.copies:  # Adding the step keeps a merge that arrives during it.
                before = tensor.clone()
                after = before.clone()
                _step(blueprints[slot.owner], [(after, grad, slot)])
                tensor.add_(after.sub_(before))
            elif slot.entry.is_set and not slot.modifies_grad and not slot.replaces_state:
                by_owner.setdefault(slot.owner, []).append((tensor, grad, slot))
            else:  # This step makes temporary copies, which must not add up to the size of the model.
                _step(blueprints[slot.owner], [(tensor, grad, slot)])
        for owner, updates in by_owner.items():
            _step(blueprints[owner], updates)

    def for_sparse(self, names: Collection[str]) -> Rule:
        blueprints = []
        for blueprint in self.blueprints:
            if any(member.is_sparse != (name in names) for name, member in blueprint.members.items()):
                blueprint = blueprint.with_sparse(names)
                check_splittable(blueprint)
            blueprints.append(blueprint)
        return replace(self, blueprints=blueprints)

    def for_auxiliary(self, module: nn.Module) -> Rule:
        """Add each parameter to the group of the last dense parameter with as many dimensions, if there is one."""
        candidates = [
            (owner, member) for owner, blueprint in enumerate(self.blueprints) for member in blueprint.members.values()
        ]
        members: list[dict[str, Member]] = [{} for _ in self.blueprints]
        for name, parameter in module.named_parameters():
            scores = [(not m.is_sparse, m.is_trainable, len(m.shape) == parameter.dim()) for _, m in candidates]
            owner, peer = dict(zip(scores, candidates))[max(scores)]
            # Constant state comes from the optimizer's constructor. Any other state belongs to the peer alone.
            is_constant = not any(isinstance(leaf, Tensor) and leaf.dim() for leaf in tree_leaves(peer.state))
            state = peer.state if is_constant else {}
            members[owner][name] = Member(name, peer.group, parameter.shape, parameter.dtype, peer.attributes, state)
        return replace(self, blueprints=[replace(old, members=new) for old, new in zip(self.blueprints, members)])

    def _can_join_layers(self) -> bool:
        return True

    def _allocate(self, name: str, tensor: Tensor, memory: Memory) -> Slot | None:
        owner = next((index for index, blueprint in enumerate(self.blueprints) if name in blueprint.members), None)
        if owner is None or tensor.is_meta:
            return None
        blueprint = self.blueprints[owner]
        member = blueprint.members[name]

        # A user's optimizer may choose its algorithm by the name of the parameter.
        is_builtin = blueprint.cls.__module__.startswith("torch.optim")
        kind = (owner, member.group, member.is_sparse, describe(member.state), None if is_builtin else name)
        key = (kind, tensor.shape, tensor.stride(), tensor.dtype, tensor.device)
        if key not in self._needs:
            needs = find_needs(blueprint, member, tensor)
            if blueprint.is_merged and not is_builtin:
                needs = needs._replace(copies=find_weight_copies(blueprint, member, tensor))
            self._needs[key] = needs
        needs = self._needs[key]

        entry = StateEntry.allocate(needs.layout, memory)
        slot = Slot(entry, name, owner, needs.modifies_grad, needs.replaces_state, needs.copies)
        if member.state and memory.fresh:
            slot.write(unpack_state(member.state, tensor, blueprint.groups[member.group]), tensor)
        return slot


def _step(blueprint: Blueprint, updates: list[Update]) -> None:
    """Update parameters of one optimizer with a single call of its ``step()``."""
    aliases = [tensor.data.requires_grad_() for tensor, _, _ in updates]
    optimizer = blueprint.instantiate(zip([blueprint.members[slot.name] for _, _, slot in updates], aliases))
    for alias, (tensor, grad, slot) in zip(aliases, updates):
        if slot.modifies_grad:
            grad = grad.clone()  # Workers share the result of an all-reduce.
        alias.grad = grad if grad.is_sparse else match_layout(tensor, grad)
        if slot.entry.is_set:
            optimizer.state[alias] = slot.read(tensor)

    with torch.no_grad():
        optimizer.step()
        for alias, (tensor, _, slot) in zip(aliases, updates):
            slot.write(optimizer.state[alias], alias)
            if alias.data_ptr() != tensor.data_ptr():  # The optimizer has assigned to `.data`.
                tensor.copy_(alias)
