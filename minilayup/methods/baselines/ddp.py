"""PyTorch's DistributedDataParallel, the standard synchronous baseline."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from ...errors import ArgumentError, positive_int
from ...hooks import Grads
from ...replica import Layer
from ...run import Run
from ...threads import Program
from ...view import View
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

    DistributedDataParallel reorders its buckets after its first step, and so again after each checkpoint. With more
    than two workers, the step after a checkpoint therefore sums in another order and may round differently.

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
        _check_sparse_gradients(run)
        replicas = [run.replica(i) for i in range(self.workers)]

        def wrap_in_ddp(model: nn.Module, loss: Callable[[nn.Module, Any], Tensor]) -> nn.Module:
            module = ModelWithLoss(model, loss)
            return DistributedDataParallel(module, find_unused_parameters=self.find_unused_parameters)

        def step(view: View, grads: dict[Layer, Grads]) -> None:
            run.record("all-reduce", run.clock.now())  # Marks its end. It overlapped with the backward pass.
            size = sum(layer.flat.nbytes for layer in view.layers)
            if run.plan.traits.sparse:
                size -= _count_unsent_bytes(grads, run.plan.traits.sparse)
            run.collectives.count_all_reduce(view.replica.worker, size)
            run.step(view, grads)

        def worker(i: int) -> None:
            view = run.view(replicas[i], run.write, update="block", on_all_layers=step)
            view.wrap(wrap_in_ddp)
            for batch in run.rounds(i):
                loss = view.forward(batch)
                view.backward(loss)

        return [Program(i, partial(worker, i)) for i in range(self.workers)]


def _check_sparse_gradients(run: Run) -> None:
    """Reject the sparse gradients that DistributedDataParallel cannot all-reduce."""
    for name in run.plan.traits.sparse:
        module = run.model.get_submodule(name.rpartition(".")[0])
        is_declared = isinstance(module, (nn.Embedding, nn.EmbeddingBag)) and module.sparse
        if not is_declared or run.model.get_parameter(name).device.type != "cpu":
            raise ArgumentError(
                f"'{name}' has sparse gradients, which DDP can all-reduce only for an nn.Embedding or nn.EmbeddingBag "
                "with sparse=True on the CPU. Use dense gradients, or a method such as Hogwild."
            )


def _count_unsent_bytes(grads: dict[Layer, Grads], sparse: Collection[str]) -> int:
    """Return by how many bytes the averaged gradients of the ``sparse`` parameters are smaller than dense ones."""
    unsent = 0
    for layer, layer_grads in grads.items():
        for name, tensor, grad in zip(layer.names, layer.tensors, layer_grads):
            if name in sparse:
                unsent += tensor.nbytes - (0 if grad is None else grad._indices().nbytes + grad._values().nbytes)
    return unsent
