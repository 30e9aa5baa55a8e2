"""A small model that has a real model's layer sizes and times, for predicting its timing on the virtual clock."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from ..errors import ArgumentError
from ..runtime.costs import layer_costs, resolve_cost
from ..task import Task
from ..trainer.train import initialize_model
from ..weights.memory import count_bytes
from ..weights.replica import trainable

STAND_IN_BYTES = 2**18  # Large enough that rounding each layer to whole elements does not matter.

# One row per layer, input side first: parameter bytes, forward seconds, backward seconds and buffer bytes.
Profile = NDArray[np.float64]
Model = nn.Module | Task | Sequence[Sequence[float]]


def make_profile(model: Model, forward: float | None, backward: float | None, layers: Any = "module") -> Profile:
    """Return the `Profile` of a model. See `minilayup.simulate` for the arguments."""
    if isinstance(model, (nn.Module, Task)):
        if forward is None or backward is None:
            raise ArgumentError("A model does not say how fast your GPU is. Pass forward= and backward=, in seconds.")
        module = initialize_model(model, 0, [torch.device("cpu")]) if isinstance(model, Task) else model
        rows = [[count_bytes(tensors), 1, 1, 0] for *_, tensors in trainable(module, layers)]
        profile = np.array(rows, dtype=float).reshape(-1, 4)
        profile[:1, 3] = count_bytes(module.buffers())
        if isinstance(model, Task):
            batch = model.batch(torch.arange(2), torch.device("cpu"), 0, 0)
            profile[:, 1:3] = np.transpose([*layer_costs("flops", model, module, batch, layers, 1, 1).values()])
    else:
        try:
            profile = np.array([[*row, 0] if len(row) == 3 else row for row in model], dtype=float)
        except TypeError, ValueError:
            profile = np.empty((0, 0))

    if profile.shape[1:] != (4,) or not (np.isfinite(profile).all() and (profile >= 0).all() and profile[:, 0].any()):
        raise ArgumentError(
            "model= must be a module or task with trainable parameters, or a table with one row of non-negative "
            "numbers per layer: (parameter bytes, forward seconds, backward seconds)."
        )
    resolve_cost(profile[:, 1:3].tolist())
    return profile


def merge_layers(profile: Profile, count: int) -> Profile:
    """Merge adjacent layers until at most ``count`` remain. A layer with many bytes or much time stays separate."""
    if len(profile) <= count:
        return profile
    shares = (profile[:, :3] / profile[:, :3].sum(axis=0)) @ [0.5, 0.25, 0.25]
    groups = (count * (shares.cumsum() - shares / 2)).astype(int).clip(max=count - 1)
    return np.add.reduceat(profile, np.unique(groups, return_index=True)[1])


def narrow_resnet(model: nn.Module) -> int:
    """Divide a torchvision ResNet's channels by 8 in place, which keeps its blocks and their shares of the FLOPs.

    Returns:
        By how much its activations have shrunk: 8, or 1 for any other model, which is left as it is.
    """
    if type(model).__module__ != "torchvision.models.resnet" or model.groups != 1:
        return 1
    for name, tensor in model.state_dict(keep_vars=True).items():
        sizes = [size // 8 if size >= 64 else size for size in tensor.shape]
        sizes[:1] = tensor.shape[:1] if name.startswith("fc.") else sizes[:1]
        tensor.data = tensor.data[tuple(map(slice, sizes))].clone()
    return 8


class StandInLayer(nn.Module):
    """A layer that has parameters and a buffer of given sizes, but computes almost nothing."""

    def __init__(self, parameter_bytes: float, buffer_bytes: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(max(1, round(parameter_bytes / 4))))
        if round(buffer_bytes):
            self.register_buffer("buffer", torch.zeros(round(buffer_bytes), dtype=torch.uint8))

    def forward(self, x: Tensor) -> Tensor:
        return x + self.weight.sum()


def make_stand_in(profile: Profile) -> tuple[Task, float]:
    """Return a task whose model is a stand-in, and how many real bytes each of its bytes stands for."""
    size = profile[:, 0].sum()
    model = nn.Sequential(*(StandInLayer(*row) for row in profile[:, [0, 3]] * STAND_IN_BYTES / size))
    data = (torch.zeros(2**14),)
    task = Task(model, data, (data[0][:1],), lambda model, batch: model(batch[0]).mean(), name="stand-in")
    return task, float(size) / count_bytes(model.parameters())
