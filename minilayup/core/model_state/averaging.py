"""The model that a run returns: the mean of the replicas, with the attributes of one thread."""

import copy
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from ..replica import Replica
from .attributes import ModelCopy
from .copier import FinalCopier, IndependentCopier
from .tracking import ThreadState

ThreadStates = dict[str, ThreadState]  # The states of the threads that use one replica, by the name of the thread.


def average_replicas(replicas: Sequence[Replica], states: Mapping[Replica, ThreadStates], is_final: bool) -> nn.Module:
    """Return a new model with the mean weights and BatchNorm statistics, and the attributes of the first thread.

    Args:
        replicas: The replicas, in worker order.
        states: The states of each replica's threads.
        is_final: Whether training has ended, so that the model can take over values instead of copying them.
    """
    first_states = {}
    for replica in replicas:
        if threads := states.get(replica):
            first_states[replica] = threads[min(threads)]

    if first_states:
        state = next(iter(first_states.values()))
        averaged = _copy_with_attributes(replicas[0].module, state, is_final)
    else:
        averaged = copy.deepcopy(replicas[0].module)

    _average_weights(averaged, [replica.module for replica in replicas])
    _average_statistics(averaged, [_get_latest_model(replica, first_states.get(replica)) for replica in replicas])
    return averaged


def _copy_with_attributes(module: nn.Module, state: ThreadState, is_final: bool) -> nn.Module:
    with state.read() as source:
        result = copy.deepcopy(module)
        if source is not None:
            target = ModelCopy(result)
            copier = FinalCopier(source, target) if is_final else IndependentCopier(source, target)
            copier.copy_attributes(source.get_values() | target.get_values())
    return result


def _get_latest_model(replica: Replica, state: ThreadState | None) -> nn.Module:
    """Return a model with a replica's buffers, including those that a forward pass has replaced by assignment."""
    if state is None:
        return replica.module
    latest = state.saved if state.is_saving or state.view is None else state.view.copy
    return replica.module if latest is None else latest.model


def _average_weights(averaged: nn.Module, models: Sequence[nn.Module]) -> None:
    for name, parameter in models[0].named_parameters():
        if parameter.requires_grad:
            target = averaged.get_parameter(name)
            copies = [model.get_parameter(name) for model in models]
            target.data.copy_(_compute_mean(copies, target.device))


def _average_statistics(averaged: nn.Module, models: Sequence[nn.Module]) -> None:
    for name, module in averaged.named_modules():
        if not hasattr(module, "track_running_stats"):
            continue
        for key, target in list(module.named_buffers(recurse=False)):
            copies: list[Any] = [getattr(model.get_submodule(name), key, None) for model in models]
            if key.startswith("running_") and len(models) > 1 and all(map(torch.is_tensor, copies)):
                target.data = _compute_mean(copies, target.device)


def _compute_mean(tensors: Sequence[Tensor], device: torch.device) -> Tensor:
    copies = [tensor.detach().to(device) for tensor in tensors]
    return torch.stack(copies).mean(dim=0)
