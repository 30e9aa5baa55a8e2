"""Conversion of a training configuration (`Plan`) to and from the plain values that a checkpoint stores.

Loading instantiates only graphs, built-in tasks and the classes in `SERIALIZABLE_CLASSES`, so a checkpoint cannot
run arbitrary code. Class names, field names and the keys used here are part of the checkpoint format.
"""

from __future__ import annotations

import dataclasses
from typing import Any

import numpy as np

from ... import rules, tasks
from ...errors import ArgumentError, DataError
from ...methods import BY_NAME
from ...task import Task
from ..links import Link
from ..plan import Plan
from ..stragglers import MovingStraggler

SERIALIZABLE_CLASSES: dict[str, type[Any]] = {
    **{f"method {cls.__name__}": cls for cls in BY_NAME.values()},
    **{f"rule {cls.__name__}": cls for cls in (rules.SGD, rules.AdamW)},
    **{f"schedule {cls.__name__}": cls for cls in (rules.Constant, rules.WarmUp, rules.Step, rules.Cosine)},
    "link Link": Link,
    "slow MovingStraggler": MovingStraggler,
}
OMITTED_DEFAULTS = {"moving": None, "hold": 1, "score_worker0": True}  # Settings that results list only if set.
CUSTOM_TAG = "own"  # Marks a user-defined object, which cannot be rebuilt.


def serialize(value: Any) -> Any:
    """Convert a method, optimizer, schedule, link or graph to plain values, from which `deserialize` rebuilds it.

    An object becomes a dict with its fields and a type tag under "kind". Only the ``repr`` of a user-defined object
    is stored. Scalars and strings are returned unchanged, and sequences become lists.
    """
    if hasattr(value, "is_directed"):  # Detects a networkx graph without the slow import of networkx.
        return {
            "kind": "graph",
            "nodes": [int(node) for node in value],
            "edges": [[int(source), int(target)] for source, target in value.edges],
            "directed": value.is_directed(),
        }
    if isinstance(value, np.generic):
        value = value.item()
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    if isinstance(value, (list, tuple)):
        return [serialize(item) for item in value]
    if isinstance(value, dict) and {type(item) for item in value.values()} == {Link}:
        return {"kind": "links", "items": serialize(list(value.items()))}

    for tag, cls in SERIALIZABLE_CLASSES.items():
        if type(value) is cls:
            fields = {field.name: serialize(getattr(value, field.name)) for field in dataclasses.fields(value)}
            return {"kind": tag, **fields}
    return {"kind": CUSTOM_TAG, "name": repr(value)}


def deserialize(data: Any, argument: str) -> Any:
    """Rebuild an object from the output of `serialize`.

    Args:
        data: The serialized object. Lists are rebuilt as tuples.
        argument: The argument of `train` that the object was passed as, such as "schedule", for error messages.

    Raises:
        ArgumentError: If the object is user-defined, so that the user has to pass it again.
        DataError: If this version of minilayup does not have its class or its fields.
    """
    if isinstance(data, list):
        return tuple(deserialize(item, argument) for item in data)
    if not isinstance(data, dict):
        return data

    tag = data.get("kind")
    fields = {name: deserialize(value, argument) for name, value in data.items() if name != "kind"}
    if tag == CUSTOM_TAG:
        raise ArgumentError(
            f"The run used a custom {argument}, {data['name']}, which a checkpoint cannot store. "
            f"Pass it again as {argument}=."
        )
    if tag == "links":
        return dict(fields["items"])
    if tag == "graph":
        import networkx

        graph = networkx.DiGraph() if fields["directed"] else networkx.Graph()
        graph.add_nodes_from(fields["nodes"])
        graph.add_edges_from(fields["edges"])
        return graph

    fix = "Resume with the version of minilayup that wrote the checkpoint."
    if tag not in SERIALIZABLE_CLASSES:
        raise DataError(f"The checkpoint refers to an unknown {argument}, {tag!r}. {fix}")
    try:
        return SERIALIZABLE_CLASSES[tag](**fields)
    except TypeError as error:
        raise DataError(f"The checkpoint's {argument} has incompatible options ({error}). {fix}") from None


def serialize_plan(plan: Plan) -> dict[str, Any]:
    """Convert a `Plan`, without its model, to plain values for a checkpoint."""
    return {
        **{name: serialize(value) for name, value in _get_simple_fields(plan).items()},
        "method": serialize(plan.method),
        "devices": [str(device) for device in plan.requested_devices or plan.devices],
        "slow": [[key, float(factor)] for key, factor in plan.slow.items()],
        "task": plan.task.recipe,
        "task_name": plan.task.name,
        "optimizer_arguments": plan.optimizer_arguments,
    }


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

    if "slow" in fields:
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
    }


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
        "traits",
    )
    return {field.name: getattr(plan, field.name) for field in dataclasses.fields(Plan) if field.name not in special}
