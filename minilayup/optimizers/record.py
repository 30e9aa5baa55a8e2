"""The record of an optimizer and its schedule, by which a checkpoint recognizes that a script was edited.

A record must be equal for the same script in every process. It therefore holds only constants, and the results of
running the schedule. Its keys are part of the checkpoint format, and appear in error messages.
"""

import inspect
import math
import re
from collections import defaultdict
from contextlib import suppress
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import partial
from itertools import chain
from numbers import Real
from typing import Any

import torch
from torch import Tensor

from ..rules import Rule, Schedule
from .describe import describe, fingerprint
from .schedulers import Scheduled
from .torch_rule import TorchRule

MAX_STEPS = 50_000  # A scheduler has to compute every step, and a run may have no limit on samples.
SCHEDULED_OPTIONS = ("lr", "momentum", "betas", "weight_decay")

Record = dict[str, dict[str, Any]]  # The "optimizer" part has texts, and the "rates" part has sums over the steps.


def record_optimizer(rule: Rule, schedule: Schedule, samples: int | None, batch_size: int) -> Record:
    """Return the record of a run whose schedule spans ``samples`` samples, or an unknown number if that is None."""
    base = rule.rule.with_lr(rule.lr) if isinstance(rule, Scheduled) else rule
    optimizer, labels = _record_hyperparameters(base)

    # Weighting each value by its step tells a schedule from its mirror image.
    rates: defaultdict[str, float] = defaultdict(float)
    end = samples or MAX_STEPS * batch_size
    with suppress(Exception):  # A schedule may end early. If the run gets that far, it reports the error.
        for step, seen in enumerate(range(0, end, batch_size * math.ceil(end / batch_size / MAX_STEPS)), start=1):
            rates["schedule="] += step * float(schedule(seen))
    if isinstance(rule, Scheduled):
        timeline = rule.timeline.copy()
        steps = min(math.ceil(samples / rule.samples_per_step), MAX_STEPS) if samples else MAX_STEPS
        with suppress(Exception):
            for step in range(steps):
                for label, group in zip(labels, chain(*timeline.get(step))):
                    for key in group.keys() & SCHEDULED_OPTIONS:
                        value = sum(group[key]) if isinstance(group[key], (list, tuple)) else group[key]
                        rates[f"scheduler= for {key}{label}"] += (step + 1) * float(value or 0)
    return {"optimizer": optimizer, "rates": dict(sorted(rates.items()))}


def _record_hyperparameters(rule: Rule) -> tuple[dict[str, str], list[str]]:
    """Return the "optimizer" part of a record, and the suffix that the keys of each parameter group have."""
    if not isinstance(rule, TorchRule):
        return {"class": type(rule).__name__, **_describe_fields(rule)}, [""]

    classes = []
    partition = []
    options: dict[str, str] = {}
    labels = []
    blueprints = rule.get_blueprints(rule.lr)
    for blueprint in blueprints:
        classes.append(blueprint.cls.__name__)
        for index, group in enumerate(blueprint.groups):
            names = sorted(m.name for m in blueprint.members.values() if m.group == index and m.is_trainable)
            # A script may create its groups in the order of a set, so their positions cannot identify them.
            label = f" of {min(names, default='frozen parameters')}"
            labels.append(label)
            if names:
                partition.append((names, blueprint.cls.__name__))
                constants = {**blueprint.attributes, **{key: _freeze(value) for key, value in group.items()}}
                options |= {f"{key}{label}": _describe_constant(value) for key, value in constants.items()}
    groups = f"{len(partition)} #{fingerprint(sorted(partition))}"
    return {"class": " + ".join(sorted(classes)), "parameter groups": groups, **options}, labels


def _freeze(value: Any) -> Any:
    """Turn a list or a tensor of hyperparameters into a constant."""
    value = value.tolist() if isinstance(value, Tensor) else value
    return tuple(map(_freeze, value)) if isinstance(value, (list, tuple)) else value


def _describe_fields(value: Any) -> dict[str, str]:
    excluded = {item.name for item in fields(value) if not item.compare}
    names = dict.fromkeys([*(item.name for item in fields(value)), *getattr(value, "__dict__", ())])
    return {name: _describe_constant(getattr(value, name, None)) for name in names if name not in excluded}


def _describe_constant(value: Any) -> str:
    """Return a text for a value, or "..." for an object such as a list, which may be a log that training fills."""
    if value is None or isinstance(value, (bool, str, Enum, torch.dtype)):
        return str(value)
    if isinstance(value, Real):
        return repr(float(value))
    if isinstance(value, tuple):
        return f"({', '.join(map(_describe_constant, value))})"
    if isinstance(value, (set, frozenset)):
        return f"{{{', '.join(sorted(map(_describe_constant, value)))}}}"
    if isinstance(value, partial):
        return _describe_constant((value.func, value.args, *sorted(value.keywords.items())))
    if inspect.isfunction(value):
        with suppress(ValueError):  # A variable of its closure may have no value yet.
            return describe(value)
    if inspect.isbuiltin(value) or isinstance(value, type):
        return value.__name__
    if is_dataclass(value) and value.__dataclass_params__.frozen:  # type: ignore[union-attr]
        return f"{type(value).__name__}{_describe_fields(value)}"
    return "..."


def record_from_repr(text: str) -> Record:
    """Return as much of a record as a rule's ``repr`` shows. Checkpoints before release 0.19 have only that."""
    values = defaultdict(list, {"class": re.findall(r"(\w+)\(\w+=", text)})
    for key, value in re.findall(r"(\w+)=(True|False|-?\d[\d.e+-]*|\([\d.e+, -]+\))", text):
        values[key].append(value)
    return {"optimizer": {key: ", ".join(sorted(texts)) for key, texts in values.items()}, "rates": {}}
