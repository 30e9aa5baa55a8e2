"""The validated arguments of `minilayup.train`, from which an engine builds a run."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import torch
from torch import nn

from ...optimizers.record import Record
from ...rules import Rule, Schedule
from ...runtime.comm.links import Links
from ...runtime.method import Method
from ...runtime.scheduling.stragglers import MovingStraggler
from ...runtime.traits import Traits
from ...task import Task
from ...weights.copying import hash_tensors
from ...weights.replica import get_frozen_parameters


@dataclass(frozen=True)
class Plan:
    """The complete configuration of a run. Worker processes receive a copy, and each builds the same run from it.

    The fields not listed here are the arguments of `minilayup.train` with the same names.

    Attributes:
        model: Model with the initial weights.
        devices: Devices that this process uses. A torchrun rank has only one.
        requested_devices: Devices of the whole run, which checkpoints and results record.
        slow: The constant stragglers.
        moving: The ``slow`` argument if it is a `MovingStraggler`.
        every: Number of samples between two evaluations. Or an ascending list of the sample counts of the first
            evaluations, after which they follow at multiples of the last count.
        optimizer_arguments: What `minilayup.resume` needs to rebuild ``rule`` from a torch optimizer or scheduler.
        optimizer_record: The result of `record_plan`, if it was computed before training.
        cuda_graphs: Whether views replay CUDA graphs. It can be "auto" only until the model has been checked.
        traits: What a trial batch has shown about the model.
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
    link: Links | None
    trace: bool
    every: int | list[int]
    micro_batches: int
    layers: str | list[str]
    autocast: str | None
    channels_last: bool
    max_grad_norm: float | None = None
    max_layer_grad_norm: float | None = None
    on_evaluation: Callable[[Any, nn.Module], object] | None = None
    optimizer_arguments: dict[str, Any] | None = None
    traits: Traits = field(default_factory=Traits)
    requested_devices: list[torch.device] | None = None
    moving: MovingStraggler | None = None
    hold: int = 1
    score_worker0: bool = True
    optimizer_record: Record | None = None
    cuda_graphs: bool | str = False

    @cached_property
    def frozen_digests(self) -> list[str]:
        """A digest of each frozen parameter of ``model``. Under torchrun, read it only once the ranks have joined."""
        return hash_tensors(get_frozen_parameters(self.model))

    def load_trial_batch(self, device: torch.device, start: int = 0) -> Any:
        """Return one micro-batch of consecutive training samples, from the index ``start`` on."""
        indices = torch.arange(self.batch_size // self.micro_batches) + start
        return self.task.batch(indices % len(self.task.train), device, self.seed, 0)
