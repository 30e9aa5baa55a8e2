"""PyTorch's DistributedDataParallel, the standard synchronous baseline."""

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


class ModelWithLoss(nn.Module):
    """A module whose forward pass computes a model's loss.

    DistributedDataParallel tracks only calls to its own ``forward``, whereas a loss function may call any method of the
    model. Wrapping both puts the whole computation inside that call.
    """

    def __init__(self, model: nn.Module, loss: Callable[[nn.Module, Any], Tensor]) -> None:
        super().__init__()
        self.model = model
        self.loss = loss

    def forward(self, data: Any) -> Tensor:
        return self.loss(self.model, data)


@dataclass(frozen=True)
class DDP(Method):
    """Synchronous SGD with ``torch.nn.parallel.DistributedDataParallel`` (Li et al. 2020, arXiv 2006.15704).

    Gradients are all-reduced in buckets during the backward pass, and each worker then updates its replica. Results
    match `SyncSGD` up to rounding. Each worker needs its own process, as with ``engine="processes"``.

    Args:
        workers: Number of workers, each with its own replica.
        find_unused_parameters: Passed to DistributedDataParallel. It lets each batch use a different subset of the
            layers, at a small cost. `minilayup.train` enables it if the first batch leaves some layers unused.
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

        def wrap_in_ddp(model: nn.Module, loss: Callable[[nn.Module, Any], Tensor]) -> nn.Module:
            module = ModelWithLoss(model, loss)
            return DistributedDataParallel(module, find_unused_parameters=self.find_unused_parameters)

        def worker(i: int) -> None:
            view = run.view(replicas[i], run.write, update="block")
            view.wrap(wrap_in_ddp)
            gradient_bytes = sum(layer.flat.nbytes for layer in replicas[i].layers)
            for batch in run.rounds(i):
                loss = view.forward(batch)
                view.backward(loss)
                run.collectives.count_all_reduce(i, gradient_bytes)

        return [Program(i, partial(worker, i)) for i in range(self.workers)]
