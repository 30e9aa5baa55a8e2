"""Placement of a model's blocks on devices. Block k is on ``run.device(k)``."""

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from ...runtime.run import Run
from ...weights.copying import copy_model
from ...weights.replica import copy_non_trainable, non_trainable_tensors
from .partition import ModuleRange


def place_blocks(run: Run, blocks: Sequence[ModuleRange]) -> dict[Tensor, torch.device]:
    """Return the device of each parameter and buffer of ``run.model`` that does not belong on the first device.

    A buffer or frozen parameter that several blocks share is stored with the first of them.
    """
    devices: dict[Tensor, torch.device] = {}
    for block in blocks:
        for tensor in _list_tensors(block.extract(run.model)):
            devices.setdefault(tensor, run.device(block.index))
    return {tensor: device for tensor, device in devices.items() if device != run.device(0)}


def localize_shared_tensors(model: nn.Module, block: ModuleRange, device: torch.device) -> nn.Module:
    """Return an alias of a placed model in which a block has copies of the constants that other devices store."""
    remote = [tensor for tensor in non_trainable_tensors(block.extract(model)) if tensor.device != device]
    if not remote:
        return model
    memo = {id(tensor): tensor for tensor in _list_tensors(model)}
    return copy_model(model, memo=memo | {id(tensor): copy_non_trainable(tensor, device) for tensor in remote})


def copy_block(model: nn.Module, block: ModuleRange, device: torch.device) -> nn.Module:
    """Copy one block of a model to a device, for a trial pass that must leave the model unchanged."""
    module = block.extract(model)
    own = set(_list_tensors(module))
    memo: dict[int, Tensor] = {id(t): t for t in _list_tensors(model) if t not in own}
    memo |= {id(tensor): copy_non_trainable(tensor, device) for tensor in non_trainable_tensors(module)}
    return block.extract(copy_model(model, lambda weight: weight.detach().to(device, copy=True), memo))


def _list_tensors(module: nn.Module) -> list[Tensor]:
    return [*module.parameters(), *module.buffers()]
