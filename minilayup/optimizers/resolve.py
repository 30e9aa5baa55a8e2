"""Conversion of the arguments ``rule=``, ``optimizer=``, ``scheduler=`` and ``lr=`` into one `Rule`."""

from collections import Counter
from dataclasses import replace
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from ..errors import ArgumentError, check_type, number, warn
from ..rules import SGD, Rule
from .blueprint import Blueprint, capture, get_arguments
from .schedulers import add_scheduler
from .torch_rule import TorchRule
from .trial import StepFailed, check_splittable

EXAMPLE = "a torch.optim class, or a function such as lambda model: torch.optim.AdamW(model.parameters())"


def resolve_optimizer(
    model: nn.Module,
    *,
    template: nn.Module | None = None,
    rule: Rule | None = None,
    optimizer: Any = None,
    scheduler: Any = None,
    lr: float | None = None,
    samples_per_step: int | None = None,
    total_steps: int | None = None,
    is_merged: bool = False,
) -> Rule:
    """Return the `Rule` that the optimizer arguments of `minilayup.train` describe. It does not refer to the model.

    Every parameter group needs a learning rate, which is converted to a float. Each replica starts from a copy of an
    instance's state, and the threads of one replica share that state without a lock. The trial steps that check an
    optimizer cannot detect behavior that starts later.

    Master weights in an optimizer's state must be one tensor with the values of the weights. A method that merges
    weights then moves that copy too. The momentum of sparse gradients is dense, so it matches PyTorch's only up to
    rounding.

    Args:
        model: The model to train.
        template: The user's module, if ``model`` is a copy of it. An optimizer may hold the parameters of either.
        rule: An optimizer from `minilayup.rules`. Without ``rule`` and ``optimizer``, it is ``rules.SGD()``.
        optimizer: A ``torch.optim`` class, one or more instances, or a function that creates them from the model or
            from its trainable parameters.
        scheduler: Function of ``(optimizer)`` or ``(optimizer, steps)`` that returns a ``torch.optim`` scheduler.
        lr: Learning rate of the first parameter group. The other groups keep their ratio to it.
        samples_per_step: Samples between two steps of the scheduler. Defaults to 1.
        total_steps: Length of the run in steps, if known.
        is_merged: Whether anything but the optimizer changes the weights during training, as gossip does.

    Raises:
        ArgumentError: If an argument is invalid, or the optimizer cannot be split by layer.
    """
    if rule is not None and optimizer is not None:
        raise ArgumentError("rule= and optimizer= both set the optimizer. Pass only one.")
    if lr is not None:
        lr = number("lr", lr, low=0)

    if isinstance(optimizer, Rule):
        rule = optimizer
    elif optimizer is not None:
        optimizers = create_optimizers(optimizer, model, lr)
        blueprints = capture_optimizers(optimizers, model, template)
        for instance in optimizers:
            _check_has_no_hooks(instance)
        rule = TorchRule.of([replace(blueprint, is_merged=is_merged) for blueprint in blueprints])
    elif rule is None:
        rule = SGD()
    elif issubclass(_get_class(rule), Optimizer):
        name = _get_class(rule).__name__
        builtin = "AdamW(lr=1e-3)" if "Adam" in name else "SGD(lr=0.05, momentum=0.9)"
        raise ArgumentError(
            f"rule={name} is a torch.optim optimizer. Pass it as optimizer=, or pass rule=minilayup.rules.{builtin}."
        )
    check_type("rule", rule, Rule, "an optimizer, such as minilayup.rules.SGD(lr=0.05)")

    if lr is not None:
        rule = rule.with_lr(lr)
    if scheduler is None:
        return rule

    scheduled = add_scheduler(rule, scheduler, samples_per_step or 1, total_steps)
    if lr is not None and not scheduled.has_rate(lr):
        warn(f"The scheduler replaces lr={lr:g} with its own learning rates. Set the rate in the scheduler instead.")
    return scheduled


def _get_class(value: Any) -> type:
    """Return the class that a value is, that it wraps as a `partial`, or that it is an instance of."""
    value = value.func if isinstance(value, partial) else value
    return value if isinstance(value, type) else type(value)


def create_optimizers(given: Any, model: nn.Module, lr: float | None = None) -> list[Optimizer]:
    """Return the instances that a value of ``optimizer=`` stands for. Only a class receives ``lr``."""
    if isinstance(given, nn.Module) or issubclass(_get_class(given), Rule):
        raise ArgumentError(f"optimizer={_get_class(given).__name__} is not allowed. Pass a Rule instance, {EXAMPLE}.")
    if callable(given) and issubclass(_get_class(given), Optimizer) and lr is not None and "lr" in get_arguments(given):
        given = partial(given, lr=lr)  # The class may have no default.
    created = _call_factory(given, model) if callable(given) else given
    optimizers = list(created) if isinstance(created, (list, tuple)) else [created]
    for optimizer in optimizers:
        check_type("optimizer", optimizer, Optimizer, EXAMPLE)
    return optimizers


def capture_optimizers(
    optimizers: list[Optimizer], model: nn.Module, template: nn.Module | None = None
) -> list[Blueprint]:
    """Check that optimizers belong to a model and can be split by layer, and describe them without modifying them."""
    names: dict[Tensor, str] = {parameter: name for name, parameter in model.named_parameters()}
    if template is not None:
        known = set(names.values())
        names |= {parameter: name for name, parameter in template.named_parameters() if name in known}
    blueprints = [capture(optimizer, names) for optimizer in optimizers]

    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    counts = Counter(names[parameter] for group in groups for parameter in group["params"])
    for name, count in counts.items():
        if count > 1:
            raise ArgumentError(f"optimizer= contains the parameter '{name}' {count} times. Pass each parameter once.")
    if not any(parameter.requires_grad and name in counts for name, parameter in model.named_parameters()):
        raise ArgumentError(f"optimizer= contains no trainable parameter of the model. Pass {EXAMPLE}.")
    return [_run_trial(blueprint) for blueprint in blueprints]


def _call_factory(factory: Any, model: nn.Module) -> Any:
    """Call a function of either the model or its trainable parameters. Its argument's name says which to try first."""
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    name = next(iter(get_arguments(factory)), "")
    first, second = (parameters, model) if name.startswith(("p", "weights", "args")) else (model, parameters)
    try:
        return factory(first)
    except (TypeError, AttributeError) as error:
        try:
            return factory(second)
        except (TypeError, AttributeError) as other:
            reasons = " and ".join(dict.fromkeys([repr(error), repr(other)]))
            raise ArgumentError(
                f"optimizer= failed for both the model and its parameters, with {reasons}. Pass {EXAMPLE}."
            ) from error


def _check_has_no_hooks(optimizer: Optimizer) -> None:
    """Reject what is attached to an instance, because a run steps only copies of it."""
    name = type(optimizer).__name__
    if optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks:
        raise ArgumentError(
            f"optimizer={name} has step hooks, which expect one step for the whole model. Remove them, and "
            "use max_grad_norm= to clip, tensor hooks to change gradients, or a subclass that overrides step()."
        )
    if "step" in vars(optimizer):
        raise ArgumentError(
            f"optimizer={name} already has a scheduler or another wrapper of step(), which would not run. "
            "Pass a new optimizer, and the scheduler as a function: scheduler=lambda optimizer: StepLR(optimizer, 100)."
        )


def _run_trial(blueprint: Blueprint) -> Blueprint:
    """Check an optimizer with dense gradients or, if it needs them, sparse ones. `Rule.for_sparse` decides later."""
    try:
        check_splittable(blueprint)
    except StepFailed as error:
        blueprint = blueprint.with_sparse(name for name, member in blueprint.members.items() if member.shape)
        try:
            check_splittable(blueprint)
        except StepFailed:
            raise error from error.__cause__
    return blueprint
