"""LPPSGD: LAPSGD in which each trainer updates only its own block of layers on every other batch."""

from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any

from ...errors import positive_int
from ...runtime.run import Run
from ...runtime.scheduling.threads import Program
from ...weights.replica import Replica
from .lapsgd import LAPSGD


@dataclass(frozen=True)
class LPPSGD(LAPSGD):
    """Locally partitioned asynchronous parallel SGD (Chatterjee, Kungurtsev and Alistarh 2022, arXiv 2203.06638).

    This extends `LAPSGD`. The model is partitioned into P blocks of about equal size, one per trainer on a device. A
    trainer alternates between a full backward pass and a partial one that computes only its block's gradients. The
    partial pass stops at that block, so it is cheaper for blocks near the output.

    The authors partition between tensors, whereas this implementation partitions between layers. With more trainers
    than layers, some trainers get no block and always run full passes.

    Args:
        workers: Number of devices, each with its own replica.
        trainers: Trainer threads per device, P.
        steps: Steps between two averaging rounds.
        post_local: Number of initial training samples during which the replicas are averaged after every step.
        full_until: Number of initial training samples during which every backward pass is full.
    """

    full_until: int = 0

    def __post_init__(self) -> None:
        super().__post_init__()
        positive_int("full_until", self.full_until, at_least=0)

    def programs(self, run: Run) -> list[Program]:
        programs = super().programs(run)
        run.memory.begin_optional()
        for trainer in programs[: self.workers * self.trainers]:
            trainer.body = partial(trainer.body, is_partial=run.memory.integers(1))  # type: ignore[call-arg]
        return programs

    def train(self, run: Run, x: Replica, momentum: list[Any], p: int, is_partial: list[int] | None = None) -> None:
        """Run one trainer thread. ``is_partial`` holds a checkpointed flag for whether its next pass is partial."""
        view = run.view(x, run.write, update="block", on_all_layers=partial(run.step, states=momentum))
        block = partition_layers(x, self.trainers)[p]
        is_partial = is_partial or [0]
        for batch in run.batches(x.worker):
            view.train_only(block if is_partial[0] else None)
            loss = view.forward(batch)
            view.backward(loss)
            is_partial[0] = int(not is_partial[0] and batch.samples >= self.full_until and len(block) > 0)


def partition_layers(replica: Replica, count: int) -> list[range]:
    """Split a replica's layer indices into ``count`` ranges with about equal parameter counts. Some may be empty."""
    sizes = [sum(tensor.numel() for tensor in layer.tensors) for layer in replica.layers]
    total = sum(sizes)

    # A layer belongs to the block that contains its middle parameter.
    midpoints = [sum(sizes[:index]) + size / 2 for index, size in enumerate(sizes)]
    boundaries = [sum(midpoint * count < block * total for midpoint in midpoints) for block in range(count + 1)]
    return [range(start, stop) for start, stop in pairwise(boundaries)]
