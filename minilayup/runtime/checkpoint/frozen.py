"""Matching a model's frozen parameters with those of a checkpoint, which omits the ones that never changed.

The "frozen" entry of a checkpoint has a digest for each omitted parameter, and None for each stored one. Checkpoints
from before release 0.7 have no such entry.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ...errors import warn
from ...task import ModelMaker, Task
from ..copying import address, hash_tensors
from ..modes import enter_training_mode
from ..replica import get_frozen_parameters
from ..run import Run

Digests = Callable[[], Sequence[str | None]]  # Returns one per frozen parameter, or None if it is unknown.
SAMPLED_VALUES = 256


@dataclass(frozen=True)
class LazyState:
    """A function that returns a run's checkpoint. Hashing takes seconds, so it waits until this is called.

    Attributes:
        collect: Function that returns the checkpoint, with the result of `find_omitted` as its "frozen" entry.
        get_digests: Function that hashes the frozen parameters.
    """

    collect: Callable[[], dict[str, Any]]
    get_digests: Digests

    def __call__(self) -> dict[str, Any]:
        state = self.collect()
        pairs = zip(state["frozen"], self.get_digests(), strict=True)
        return {**state, "frozen": [digest if is_omitted else None for is_omitted, digest in pairs]}


def find_omitted(run: Run, saved: list[Any]) -> list[bool]:
    """Return whether each frozen parameter is missing from ``saved``, the result of `save_buffers`."""
    omitted = {address(b) for b, values in zip(run.memory.buffers, saved) if values is None and isinstance(b, Tensor)}
    copies = zip(*(get_frozen_parameters(replica.module) for replica in run.replicas if replica.is_local))
    return [not omitted.isdisjoint(map(address, parameters)) for parameters in copies]


def defer_hashing(initial: nn.Module, trained: nn.Module) -> Digests:
    """Return a function that hashes a finished run's frozen parameters, without keeping another copy of them.

    On the CPU, the initial model shares them with the trained one. On a GPU, only the trained model may keep memory.
    The user can change that model, as by merging LoRA's weights, so a sample of each parameter must still match.
    """
    frozen = get_frozen_parameters(initial)
    if all(parameter.is_cpu for parameter in frozen):
        return partial(hash_tensors, frozen)
    names = {parameter: name for name, parameter in initial.named_parameters()}
    return partial(_hash_unchanged, trained, {names[parameter]: _sample(parameter) for parameter in frozen})


def _hash_unchanged(model: nn.Module, samples: dict[str, object]) -> list[str | None]:
    unchanged = {name: p for name, p in model.named_parameters() if name in samples and _sample(p) == samples[name]}
    return [hash_tensors([unchanged[name]])[0] if name in unchanged else None for name in samples]


def _sample(parameter: Tensor) -> object:
    if type(parameter) is not nn.Parameter or parameter.layout != torch.strided or parameter.is_quantized:
        return None
    step = parameter.numel() // SAMPLED_VALUES + 1
    return parameter.dtype, parameter.detach().flatten()[::step].clone().tolist()


def recreate_model(task: Task, state: dict[str, Any]) -> nn.Module:
    """Create a checkpoint's model. Before 0.7, runs did not call ``train()``, which may freeze other parameters."""
    if not isinstance(task.model, ModelMaker):
        return task.model()
    model = task.model.create()
    before = {parameter: parameter.requires_grad for parameter in model.parameters()}
    enter_training_mode(model)
    changed = [parameter for parameter in before if parameter.requires_grad != before[parameter]]
    if changed and ("frozen" not in state or len(state["frozen"]) != len(get_frozen_parameters(model))):
        for parameter in changed:
            parameter.requires_grad_(before[parameter])
        warn(
            "The model's train() changes requires_grad, which it did not when this run started. The same parameters "
            "as in the checkpoint stay trainable. To apply the change, start a new run."
        )
    return model
