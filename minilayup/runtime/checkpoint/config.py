"""A plan and what it is made of as plain values, and back: what a saved run says about itself.

Only what is in `KINDS` can be made: a file names none but these.
"""

from __future__ import annotations

import dataclasses
from typing import Any

from ... import rules, tasks
from ...errors import ArgumentError, DataError
from ...methods import BY_NAME
from ...plan import Plan
from ...task import Task
from ...transport import Link

KINDS: dict[str, type[Any]] = {
    **{f"method {kind.__name__}": kind for kind in BY_NAME.values()},
    **{f"rule {kind.__name__}": kind for kind in (rules.SGD, rules.AdamW)},
    **{f"schedule {kind.__name__}": kind for kind in (rules.Constant, rules.WarmUp, rules.Step, rules.Cosine)},
    "link Link": Link,
}


def describe(thing: Any) -> Any:
    """Plain values from which `make` makes an equal object; what is one's own gets {"kind": "own"} and its name."""
    if hasattr(thing, "is_directed"):  # a networkx graph; importing it takes a moment, so who has none need not
        edges = [[int(a), int(b)] for a, b in thing.edges]
        return {"kind": "graph", "nodes": [int(n) for n in thing], "edges": edges, "directed": thing.is_directed()}
    if thing is None or isinstance(thing, (bool, int, float, str)):
        return thing
    if isinstance(thing, (list, tuple)):
        return [describe(item) for item in thing]
    for name, kind in KINDS.items():
        if type(thing) is kind:
            fields = {f.name: describe(getattr(thing, f.name)) for f in dataclasses.fields(thing)}
            return {"kind": name, **fields}
    return {"kind": "own", "name": repr(thing)}


def make(plain: Any, what: str) -> Any:
    """The object that `describe` has described.

    Raises:
        ArgumentError: if it was the user's own, who must give it as ``what``.
        DataError: if there is no such object.
    """
    if isinstance(plain, list):
        return tuple(make(item, what) for item in plain)
    if not isinstance(plain, dict):
        return plain
    fields = {name: make(value, what) for name, value in plain.items() if name != "kind"}
    if plain.get("kind") == "own":
        raise ArgumentError(f"this run had a {what} of its own, {plain['name']}: give it again, as {what}=")
    if plain.get("kind") == "graph":
        import networkx

        graph = networkx.DiGraph() if fields["directed"] else networkx.Graph()
        graph.add_nodes_from(fields["nodes"])
        graph.add_edges_from(fields["edges"])
        return graph
    if plain.get("kind") not in KINDS:
        raise DataError(f"the saved run names a {what} that is not known here: {plain.get('kind')!r}")
    try:
        return KINDS[plain["kind"]](**fields)
    except TypeError as error:
        raise DataError(f"the saved {what} does not fit this version of minilayup ({error})") from None


def describe_plan(plan: Plan) -> dict[str, Any]:
    """Plain values from which `make_plan` makes the plan again, a new model in it."""
    return {
        **{name: describe(value) for name, value in _rest(plan).items()},
        "method": describe(plan.method),
        "devices": [str(device) for device in plan.devices],
        "slow": [[key, float(factor)] for key, factor in plan.slow.items()],
        "task": plan.task.recipe,
        "task_name": plan.task.name,
    }


def settings_of(plan: Plan) -> dict[str, Any]:
    """What a result says about its run: each argument as a value or as it is written, and the learning rate."""
    plain = bool, int, float, str, list, type(None)
    rest = {name: value if isinstance(value, plain) else repr(value) for name, value in _rest(plan).items()}
    slow = {str(key): factor for key, factor in plan.slow.items()}
    more = {"lr": plan.rule.lr, "devices": [str(device) for device in plan.devices], "slow": slow}
    return {**rest, **more, "link": repr(plan.link), "skew": plan.task.skew}


def _rest(plan: Plan) -> dict[str, Any]:
    """The fields that say all by themselves."""
    apart = "task", "method", "model", "devices", "slow"
    return {field.name: getattr(plan, field.name) for field in dataclasses.fields(Plan) if field.name not in apart}


def make_plan(what: dict[str, Any], **given: Any) -> Plan:
    """The plan that `describe_plan` has described, but for what is given: its fields by their names.

    Raises: as `make`.
    """
    names = {field.name for field in dataclasses.fields(Plan)} & set(what) - set(given)
    made = {name: make(what[name], name) if isinstance(what[name], dict) else what[name] for name in names}
    if "slow" in made:
        made["slow"] = {key: factor for key, factor in what["slow"]}
    return Plan(**made, **given)


def make_task(recipe: dict[str, Any] | None, name: str) -> Task:
    """The ready-made task of a saved run.

    Raises: `ArgumentError` if it was one of the user's own.
    """
    if recipe is None:
        raise ArgumentError(f"this run trained a task of your own, '{name}': give it again, as task=")
    options = {key: value for key, value in recipe.items() if key != "task"}
    return tasks.by_name[recipe["task"]](**options)
