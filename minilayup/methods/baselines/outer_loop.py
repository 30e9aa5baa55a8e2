"""The parts that `SlowMo`, `DiLoCo`, `StreamingDiLoCo` and `CO2` share. These methods differ in their outer step."""

from collections.abc import Iterator
from typing import NamedTuple

from torch import Tensor

from ...runtime.run import Run
from ...runtime.scheduling.budget import Batch
from ...weights.replica import Layer, Replica


class OuterState(NamedTuple):
    """The state of an outer optimizer for one layer. Both tensors have the layout of ``layer.flat``.

    Attributes:
        layer: The layer that the worker trains.
        start: The weights that the round has started from.
        momentum: The outer momentum.
    """

    layer: Layer
    start: Tensor
    momentum: Tensor


def create_outer_states(run: Run, replicas: list[Replica]) -> list[list[OuterState]]:
    """Allocate the checkpointed state of an outer optimizer, by worker and then by layer."""
    starts = list(map(run.copy_of, replicas))  # Checkpoints store all of these before the first momentum.
    return [
        list(map(OuterState, replica.layers, start, run.zeros_like(replica)))
        for replica, start in zip(replicas, starts)
    ]


def take_local_steps(run: Run, replica: Replica, steps: int) -> Iterator[Batch]:
    """Train a replica without communication in rounds of ``steps`` batches, and yield each batch after its update."""
    view = run.view(replica, run.write, update="block")
    for batch in run.rounds(replica.worker, steps):
        loss = view.forward(batch)
        view.backward(loss)
        yield batch
