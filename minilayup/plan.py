"""What a run is to be: the arguments of `minilayup.train`, checked."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from .rules import Rule, Schedule
from .task import Task

if TYPE_CHECKING:
    from .methods.base import Method
    from .transport import Link


@dataclass(frozen=True)
class Plan:
    """Everything that a run is put together from, with the initial model.  Processes are sent it, and each puts the
    same run together.  `minilayup.train` describes the fields.

    every: samples between two evaluations.
    """

    task: Task
    method: Method
    model: nn.Module
    rule: Rule
    schedule: Schedule
    samples: int | None
    seconds: float | None
    target: float | None
    batch_size: int
    devices: list[torch.device]
    seed: int
    shuffle: bool
    slow: Mapping[Any, float]
    link: Link | None
    trace: bool
    every: int
    micro_batches: int
    layers: str | list[str]
    autocast: str | None
    channels_last: bool
