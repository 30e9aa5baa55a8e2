"""torch's own DistributedDataParallel: the synchronous baseline that everybody uses."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from ...errors import positive_int
from ...run import Run
from ...threads import Program
from ..base import Method


class Whole(nn.Module):
    """A model and its loss.  DistributedDataParallel only sees what it is called for itself, and a loss may call other
    methods of the model than ``forward``."""

    def __init__(self, model: nn.Module, loss: Callable[[nn.Module, Any], Tensor]) -> None:
        super().__init__()
        self.model, self.loss = model, loss

    def forward(self, data: Any) -> Tensor:
        return self.loss(self.model, data)


@dataclass(frozen=True)
class DDP(Method):
    """Synchronous SGD by ``torch.nn.parallel.DistributedDataParallel`` (Li et al. 2020, arXiv 2006.15704).

    It averages the gradients, in buckets, while the backward pass still computes; then each worker writes its replica.
    The same numbers as `SyncSGD`, up to rounding.  Each worker is a process: ``engine="processes"``.

    Args:
        find_unused_parameters: torch's own: each batch may use other layers, which takes a little longer.  Where the
            first batch does not use all, `minilayup.train` sets it.
    """

    workers: int = 2
    find_unused_parameters: bool = False
    synchronous = True
    identical = True
    needs_processes = True

    def __post_init__(self) -> None:
        positive_int("workers", self.workers)

    def programs(self, run: Run) -> list[Program]:
        replicas = [run.replica(i) for i in range(self.workers)]

        def data_parallel(*model_and_loss: Any) -> nn.Module:
            return DistributedDataParallel(Whole(*model_and_loss), find_unused_parameters=self.find_unused_parameters)

        def worker(i: int) -> None:
            view = run.view(replicas[i], run.write, "block")
            view.wrap(data_parallel)
            size = sum(layer.flat.nbytes for layer in replicas[i].layers)
            for batch in run.rounds(i):
                loss = view.forward(batch)
                view.backward(loss)
                run.meeting.sent(i, size)

        return [Program(i, partial(worker, i)) for i in range(self.workers)]
