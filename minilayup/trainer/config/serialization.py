"""Conversion of a training configuration (`Plan`) to and from the plain values that a checkpoint stores.

Loading instantiates only built-in tasks and what `deserialize` accepts, so a checkpoint cannot run arbitrary code.
The field names of `Plan` and the keys used here are part of the checkpoint format.
"""

import dataclasses
from typing import Any

from ... import rules, tasks
from ...errors import ArgumentError
from ...methods.serialization import deserialize, serialize
from ...optimizers.record import Record, record_optimizer
from ...task import Task
from .plan import Plan

# Settings that results list only if set.
OMITTED_DEFAULTS = {"moving": None, "hold": 1, "score_worker0": True, "cuda_graphs": False}


def serialize_plan(plan: Plan) -> dict[str, Any]:
    """Convert a `Plan`, without its model, to plain values for a checkpoint."""
    return {
        **{name: serialize(value) for name, value in _get_simple_fields(plan).items()},
        "method": serialize(plan.method),
        "devices": [str(device) for device in plan.requested_devices or plan.devices],
        "slow": [[key, float(factor)] for key, factor in plan.slow.items()],
        "task": plan.task.recipe,
        "task_name": plan.task.name,
        **_describe_data(plan.task),
        "optimizer_arguments": plan.optimizer_arguments,
        "optimizer_record": plan.optimizer_record or record_plan(plan),
    }


def record_plan(plan: Plan) -> Record:
    """Return the record of a plan's optimizer and schedule."""
    return record_optimizer(plan.rule, plan.schedule, plan.samples, plan.batch_size)


def serialize_optimizer_arguments(
    rule: rules.Rule | None,
    optimizer: Any,
    scheduler: Any,
    scheduler_every: int | None,
    lr: float | None,
    samples: int | None,
) -> dict[str, Any] | None:
    """Record whether a run uses ``optimizer=`` and ``scheduler=``, and the arguments they depend on."""
    if isinstance(optimizer, rules.Rule):
        rule, optimizer = optimizer, None
    if optimizer is None and scheduler is None:
        return None
    return {
        "optimizer": optimizer is not None,
        "scheduler": scheduler is not None,
        "scheduler_every": scheduler_every,
        "rule": serialize(rule),
        "lr": None if lr is None else float(lr),
        "samples": None if samples is None else int(samples),
    }


def get_scheduler_unit(config: dict[str, Any]) -> int | str | None:
    """Return the ``scheduler_every`` of a serialized plan, as "step" or in samples, or None if it has no scheduler."""
    arguments = config.get("optimizer_arguments") or {}
    if not arguments.get("scheduler"):
        return None
    return arguments.get("scheduler_every") or "step"  # It is stored as None, and early releases had no other unit.


def deserialize_plan(config: dict[str, Any], **overrides: Any) -> Plan:
    """Rebuild a `Plan` from the output of `serialize_plan`.

    Args:
        config: The serialized plan.
        **overrides: Fields of `Plan` to use instead of the stored ones. Must include task, model and devices.

    Raises:
        ArgumentError: If a user-defined object is missing from ``overrides``.
        DataError: If this version of minilayup cannot rebuild a stored object.
    """
    fields: dict[str, Any] = {}
    for field in dataclasses.fields(Plan):
        if field.name in config and field.name not in overrides:
            value = config[field.name]
            fields[field.name] = deserialize(value, field.name) if isinstance(value, dict) else value

    fields["slow"] = dict(config["slow"])
    return Plan(**fields, **overrides)


def summarize_plan(plan: Plan) -> dict[str, Any]:
    """Return a `Plan`'s options for `Result.settings`: plain values as they are, and objects as their ``repr``."""
    settings = {}
    for name, value in _get_simple_fields(plan).items():
        is_plain = value is None or isinstance(value, (bool, int, float, str, list))
        if name not in OMITTED_DEFAULTS or value != OMITTED_DEFAULTS[name]:
            settings[name] = value if is_plain else repr(value)

    return {
        **settings,
        "lr": plan.rule.lr,
        "devices": [str(device) for device in plan.requested_devices or plan.devices],
        "slow": {"moving": plan.moving.factor}
        if plan.moving
        else {str(key): factor for key, factor in plan.slow.items()},
        "link": repr(plan.link),
        "skew": plan.task.skew,
        **_describe_data(plan.task),
    }


def _describe_data(task: Task) -> dict[str, str]:
    return {"data_hash": task.data_hash} if task.data_hash else {}


def make_task(recipe: dict[str, Any] | None, name: str) -> Task:
    """Rebuild a built-in task from its recorded arguments.

    Args:
        recipe: The task's `Task.recipe`, which is None for a custom task.
        name: The task's display name, for the error message.

    Raises:
        ArgumentError: If the task is a custom one.
    """
    if recipe is None:
        raise ArgumentError(
            f"The run used a custom task, '{name}', which a checkpoint cannot store. Pass it again as task=."
        )
    options = {key: value for key, value in recipe.items() if key != "task"}
    return tasks.by_name[recipe["task"]](**options)


def _get_simple_fields(plan: Plan) -> dict[str, Any]:
    """Return the fields of a `Plan` that need no special handling to be serialized or summarized."""
    special = (
        "task",
        "method",
        "model",
        "devices",
        "requested_devices",
        "slow",
        "on_evaluation",
        "optimizer_arguments",
        "optimizer_record",
        "traits",
    )
    return {field.name: getattr(plan, field.name) for field in dataclasses.fields(Plan) if field.name not in special}
