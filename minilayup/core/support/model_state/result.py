"""The model that a run returns, apart from its weights: one thread's attributes, and the mean BatchNorm statistics."""

import copy
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import nn

from ...replica import Replica
from .attributes import ModelCopy
from .copier import FinalCopier, IndependentCopier
from .tracking import ThreadState

ThreadStates = dict[str, ThreadState]  # The states of the threads that use one replica, by the name of the thread.


def copy_with_state(replicas: Sequence[Replica], states: Mapping[Replica, ThreadStates], is_final: bool) -> nn.Module:
    """Return a copy of the first replica's module, with the first thread's attributes and the mean statistics.

    Args:
        replicas: The replicas, in worker order.
        states: The states of each replica's threads.
        is_final: Whether training has ended, so that the model can take over values instead of copying them.
    """
    first_states = []
    latest_models = []  # A buffer that a forward pass has replaced by assignment is not in the replica's module.
    for replica in replicas:
        latest = None
        if threads := states.get(replica):
            first_states.append(threads[min(threads)])
            latest = first_states[-1].get_latest()
        latest_models.append(replica.module if latest is None else latest.model)

    if first_states:
        model = _copy_with_attributes(replicas[0].module, first_states[0], is_final)
    else:
        model = copy.deepcopy(replicas[0].module)
    if len(replicas) > 1:
        _average_statistics(latest_models, model)
    return model


def _copy_with_attributes(module: nn.Module, state: ThreadState, is_final: bool) -> nn.Module:
    with state.read() as source:
        result = copy.deepcopy(module)
        if source is not None:
            target = ModelCopy(result)
            attributes = dict([*source.iter_values(), *target.iter_values()])  # Training may add and delete some.
            copier = FinalCopier(source, target) if is_final else IndependentCopier(source, target)
            copier.copy_attributes(attributes)
    return result


def _average_statistics(models: Sequence[nn.Module], result: nn.Module) -> None:
    for name, module in result.named_modules():
        for key, target in list(module.named_buffers(recurse=False)):
            is_statistic = hasattr(module, "track_running_stats") and key.startswith("running_")
            if not is_statistic:
                continue
            buffers: list[Any] = [getattr(model.get_submodule(name), key, None) for model in models]
            copies = [buffer.detach().to(target.device) for buffer in buffers if buffer is not None]
            if copies:
                target.data = torch.stack(copies).mean(dim=0)
