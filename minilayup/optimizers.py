"""Conversion of the arguments ``rule=``, ``optimizer=``, ``scheduler=`` and ``lr=`` into one `Rule`."""

from __future__ import annotations

from typing import Any

from torch import nn

from .errors import ArgumentError, check_type, number
from .rules import SGD, Rule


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
) -> Rule:
    """Return the `Rule` that the optimizer arguments of `minilayup.train` describe."""
    if rule is not None and optimizer is not None:
        raise ArgumentError("rule= and optimizer= both set the optimizer. Pass only one.")
    if scheduler is not None:
        raise ArgumentError("scheduler= is not supported. Pass schedule=.")
    rule = rule or optimizer or SGD()
    check_type("rule", rule, Rule, "an optimizer, such as minilayup.rules.SGD(lr=0.05)")
    return rule if lr is None else rule.with_lr(number("lr", lr, low=0))
