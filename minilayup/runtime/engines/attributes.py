"""A warning about state that a model keeps in plain attributes, such as a step counter, instead of in buffers.

Each thread changes the attributes of its own copy of the model, so the averaged model has the initial ones. That is
harmless for a cache or a stored attention map. To tell these from state, trial passes run with and without the changes.
They run after training, because a counter may matter only beyond a threshold, or only with trained weights.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import reduce
from numbers import Number
from types import NoneType
from typing import Any

import cloudpickle
import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_all, tree_map_only

from ...data.batches import tensors
from ...errors import warn
from ..copying import copy_model
from ..plan import Plan
from .group import ALONE, Group
from .preflight import prepare_trial_passes

Attributes = dict[str, bytes]  # Serialized values by dotted name, which can be compared and sent to another process.
MODULE_FIELDS = set(vars(nn.Module()))


def find_changed_attributes(initial: nn.Module, copies: Iterable[nn.Module | None]) -> Attributes:
    """Return the plain attributes in which any of a model's copies differs from it."""
    return dict(change for model in copies for change in _compare(initial, model, "", set()))


def _compare(before: Any, after: Any, prefix: str, seen: set[int]) -> Iterator[tuple[str, bytes]]:
    """Yield the changes in an object, its submodules and the other objects that it has as attributes."""
    if id(after) in seen or not hasattr(before, "__dict__"):
        return
    seen.add(id(after))
    originals = _get_members(before)
    for key, value in _get_members(after).items():
        original = originals.get(key)
        if value is original or key in MODULE_FIELDS:
            continue
        with suppress(Exception):  # Not every value can be read, such as a tensor that was stored inside vmap.
            if not tree_all(_is_data, value):
                yield from _compare(original, value, f"{prefix}{key}.", seen)
            elif (serialized := _serialize(value)) != _serialize(original):
                yield prefix + key, serialized


def _get_members(owner: Any) -> dict[str, Any]:
    members = getattr(owner, "__dict__", {})
    return {**members, **dict(members.get("_modules", {}).items())}


def _is_data(value: Any) -> bool:
    return type(value) is Tensor or isinstance(value, (Number, str, NoneType, np.ndarray, np.generic))


def _serialize(value: Any) -> bytes:
    file = io.BytesIO()
    torch.save(tree_map_only(Tensor, lambda tensor: tensor.detach().clone(), value), file, pickle_module=cloudpickle)
    return file.getvalue()


def _deserialize(serialized: bytes, gpu: torch.device) -> Any:
    def place(storage: Any, location: str) -> Any:
        return storage if location == "cpu" else storage.to(device=gpu)  # The worker may have used another GPU.

    return torch.load(io.BytesIO(serialized), place, weights_only=False)


def warn_about_lost_attributes(plan: Plan, model: nn.Module, changes: Attributes, group: Group = ALONE) -> None:
    """Name the changed attributes on which a trained model's output, score or loss depends.

    The loss may contain a collective, so all ranks of ``group`` call this together, and make the same passes.
    """
    # Many layers may have the same attribute, so those are tried together.
    by_key: dict[str, list[str]] = {}
    for name in sorted(set().union(*group.all_gather(list(changes)))):
        by_key.setdefault(name.split(".")[-1], []).append(name)
    if not by_key:
        return
    passes = prepare_trial_passes(plan)

    def measure(without: Iterable[str]) -> Any:
        kept = {name: value for name, value in changes.items() if name not in without}
        return np.array([_try_pass(compute, model, kept, plan.devices[0]) for compute in passes])

    expected = measure(without=[])

    def is_different(without: Iterable[str]) -> bool:
        differences = np.isfinite(expected) & ~np.isclose(measure(without), expected)
        return any(group.all_gather(bool(differences.any())))

    if not is_different(without=changes) or is_different(without=[]):  # A loss that is not repeatable proves nothing.
        return
    lost = [names[0] for names in by_key.values() if is_different(without=names)] or list(changes)
    warn(
        f"The forward pass changes the plain attribute {' and '.join(map(repr, lost))}, on which the model's output "
        "depends. The scores and result.model use the initial value instead, and each checkpoint resets it. "
        "Store it in a tensor with register_buffer()."
    )


def _try_pass(
    compute: Callable[[nn.Module], float], model: nn.Module, attributes: Attributes, device: torch.device
) -> tuple[float, float]:
    """Return a metric and the size of the output for a copy of a model with other attributes, or NaN if it fails."""
    outputs: list[Tensor] = []  # The accuracy of one batch may not show a change.
    try:
        model = copy_model(model)
        model.register_forward_hook(lambda module, inputs, output: outputs.extend(tensors(output)))
        for name, serialized in attributes.items():
            *path, key = name.split(".")
            vars(reduce(getattr, path, model))[key] = _deserialize(serialized, device)
        return compute(model), sum(output.float().abs().sum().item() for output in outputs)
    except Exception:  # The attributes may not fit each other or the batch. That must not cost the trained model.
        return np.nan, np.nan
