"""Snapshots of a run's replicas, and the averaged model computed from a snapshot."""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn

from ...replica import Replica, non_trainable_tensors


@dataclass
class Snapshot:
    """A copy of the local replicas at one point during training.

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

    @property
    def nbytes(self) -> int:
        """Total size of the snapshot's tensors, in bytes."""
        return sum(tensor.nbytes for tensor in chain(*self.layers, *self.buffers) if tensor is not None)

    def materialize(self, device: torch.device, model: nn.Module) -> Snapshot:
        """Return the snapshot with all tensors on one device and the omitted buffers filled in.

        Args:
            device: Target device. The replicas may come from several GPUs or from other nodes.
            model: The initial model, which supplies the buffers that the snapshot stores as None.
        """
        initial_buffers = [buffer.detach().to(device) for buffer in non_trainable_tensors(model)]
        layers = [[flat.to(device) for flat in replica_layers] for replica_layers in self.layers]
        buffers = []
        for replica_buffers in self.buffers:
            pairs = zip(replica_buffers, initial_buffers, strict=True)
            buffers.append([initial if buffer is None else buffer.to(device) for buffer, initial in pairs])
        return replace(self, layers=layers, buffers=buffers)


def mean_layers(snapshot: Snapshot) -> list[Tensor]:
    """Average each layer over the replicas. This is the weighted mean that the exchange rule conserves."""
    if len(snapshot.layers) == 1:
        return snapshot.layers[0]

    weights_by_layer = zip(*normalize_weights(snapshot.weights))
    copies_by_layer = zip(*snapshot.layers)
    means = []
    for weights, copies in zip(weights_by_layer, copies_by_layer):
        terms = (weight * flat for weight, flat in zip(weights, copies))
        means.append(sum(terms, start=next(terms)))
    return means


def normalize_weights(weights: list[list[float]]) -> list[list[float]]:
    """Scale averaging weights, indexed [replica][layer], so that each layer's weights sum to 1."""
    totals = [sum(column) for column in zip(*weights)]
    return [[weight / total for weight, total in zip(row, totals)] for row in weights]


def mean_buffers(snapshot: Snapshot) -> list[Tensor]:
    """Average buffers, such as BatchNorm statistics, and frozen parameters over the replicas with equal weights.

    Tensors that are not floating point, or that all replicas share, are taken from worker 0.
    """
    means = []
    for copies in zip(*snapshot.buffers):
        first = copies[0]
        if not first.is_floating_point() or all(buffer is first for buffer in copies):
            means.append(first)
        else:
            means.append(torch.stack(copies).mean(0))
    return means


def load(replica: Replica, layers: list[Tensor], buffers: list[Tensor]) -> None:
    """Copy flattened layers and buffers (including frozen parameters) into a replica."""
    for layer, flat in zip(replica.layers, layers, strict=True):
        layer.flat.copy_(flat)
    for target, buffer in zip(replica.buffers(), buffers, strict=True):
        target.data.copy_(buffer)
