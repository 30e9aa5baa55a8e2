"""Snapshots of a run's replicas, and the averaged model computed from a snapshot."""

import math
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from .memory import CPU_CHUNK
from .replica import find_statistics, non_trainable_tensors

GPU_CHUNK = 2**24  # Elements to average at a time on a GPU, which bounds the temporary memory.


@dataclass
class Snapshot:
    """The local replicas at one point during training. Its tensors may alias them, so use it before training resumes.

    Attributes:
        samples: Training samples processed so far.
        updates: Updates applied so far.
        seconds: Time on the run's clock.
        loss: Mean training loss since the previous snapshot.
        layers: Flattened trainable parameters, indexed [replica][layer].
        buffers: Buffers and frozen parameters, indexed [replica][buffer]. None stands for the initial value.
        weights: Unnormalized weight of each replica in the averaged model, indexed [replica][layer].
    """

    samples: int
    updates: int
    seconds: float
    loss: float
    layers: list[list[Tensor]]
    buffers: list[list[Any]]
    weights: list[list[float]]


def mean_layers(snapshot: Snapshot) -> list[Tensor]:
    """Average each layer over the replicas. This is the weighted mean that the exchange rule conserves."""
    if len(snapshot.layers) == 1 or not snapshot.layers[0]:
        return snapshot.layers[0]
    means = [torch.empty_like(flat) for flat in snapshot.layers[0]]
    average_into(means, snapshot)
    return means


def average_into(means: list[Tensor], snapshot: Snapshot) -> tuple[float, tuple[float, ...]]:
    """Write each layer's weighted mean over the replicas into ``means``, and measure drift along the way.

    Drift is the replicas' mean squared distance from the averaged model, divided by its squared norm. Lost workers
    have zero weight and are left out.

    Returns:
        The drift of the whole model, and a tuple with the drift of each layer.
    """
    weights = normalize_weights(snapshot.weights)
    included = [index for index, row in enumerate(weights) if any(row)]
    distances = []
    norms = []
    for layer, mean in enumerate(means):
        dtype = torch.promote_types(mean.dtype, torch.float32)  # A sum in bfloat16 would change identical replicas.
        size = CPU_CHUNK if mean.is_cpu else GPU_CHUNK
        distance = norm = 0.0
        for start in range(0, len(mean), size):
            chunks = [snapshot.layers[index][layer][start : start + size].to(mean.device, dtype) for index in included]
            target = mean[start : start + size]
            total = torch.mul(chunks[0], weights[included[0]][layer], out=target if target.dtype == dtype else None)
            for index, chunk in zip(included[1:], chunks[1:]):
                total.add_(weights[index][layer] * chunk)
            target.copy_(total)  # Does nothing if they are the same tensor.
            chunk_norm = squared_norm(target)
            if chunk_norm == math.inf:  # Leave out a mask of -inf, whose distance would be NaN.
                is_finite = target.isfinite()
                target = target[is_finite]
                chunks = [chunk[is_finite] for chunk in chunks]
                chunk_norm = squared_norm(target)
            distance += sum(squared_norm(chunk - target) for chunk in chunks)
            norm += chunk_norm
        distances.append(distance / len(included))
        norms.append(max(norm, 1e-30))
    return sum(distances) / sum(norms), tuple(distance / norm for distance, norm in zip(distances, norms))


def squared_norm(flat: Tensor) -> float:
    """Return the squared L2 norm of a real or complex tensor, computed in at least float32."""
    real = torch.view_as_real(flat) if flat.is_complex() else flat
    if real.dtype == torch.float32 and real.shape == (CPU_CHUNK,):  # One pass, and accurate enough at this length.
        return float(real.dot(real))
    return float(real.to(torch.promote_types(real.dtype, torch.float32)).square().sum())


def normalize_weights(weights: list[list[float]]) -> list[list[float]]:
    """Scale averaging weights, indexed [replica][layer], so that each layer's weights sum to 1."""
    totals = [sum(column) for column in zip(*weights)]
    return [[weight / total for weight, total in zip(row, totals)] for row in weights]


def combine_buffers(buffers: list[list[Any]], model: nn.Module, device: torch.device) -> list[Tensor | None]:
    """Return the first replica's buffers and frozen parameters, but all replicas' mean statistics of normalization.

    The mean of other buffers, such as a codebook or a queue, would be meaningless.

    Args:
        buffers: As in `Snapshot`. None, also in the result, stands for the initial value.
        model: The initial model.
        device: The device on which to compute the means.
    """
    statistics = find_statistics(model)
    combined = []
    for initial, *copies in zip(non_trainable_tensors(model), *buffers, strict=True):
        if initial in statistics and any(buffer is not None for buffer in copies):
            copies = [torch.stack([(initial if buffer is None else buffer).to(device) for buffer in copies]).mean(0)]
        combined.append(copies[0])
    return combined
