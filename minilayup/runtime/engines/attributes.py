"""A warning about state that a model keeps in plain attributes, such as a step counter, instead of in buffers.

Each thread changes the attributes of its own copy of the model, so the averaged model has the initial ones. That is
harmless for a cache or a stored attention map. To tell these from state, trial passes run with and without the changes.
They run after training, because a counter may matter only beyond a threshold, or only with trained weights.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import nullcontext, suppress
from functools import partial
from numbers import Number
from types import NoneType
from typing import Any, NamedTuple

import cloudpickle
import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_all, tree_map_only

from ...data.batches import tensors
from ...errors import warn
from ..copying import copy_model, has_same_values
from ..gpu.formats import AUTOCAST_DTYPES
from ..plan import Plan
from .group import ALONE, Group
from .preflight import prepare_trial_passes

MODULE_FIELDS = set(vars(nn.Module()))


class Change(NamedTuple):
    """An attribute's serialized values, which can be compared and sent to another process.

    Attributes:
        initial: The value before training, or None if the attribute did not exist.
        trained: The value after training, or None for an object that the forward pass has created.
    """

    initial: bytes | None
    trained: bytes | None


Attributes = dict[str, Change]  # By dotted name.


def find_changed_attributes(initial: nn.Module, copies: Iterable[nn.Module | None]) -> Attributes:
    """Return the plain attributes in which any of a model's copies differs from it."""
    return dict(change for model in copies for change in _compare(initial, model, "", set()))


def _compare(before: Any, after: Any, prefix: str, seen: set[int]) -> Iterator[tuple[str, Change]]:
    """Yield the changes in an object, and in the submodules, containers and other objects that it holds."""
    if id(after) in seen or type(before) is not type(after):
        return
    seen.add(id(after))
    originals = _get_members(before)
    for key, value in _get_members(after).items():
        original = originals.get(key, getattr(type(before), key, None))
        if key in MODULE_FIELDS or _is_shared(value, original):
            continue
        with suppress(Exception):  # Not every value can be read, such as a tensor that was stored inside vmap.
            is_data = tree_all(_is_data, value)
            if is_data or original is None:
                change = Change(
                    _serialize(original) if key in originals else None, _serialize(value) if is_data else None
                )
                if not is_data or change.initial != change.trained:
                    yield prefix + key, change
            else:
                yield from _compare(original, value, f"{prefix}{key}.", seen)


def _get_members(owner: Any) -> dict[str, Any]:
    if isinstance(owner, (list, tuple)):
        owner = dict(enumerate(owner))
    members = owner if isinstance(owner, dict) else getattr(owner, "__dict__", {})
    return {str(key): value for key, value in (*members.items(), *members.get("_modules", {}).items())}


def _is_shared(value: Any, original: Any) -> bool:
    """Return whether a value is the original or has the very same items, which is quick even for a vocabulary."""
    if type(value) is type(original) is dict:
        return _is_shared(list(value.values()), list(original.values()))
    if type(value) is type(original) is list:
        return list(map(id, value)) == list(map(id, original))
    return value is original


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
    device = plan.devices[0]
    try:
        compute_score, compute_loss = prepare_trial_passes(plan)
    except Exception as error:
        warn(f"The model's plain attributes were not checked, because loading a batch raised {error!r}.")
        return

    def recreate(reset: Container[str] = ()) -> nn.Module:
        """Return the model as a worker had it, except that the attributes in ``reset`` have their initial values."""
        trial = copy_model(model)
        compute_loss(trial)  # A flag may stand for hooks or objects that the first pass creates.
        _restore_tensors(trial, model)
        for name, change in changes.items():
            if name in reset or change.trained:
                _assign(trial, name, change.initial if name in reset else change.trained, device)
        return trial

    def measure(create_model: Callable[[], nn.Module]) -> Any:
        # A table that was cached under autocast must be rebuilt in the same precision.
        dtype = AUTOCAST_DTYPES.get(plan.autocast or "")
        with torch.autocast(device.type, dtype, cache_enabled=False) if dtype else nullcontext():
            return np.array([_try_pass(compute, create_model) for compute in (compute_score, compute_loss)])

    expected = measure(recreate)
    returned = measure(partial(copy_model, model))

    def is_different(values: Any) -> bool:
        # Resetting only a part of a cache can make a pass fail, which proves nothing if the returned model works.
        is_valid = np.isfinite(expected) & (np.isfinite(values) | ~np.isfinite(returned))
        return any(group.all_gather(bool(np.any(is_valid & ~np.isclose(values, expected)))))

    if not is_different(returned) or is_different(measure(recreate)):  # The second trial tests for randomness.
        return
    for names in by_key.values():
        if is_different(measure(partial(recreate, names))):
            warn(
                f"The forward pass changes the plain attribute '{names[0]}', on which the model's output depends. The "
                "scores and result.model use its initial value instead, and save_every= and resume() reset it. "
                "Store it in a tensor with register_buffer()."
            )


def _restore_tensors(trial: nn.Module, model: nn.Module) -> None:
    """Undo the changes that a pass has made to the parameters and buffers of a model's copy."""
    originals = dict([*model.named_parameters(), *model.named_buffers()])
    for name, tensor in (*trial.named_parameters(), *trial.named_buffers()):
        original = originals.get(name, tensor)
        if tensor.shape == original.shape and not has_same_values(tensor, original):
            tensor.data = original.detach().clone()


def _assign(model: nn.Module, name: str, serialized: bytes | None, device: torch.device) -> None:
    """Set an attribute, or delete it for None. Lists and dicts change in place, because modules may share them."""
    *path, key = name.split(".")
    owner: Any = model
    for part in path:
        owner = _get_members(owner)[part]
    members = owner if isinstance(owner, dict) else vars(owner)
    current = members.pop(key, None)
    if serialized is None:
        return
    value = _deserialize(serialized, device)
    if isinstance(current, list) and isinstance(value, list):
        current[:] = value
    elif isinstance(current, dict) and isinstance(value, dict):
        current.clear()
        current.update(value)
    else:
        current = value
    members[key] = current


def _try_pass(compute: Callable[[nn.Module], float], create_model: Callable[[], nn.Module]) -> tuple[float, float]:
    """Return a new model's metric and the size of its output, or NaN if the pass fails."""
    outputs: list[Tensor] = []  # The accuracy of one batch may not show a change.
    try:
        model = create_model()
        model.register_forward_hook(lambda module, inputs, output: outputs.extend(tensors(output)))
        return compute(model), sum(output.float().abs().sum().item() for output in outputs)
    except Exception:  # The attributes may not fit each other or the batch. That must not cost the trained model.
        return np.nan, np.nan
