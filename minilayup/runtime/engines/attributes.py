"""A warning about state that a model keeps in plain attributes, such as a step counter, instead of in buffers.

Each thread changes the attributes of its own copy of the model, so the averaged model has the initial ones. That is
harmless for a cache or a stored attention map. To tell these from state, trial passes run with and without the changes.
They run after training, because a counter may matter only beyond a threshold, or only with trained weights.

Containers such as lists and dicts are never read, because they may hold a log or a table of any size.
"""

from __future__ import annotations

import copy
import io
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import reduce
from numbers import Number
from types import NoneType
from typing import Any

import cloudpickle
import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from ...data.batches import tensors
from ...errors import warn
from ..copying import copy_model, has_same_values
from ..gpu.formats import AUTOCAST_DTYPES
from ..plan import Plan
from .group import ALONE, Group
from .preflight import prepare_trial_passes

DATA_TYPES = (Number, str, NoneType, np.ndarray, np.generic, torch.dtype, torch.device)
MAX_TUPLE_LENGTH = 8  # A short tuple is one value, such as the state of an LSTM. A longer one may be a log.

# Serialized values by dotted name. None stands for a container or another object that the forward pass has created.
Attributes = dict[str, bytes | None]


def find_changed_attributes(initial: nn.Module, copies: Iterable[nn.Module | None]) -> Attributes:
    """Return the plain attributes in which any of a model's copies differs from it."""
    return dict(change for model in copies for change in _compare(initial, model, "", set()))


def _compare(before: Any, after: Any, prefix: str, seen: set[int]) -> Iterator[tuple[str, bytes | None]]:
    """Yield the changes in an object, and in the submodules and other objects in its attributes."""
    if id(after) in seen or type(before) is not type(after):
        return
    seen.add(id(after))
    originals = _get_members(before)
    for key, value in _get_members(after).items():
        original = originals.get(key, getattr(type(before), key, None))  # getattr(before) would run a cached property.
        if value is original or key == "training":
            continue
        with suppress(Exception):  # Not every value can be read, such as a tensor that was stored inside vmap.
            if _is_data(value):
                if not _is_equal(value, original):
                    yield prefix + key, _serialize(value)
            elif original is None:
                yield prefix + key, None
            else:
                yield from _compare(original, value, f"{prefix}{key}.", seen)


def _get_members(owner: Any) -> dict[str, Any]:
    members = getattr(owner, "__dict__", {})
    return {**members, **members.get("_modules", {})}


def _is_data(value: Any) -> bool:
    if isinstance(value, tuple):
        return len(value) <= MAX_TUPLE_LENGTH and all(map(_is_data, value))
    return type(value) is Tensor or isinstance(value, DATA_TYPES)


def _is_equal(value: Any, original: Any) -> bool:
    if type(value) is type(original) is Tensor:
        return has_same_values(value, original)
    if isinstance(value, tuple) and isinstance(original, tuple):
        return len(value) == len(original) and all(map(_is_equal, value, original))
    return np.array_equal(value, original)


def _serialize(value: Any) -> bytes:
    file = io.BytesIO()
    torch.save(tree_map_only(Tensor, lambda tensor: tensor.detach().clone(), value), file, pickle_module=cloudpickle)
    return file.getvalue()


def warn_about_lost_attributes(plan: Plan, model: nn.Module, changes: Attributes, group: Group = ALONE) -> None:
    """Name the changed attributes on which a trained model's output, score or loss depends.

    The loss may contain a collective, so all ranks of ``group`` call this together, and make the same passes.
    """
    names_by_rank = group.all_gather(list(changes))
    # Many layers may have the same attribute. They are tried together, and the warning names the first.
    by_key = {name.split(".")[-1]: name for name in sorted(set().union(*names_by_rank), reverse=True)}
    if not by_key:
        return
    try:
        trials = _Trials(plan, model, changes, group, *prepare_trial_passes(plan))
    except Exception as error:
        warn(f"The model's plain attributes were not checked, because loading a batch raised {error!r}.")
        return

    expected = trials.measure_on_all_ranks(reset=())
    returned = trials.measure_on_all_ranks(reset=None)
    if not _is_different(returned, expected, returned):
        return
    repeated = trials.measure_on_all_ranks(reset=())
    if _is_different(repeated, expected, returned):  # The passes are random, so a difference proves nothing.
        return
    for key, name in by_key.items():
        values = trials.measure_on_all_ranks(reset=[key])
        if _is_different(values, expected, returned):
            warn(
                f"The forward pass changes the plain attribute '{name}', on which the model's output depends. The "
                "scores and result.model use its initial value instead, and save_every= and resume() reset it. "
                "Store it in a tensor with register_buffer()."
            )


def _is_different(values: Any, expected: Any, returned: Any) -> bool:
    # Resetting only a part of a cache can make a pass fail, which proves nothing if the returned model works.
    is_valid = np.isfinite(expected) & (np.isfinite(values) | ~np.isfinite(returned))
    return bool(np.any(is_valid & ~np.isclose(values, expected)))


@dataclass
class _Trials:
    """Trial passes through copies of a trained model, with and without the changes to its attributes."""

    plan: Plan
    model: nn.Module
    changes: Attributes
    group: Group
    compute_score: Callable[[nn.Module], float]
    compute_loss: Callable[[nn.Module], float]

    def measure_on_all_ranks(self, reset: Container[str] | None) -> Any:
        """Return the results of a test pass and a training pass from every rank. This is a collective.

        Args:
            reset: The attributes, such as "steps", that have their initial values in all layers instead of a worker's.
                With None, the passes use the model as the user receives it.
        """
        # A table that was cached under autocast must be rebuilt in the same precision.
        dtype = AUTOCAST_DTYPES.get(self.plan.autocast or "")
        with torch.autocast(self.plan.devices[0].type, dtype, cache_enabled=False) if dtype else nullcontext():
            values = [self._try_pass(self.compute_score, reset), self._try_pass(self.compute_loss, reset)]
        values_by_rank = self.group.all_gather(values)
        return np.array(values_by_rank)

    def _try_pass(self, compute: Callable[[nn.Module], float], reset: Container[str] | None) -> list[float]:
        """Return a new copy's metric and the size of its output, or NaN if the pass fails."""
        outputs: list[Tensor] = []  # The accuracy of one batch may not show a change.
        try:
            trial = copy_model(self.model)
            if reset is not None:
                # A flag or a length may stand for hooks, objects or a container's items that a first pass creates.
                for first_pass in dict.fromkeys([self.compute_loss, compute]):
                    first_pass(trial)
                _restore_tensors(trial, self.model)
                for name in self.changes:
                    self._assign(trial, name, reset)
            trial.register_forward_hook(lambda module, inputs, output: outputs.extend(tensors(output)))
            return [compute(trial), sum(output.float().abs().sum().item() for output in outputs)]
        except Exception:  # The attributes may not fit each other or the batch. That must not cost the trained model.
            return [np.nan, np.nan]

    def _assign(self, trial: nn.Module, name: str, reset: Container[str]) -> None:
        """Give a copy's attribute the value that it has in the returned model if it is reset, or else in a worker's."""
        *path, key = name.split(".")
        members = vars(reduce(getattr, path, trial))
        if key in reset:
            originals = vars(reduce(getattr, path, self.model))
            members.pop(key, None)
            if key in originals:
                members[key] = copy.deepcopy(originals[key])
        elif serialized := self.changes[name]:
            members[key] = torch.load(io.BytesIO(serialized), self._place_storage, weights_only=False)

    def _place_storage(self, storage: Any, location: str) -> Any:
        """Move a loaded storage from the worker's GPU, if it was on one, to the GPU of the trial passes."""
        return storage if location == "cpu" else storage.to(device=self.plan.devices[0])


def _restore_tensors(trial: nn.Module, model: nn.Module) -> None:
    """Undo the changes that a pass has made to the parameters and buffers of a model's copy."""
    originals = dict([*model.named_parameters(), *model.named_buffers()])
    for name, tensor in (*trial.named_parameters(), *trial.named_buffers()):
        original = originals.get(name, tensor)
        if tensor.shape == original.shape and not has_same_values(tensor, original):
            tensor.data = original.detach().clone()
