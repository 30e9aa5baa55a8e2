"""Number formats and memory formats: what products are computed in, and how pictures lie in memory."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from ...data.batches import map_tensors

NUMBERS = {"bfloat16": torch.bfloat16}  # what autocast computes in; float16 would need its loss scaled

Loss = Callable[[nn.Module, Any], Tensor]


def in_formats(loss: Loss, device: torch.device, autocast: str | None, channels_last: bool) -> Loss:
    """The same loss, computed in a number format and on pictures in a memory format.

    Args:
        autocast: None, or the name in `NUMBERS` of the number format that products are computed in.
        channels_last: whether pictures lie in memory pixel by pixel, all channels of one together.
    """
    if autocast is None and not channels_last:
        return loss

    def formatted(module: nn.Module, data: Any) -> Tensor:
        with autocasting(device, autocast):
            return loss(module, map_tensors(pixel_by_pixel, data) if channels_last else data)

    return formatted


def autocasting(device: torch.device, autocast: str | None) -> AbstractContextManager[object]:
    """Inside, products are computed in the number format with this name; None: in that of the weights."""
    return nullcontext() if autocast is None else torch.autocast(device.type, dtype=NUMBERS[autocast])


def backward_weights(weights: str, autocast: str | None, parameters: Iterable[Tensor]) -> str:
    """Which weights a backward pass really uses, where "live" ones are asked for.

    Autocast makes a copy of each weight in the forward pass, and the backward pass computes with it: the weights are as
    good as stashed.  Weights that have autocast's number format already are not copied, and stay live.
    """
    if weights == "live" and autocast is not None and any(p.dtype != NUMBERS[autocast] for p in parameters):
        return "stashed (autocast)"
    return weights


def model_pixel_by_pixel(model: nn.Module) -> nn.Module:
    """The model with the weights of its convolutions in torch.channels_last; a `Replica` keeps their strides."""
    return model.to(memory_format=torch.channels_last)


def pixel_by_pixel(tensor: Tensor) -> Tensor:
    """The same pictures [B, C, H, W] in torch.channels_last; anything else as it is."""
    return tensor.contiguous(memory_format=torch.channels_last) if tensor.dim() == 4 else tensor
