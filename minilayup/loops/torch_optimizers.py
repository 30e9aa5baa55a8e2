"""The ``torch.optim`` optimizers of a custom training loop, stepped for one layer at a time."""

import copy
from collections.abc import Callable, Collection, Iterable
from contextlib import ExitStack
from functools import partial
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ..data.batches import tensors
from ..errors import warn
from ..optimizers import capture_optimizers, create_optimizers, create_scheduler
from ..optimizers.describe import fingerprint
from ..optimizers.torch_rule import TorchRule
from ..rules import Rule
from ..weights.memory import Memory
from ..weights.replica import Layer

Groups = dict[int, list[Tensor]]  # Some of an optimizer's parameters, by the index of their parameter group.


class TorchOptimizers(Rule):
    """A `Rule` that calls ``step()`` on the user's optimizer objects.

    Unlike `TorchRule`, which serves many threads, it leaves the state and the hyperparameters in the optimizers. Their
    ``state_dict()``, ``param_groups`` and schedulers therefore work as usual. Its own ``lr`` is a multiplier.

    Args:
        model: The model to train.
        optimizer: Any form of ``optimizer=``.
        scheduler: Function that creates a scheduler for each optimizer, or None.
        total_steps: The second argument of that function, or None.
        is_split: Whether the context steps the optimizers, for which they must allow being split by layer.

    Attributes:
        unapplied: The current step's gradients of the parameters that no optimizer has, by the parameter's ``id``.
    """

    def __init__(
        self, model: nn.Module, optimizer: Any, scheduler: Any, total_steps: int | None, is_split: bool = True
    ) -> None:
        super().__init__(lr=1.0)
        self.optimizers = create_optimizers(optimizer, model)
        self._validated = TorchRule.of(capture_optimizers(self.optimizers, model) if is_split else [])
        self.schedulers = []
        if scheduler is not None:
            self.schedulers = [create_scheduler(scheduler, instance, total_steps) for instance in self.optimizers]

        self.unapplied: dict[int, Tensor] = {}
        self._model = model
        self._class = optimizer if isinstance(getattr(optimizer, "func", optimizer), type) else None
        self._known = {parameter for parameter in model.parameters() if parameter.requires_grad}

    def __repr__(self) -> str:
        """Describe what all ranks must agree on. Ranks that resume training differ in their state and rates."""
        layout = self.get_layout()
        shapes = sorted(map(sorted, layout["shapes"]))  # Their order may come from a set.
        defaults = [optimizer.defaults for optimizer in self.optimizers]
        return f"{' + '.join(layout['classes'])} #{fingerprint([shapes, defaults])}"

    @property
    def has_step_hooks(self) -> bool:
        """Whether the user has registered a hook around an optimizer's ``step()``."""
        return any(item._optimizer_step_pre_hooks or item._optimizer_step_post_hooks for item in self.optimizers)

    def replace_steps(self, replacement: Callable[..., Any], until: ExitStack) -> None:
        """Make the loop's ``optimizer.step()`` call ``replacement(optimizer)``, until a stack is closed."""
        self._steps = {optimizer: optimizer.step for optimizer in self.optimizers}
        for optimizer in self.optimizers:
            step = partial(torch.compiler.disable(replacement), optimizer)  # The loop may compile its step.
            vars(step)["_wrapped_by_lr_sched"] = True  # Otherwise schedulers warn that step() was overridden.
            until.enter_context(patch.object(optimizer, "step", step))

    def for_sparse(self, names: Collection[str]) -> Rule:
        if names:  # Otherwise the model may still produce sparse gradients with a functional call.
            self._validated.for_sparse(names)
        return self

    def begin(self, layer: Layer, memory: Memory) -> list[int]:
        """Return the ``id`` of each parameter, by which `apply` finds it in the optimizers."""
        return [id(parameter) for parameter in layer.parameters]

    def begin_step(self) -> None:
        """Find each parameter's optimizer and group, which the user may have changed since the previous step."""
        self.unapplied.clear()
        self._ended_groups: dict[Optimizer, list[dict[str, Any]]] = {}
        self._members = {
            id(parameter): (parameter, optimizer, index)
            for optimizer in self.optimizers
            for index, group in enumerate(optimizer.param_groups)
            for parameter in group["params"]
        }

    def apply(self, tensors: list[Tensor], grads: list[Tensor], state: list[Any], lr: float) -> None:
        due: dict[Optimizer, Groups] = {}
        parameters = []
        for grad, key in zip(grads, state):
            if key in self._members:
                parameter, optimizer, index = self._members[key]
                parameter.grad = grad
                parameters.append(parameter)
                due.setdefault(optimizer, {}).setdefault(index, []).append(parameter)
            else:
                self.unapplied[key] = grad

        # As with the built-in rules, the rest of the backward pass may read the updated weights.
        with torch.autograd._unsafe_preserve_version_counter(tuple(parameters)):  # type: ignore[attr-defined]
            for optimizer, groups in due.items():
                settings = self._ended_groups.get(optimizer, optimizer.param_groups)
                _step_subset(optimizer, self._steps[optimizer], groups, settings, lr)
        for parameter in parameters:
            parameter.grad = None

    def end_step(self) -> None:
        """Advance the schedulers that ``scheduler=`` has created."""
        for optimizer in self.optimizers:
            vars(optimizer)["_opt_called"] = True  # Otherwise schedulers warn if the first step has overflowed.
        for optimizer, scheduler in zip(self.optimizers, self.schedulers):
            # The loop may still assign gradients that belong to this step, and need its hyperparameters.
            self._ended_groups[optimizer] = list(map(dict, optimizer.param_groups))
            scheduler.step()

    def add_new_parameters(self) -> None:
        """Train parameters that were added or unfrozen if ``optimizer=`` was a class, or else warn about them."""
        self.begin_step()
        new = {
            name: parameter
            for name, parameter in self._model.named_parameters()
            if parameter.requires_grad and parameter not in self._known and id(parameter) not in self._members
        }
        if not new:
            return
        self._known.update(new.values())
        if self._class is None:
            warn(
                f"Parameter '{next(iter(new))}' was added or unfrozen, but no optimizer has it, so it is not trained. "
                "Call add_param_group() on one of the context's .optimizers."
            )
            return

        # A new group would break the schedulers. The model's order keeps the state dict valid for a new context.
        [optimizer] = self.optimizers
        optimizer.state.update(self._class(list(new.values())).state)
        group = optimizer.param_groups[0]
        members = {*group["params"], *new.values()}
        group["params"] = [parameter for parameter in self._model.parameters() if parameter in members]
        for replaced in members.difference(group["params"]):
            optimizer.state.pop(replaced, None)
        self.begin_step()

    def get_layout(self) -> dict[str, Any]:
        """Return the class names and parameter shapes that a state dict must match."""
        groups = [group for optimizer in self.optimizers for group in optimizer.param_groups]
        return {
            "classes": [type(item).__name__ for item in (*self.optimizers, *self.schedulers)],
            "shapes": [[list(parameter.shape) for parameter in group["params"]] for group in groups],
        }

    def copy_states(self) -> list[Any]:
        """Return a copy of the state dict of each optimizer and scheduler."""
        return copy.deepcopy([item.state_dict() for item in (*self.optimizers, *self.schedulers)])

    def load_states(self, states: list[Any]) -> None:
        """Restore the result of `copy_states`."""
        for item, state in zip((*self.optimizers, *self.schedulers), copy.deepcopy(states), strict=True):
            item.load_state_dict(state)

    def _can_join_layers(self) -> bool:
        return True


def get_inner_optimizers(optimizer: Optimizer) -> list[Optimizer]:
    """Return the optimizers that a wrapper holds, such as Accelerate's, Lookahead or SAM."""
    return [value for value in vars(optimizer).values() if isinstance(value, Optimizer)]


def get_state_tensors(optimizers: Iterable[Optimizer]) -> list[Tensor]:
    """Return the tensors in the state of some optimizers and of those that they wrap."""
    found = []
    for optimizer in optimizers:
        found += tensors(getattr(optimizer, "state", None))
        found += get_state_tensors(get_inner_optimizers(optimizer))
    return found


def _step_subset(
    optimizer: Optimizer, step: Callable[[], Any], due: Groups, settings: list[dict[str, Any]], multiplier: float
) -> None:
    """Call an optimizer's ``step`` for some parameters only. The others may hold incomplete gradients."""
    all_groups = optimizer.param_groups
    groups = []
    for index, parameters in sorted(due.items()):
        group = settings[index]
        groups.append({**group, "params": parameters, "lr": group["lr"] * multiplier})
        if "param_names" in group:
            names = dict(zip(group["params"], group["param_names"]))
            groups[-1]["param_names"] = [names[parameter] for parameter in parameters]

    optimizer.param_groups = groups
    try:
        step()
    finally:
        optimizer.param_groups = all_groups
