"""What a run's replicas are at one moment, and the mean model of them."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from ...replica import Replica, untrained


@dataclass
class Snapshot:
    """Copies of the replicas that are here: flat layers, what is not trained (buffers and frozen weights), and each
    replica's weight in the mean, by layer."""

    samples: int
    updates: int
    seconds: float
    loss: float
    layers: list[list[Tensor]]  # [replica][layer]
    buffers: list[list[Any]]  # [replica][buffer]; None where it is as in the initial model
    weights: list[list[float]]  # [replica][layer], in proportion

    def whole(self, device: torch.device, model: nn.Module) -> Snapshot:
        """The same on one device, since replicas may lie on several GPUs or have come from other machines, and with
        what is as in the initial ``model``."""
        first = [buffer.detach().to(device) for buffer in untrained(model)]
        layers = [[flat.to(device) for flat in own] for own in self.layers]
        buffers = [[b if a is None else a.to(device) for a, b in zip(own, first, strict=True)] for own in self.buffers]
        return replace(self, layers=layers, buffers=buffers)


def mean_layers(snapshot: Snapshot) -> list[Tensor]:
    """The mean model's layers, with the weights that the exchange rule conserves."""
    if len(snapshot.layers) == 1:
        return snapshot.layers[0]
    weights = in_shares(snapshot.weights)
    return [
        sum((w[index] * own[index] for w, own in zip(weights[1:], snapshot.layers[1:])),
            weights[0][index] * snapshot.layers[0][index])
        for index in range(len(snapshot.layers[0]))
    ]  # fmt: skip


def in_shares(weights: list[list[float]]) -> list[list[float]]:
    """[replica][layer]: the same in proportion, so that those of a layer sum to 1."""
    totals = [sum(column) for column in zip(*weights)]
    return [[weight / total for weight, total in zip(row, totals)] for row in weights]


def mean_buffers(snapshot: Snapshot) -> list[Tensor]:
    """The mean model's buffers (BatchNorm statistics) and frozen weights: plain means; those of whole numbers, and
    what is the same everywhere, are worker 0's."""
    columns = list(zip(*snapshot.buffers))
    equal = [not own[0].is_floating_point() or all(buffer is own[0] for buffer in own) for own in columns]
    return [own[0] if all_alike else torch.stack(own).mean(0) for own, all_alike in zip(columns, equal)]


def load(replica: Replica, layers: list[Tensor], buffers: list[Tensor]) -> None:
    """Copy layers, and what is not trained, into a replica."""
    for layer, flat in zip(replica.layers, layers, strict=True):
        layer.flat.copy_(flat)
    for own, buffer in zip(replica.buffers(), buffers, strict=True):
        own.data.copy_(buffer)
