"""The check that a model computes with the frozen weights that its checkpoint was trained with."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.weak import WeakIdKeyDictionary

from ...data.batches import tensors
from ...errors import warn
from ..copying import copy_model, lazy_clone
from ..plan import Plan
from ..replica import get_frozen_parameters
from .preflight import prepare_trial_passes


def check_frozen_weights(plan: Plan, state: dict[str, Any]) -> bool:
    """Return whether the model has the frozen weights that a checkpoint omits, and warn if it does not.

    Unused ones may differ, such as the random pooler that ``from_pretrained`` adds to RoBERTa.
    """
    names = {parameter: name for name, parameter in plan.model.named_parameters()}
    different = [
        names[parameter]
        for index, (saved, parameter) in enumerate(zip(state.get("frozen", ()), get_frozen_parameters(plan.model)))
        if saved and saved != plan.frozen_digests[index]
    ]
    used = different and _find_used(plan, different)
    if used:
        warn(
            f"The frozen parameter '{used[0]}' differs from the one that the checkpoint was trained with, so this may "
            "not be the trained model. Checkpoints omit frozen weights. Load the same pretrained weights again, or "
            "create random ones with the same seed. Another dtype, or rounding on another processor, can also cause "
            "this. To continue with the current weights, call lu.resume with a new save= path, or replace the "
            "checkpoint with the .doubtful file that a resumed run saves beside it."
        )
    return not used


def _find_used(plan: Plan, names: list[str]) -> list[str]:
    """Return the parameters among ``names`` whose values reach the score, the loss or a branch of a trial pass."""
    model = copy_model(plan.model, lazy_clone)
    flow = _DataFlow()
    try:
        for name in names:
            flow.add_sources(model.get_parameter(name), {name})
        for compute in prepare_trial_passes(plan):
            with flow, _DirectReads(flow):
                compute(model)
    except Exception:  # Some operators cannot be traced, and then any of the parameters may be used.
        return names
    return [name for name in names if name in flow.read]


class _DataFlow(TorchDispatchMode):
    """A trace of the parameters that each tensor was computed from. Unlike autograd, it follows argmax and no_grad.

    Attributes:
        read: The names of the parameters behind the values that Python has read, as with ``loss.item()``.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.read: set[str] = set()
        self._sources = WeakIdKeyDictionary()

    def add_sources(self, values: Any, names: set[str]) -> None:
        self._sources.update(dict.fromkeys(_list_storages(values), names))

    def get_sources(self, values: Any) -> set[str]:
        return {name for storage in _list_storages(values) for name in self._sources.get(storage, ())}

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        output = op(*args, **kwargs or {})
        names = self.get_sources((args, kwargs))
        if tensors(output):
            self.add_sources(output, names)
        else:
            self.read |= names
        return output


class _DirectReads(TorchFunctionMode):
    """An observer of the methods that read a tensor without an operator, which `_DataFlow` would miss."""

    def __init__(self, flow: _DataFlow) -> None:
        self._flow = flow

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function in (Tensor.tolist, Tensor.numpy, Tensor.__array__, Tensor.data_ptr):
            self._flow.read |= self._flow.get_sources(args)
        return function(*args, **kwargs or {})


def _list_storages(values: Any) -> list[object]:
    """Return the storage of each nested tensor, which its views share. A sparse tensor stands for itself."""
    return [tensor.untyped_storage() if tensor.layout == torch.strided else tensor for tensor in tensors(values)]
