"""Rejection of a scheduler that overrides the hyperparameters that a comparison would tune or report.

The check runs the user's scheduler twice, on optimizers that differ in one value, and compares the two schedules.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, cast

import torch
from torch import nn

from .. import rules
from ..errors import ArgumentError, ignore_warnings, positive_int
from ..optimizers.schedulers import Scheduled
from ..trainer.train import initialize_model
from ..trainer.validation import resolve_rule, resolve_samples, resolve_scheduler_interval
from .trials import Trial
from .tuning import DEFAULT_RULE


def check_scheduler(trial: Trial, name: str, rates: Sequence[float], is_searched: bool) -> None:
    """Raise `ArgumentError` if a trial's scheduler makes its ``lr`` or its tuning pointless.

    Args:
        trial: A run of the method, before tuning.
        name: The method's display name.
        rates: The learning rates that the comparison will try, if any.
        is_searched: Whether the comparison will search the learning rate and the momentum instead.
    """
    lr = trial.options.get("lr")
    if trial.options.get("scheduler") is None or (lr is None and not rates and not is_searched):
        return
    devices = [torch.device(device) for device in trial.options.get("devices", ["cpu"])]
    create_rule = partial(_create_rule, trial, initialize_model(trial.task, 0, devices))
    if is_searched:
        rule = trial.options.get("rule") or DEFAULT_RULE
        _check_rate(create_rule, name, rule.lr, "configurations=")
        _check_momentum(create_rule, name, rule)
    elif rates:
        _check_rate(create_rule, name, min(rates), "rates=")
    elif lr is not None and not create_rule().has_rate(lr):  # The scheduler may have been given the same number.
        _check_rate(create_rule, name, lr, "lr=")


def _check_rate(create_rule: Callable[..., Scheduled], name: str, lr: float, option: str) -> None:
    first, second = (create_rule(lr=each).timeline for each in (lr, 2 * lr or 1.0))
    if first.has_same_steps(second):
        instead = "" if option == "rates=" else f" instead of {option}"
        raise ArgumentError(
            f"{name}: scheduler= sets its own learning rates, so those of {option} would have no effect. To keep its "
            f"rates, pass rates=[]{instead}. Otherwise give it the optimizer's rate, as in "
            'OneCycleLR(optimizer, optimizer.param_groups[0]["lr"], ...).'
        )


def _check_momentum(create_rule: Callable[..., Scheduled], name: str, rule: rules.SGD | rules.AdamW) -> None:
    if isinstance(rule, rules.SGD):
        variants: list[rules.Rule] = [replace(rule, momentum=momentum) for momentum in (0.5, 0.8)]
    else:
        variants = [replace(rule, betas=(momentum, rule.betas[1])) for momentum in (0.5, 0.8)]
    first, second = (create_rule(rule=variant).timeline for variant in variants)
    if first.has_same_steps(second):
        raise ArgumentError(
            f"{name}: scheduler= sets its own momentum, so configurations= cannot tune it. Pass cycle_momentum=False "
            "to the scheduler, or rates= instead of configurations=."
        )


@ignore_warnings("The scheduler replaces")
def _create_rule(trial: Trial, model: nn.Module, **overrides: Any) -> Scheduled:
    """Return the optimizer and scheduler that a trial with ``scheduler=`` would use, with some options replaced."""
    get = {**trial.options, **overrides}.get
    task = trial.task
    rule = resolve_rule(
        task,
        model,
        trial.method,
        samples=resolve_samples(task, epochs=get("epochs"), samples=get("samples")),
        batch_size=positive_int("batch_size", get("batch_size", 64)),
        rule=get("rule"),
        optimizer=get("optimizer"),
        scheduler=get("scheduler"),
        scheduler_every=resolve_scheduler_interval(task, get("scheduler"), get("scheduler_every")),
        lr=get("lr"),
    )
    return cast(Scheduled, rule)
