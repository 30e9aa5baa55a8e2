"""Conversion of methods and their options to and from plain values, which checkpoints store and ranks compare.

Loading instantiates only graphs and the classes in `SERIALIZABLE_CLASSES`, so a checkpoint cannot run arbitrary code.
Class names, field names and the keys used here are part of the checkpoint format.
"""

import dataclasses
from typing import Any

import numpy as np
lazy import networkx

from .. import rules
from ..errors import ArgumentError, DataError
from ..runtime.comm.links import Link
from ..runtime.scheduling.stragglers import MovingStraggler
from . import BY_NAME

SERIALIZABLE_CLASSES: dict[str, type[Any]] = {
    **{f"method {cls.__name__}": cls for cls in BY_NAME.values()},
    **{f"rule {cls.__name__}": cls for cls in (rules.SGD, rules.AdamW)},
    **{f"schedule {cls.__name__}": cls for cls in (rules.Constant, rules.WarmUp, rules.Step, rules.Cosine)},
    "link Link": Link,
    "slow MovingStraggler": MovingStraggler,
}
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
