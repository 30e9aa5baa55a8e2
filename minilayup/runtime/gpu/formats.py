"""Mixed precision (autocast) and the channels-last memory format."""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from ...data.batches import map_tensors

AUTOCAST_DTYPES = {"bfloat16": torch.bfloat16, "float16": torch.float16}

Loss = Callable[[nn.Module, Any], Tensor]


def apply_formats(loss: Loss, device: torch.device, autocast: str | None, channels_last: bool) -> Loss:
    """Wrap a loss function to use autocast, channels-last inputs, or both.

    Args:
        loss: A function from a module and a batch to a scalar loss.
        device: The device that computes the loss.
        autocast: A dtype name from `AUTOCAST_DTYPES`, or None for no autocast.
        channels_last: Whether to convert image batches to ``torch.channels_last``.
    """
    if autocast is None and not channels_last:
        return loss

    def compute_loss(module: nn.Module, data: Any) -> Tensor:
        with autocasting(device, autocast):
            if channels_last:
                data = map_tensors(to_channels_last, data)
            return loss(module, data)

    return compute_loss


def autocasting(device: torch.device, autocast: str | None) -> AbstractContextManager[object]:
    """Return a ``torch.autocast`` context for the dtype named ``autocast``, or a no-op context if it is None."""
    if autocast is None:
        return nullcontext()
    return torch.autocast(device.type, dtype=AUTOCAST_DTYPES[autocast])


def backward_weights(weights: str, autocast: str | None, parameters: Iterable[Tensor]) -> str:
    """Return which version of the weights the backward pass actually uses.

    Autocast copies each weight in the forward pass, and the backward pass uses that copy, which amounts to weight
    stashing. Weights that already have the autocast dtype are not copied and stay live.

    Args:
        weights: The requested version: "live" (the latest weights) or "stashed" (those of the forward pass).
        autocast: A dtype name from `AUTOCAST_DTYPES`, or None for no autocast.
        parameters: The model's parameters.

    Returns:
        "stashed (autocast)" if autocast overrides a request for live weights, otherwise ``weights``.
    """
    if weights == "live" and autocast is not None and any(p.dtype != AUTOCAST_DTYPES[autocast] for p in parameters):
        return "stashed (autocast)"
    return weights


def model_to_channels_last(model: nn.Module) -> nn.Module:
    """Convert a model's convolution weights to ``torch.channels_last`` in place. Replicas preserve the strides."""
    return model.to(memory_format=torch.channels_last)


def to_channels_last(tensor: Tensor) -> Tensor:
    """Convert an image batch of shape [B, C, H, W] to ``torch.channels_last``. Return other tensors unchanged."""
    return tensor.contiguous(memory_format=torch.channels_last) if tensor.dim() == 4 else tensor
