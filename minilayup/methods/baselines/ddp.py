"""PyTorch's DistributedDataParallel, the standard synchronous baseline."""

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from ...data.batches import get_nbytes
from ...errors import ArgumentError, positive_int
from ...runtime.comm.pending import Reduction
from ...runtime.method import Method, create_programs, create_replicas
from ...runtime.run import Run
from ...runtime.scheduling.clocks import VirtualClock
from ...runtime.scheduling.threads import Program
from ...runtime.view import View
from ...weights.hooks import Grads
from ...weights.memory import count_bytes
from ...weights.replica import Layer, Replica

MISSING_INTEGERS = (torch.int16, torch.uint16, torch.uint32, torch.uint64)  # Gloo cannot broadcast these.
BROADCAST_DTYPES = {1: torch.uint8, 2: torch.float16, 4: torch.int32, 8: torch.int64}  # By bytes per element.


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

    def named_buffers(self, *arguments: Any, **options: Any) -> Iterator[tuple[str, Tensor]]:
        """Yield the buffers for DistributedDataParallel, viewed in another dtype if Gloo lacks theirs."""
        for name, buffer in super().named_buffers(*arguments, **options):
            is_missing = buffer.dtype in MISSING_INTEGERS or (buffer.is_floating_point() and buffer.itemsize == 1)
            yield name, buffer.view(BROADCAST_DTYPES[buffer.itemsize]) if is_missing else buffer


@dataclass(frozen=True)
class DDP(Method):
    """Synchronous SGD with ``torch.nn.parallel.DistributedDataParallel`` (Li et al. 2020, arXiv 2006.15704).

    Gradients are all-reduced in buckets during the backward pass, and each worker then updates its replica. The
    weights match `SyncSGD` up to rounding. Each worker needs its own process, as with ``engine="processes"``.

    Every step starts from the buffers of worker 0, such as its BatchNorm statistics. The result has these too, whereas
    `SyncSGD` averages the statistics of all workers.

    The virtual clock runs a model of DistributedDataParallel instead. Each layer is a bucket, unless
    ``Virtual(buckets="torch")`` selects PyTorch's sizes. The broadcast of the buffers takes time on a ``link``.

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
    _broadcasts_buffers = True

    def __post_init__(self) -> None:
        positive_int("workers", self.workers)

    def programs(self, run: Run) -> list[Program]:
        _check_sparse_gradients(run)
        replicas = create_replicas(run, self.workers)
        if isinstance(run.clock, VirtualClock):
            broadcast: list[Tensor] = []
            return create_programs(lambda i: _simulate_worker(run, replicas[i], broadcast), self.workers)

        def wrap_in_ddp(model: nn.Module, loss: Callable[[nn.Module, Any], Tensor]) -> nn.Module:
            module = ModelWithLoss(model, loss)
            return DistributedDataParallel(module, find_unused_parameters=self.find_unused_parameters)

        def step(view: View, grads: dict[Layer, Grads]) -> None:
            run.record("all-reduce", run.clock.now())  # Marks its end. It overlapped with the backward pass.
            size = sum(tensor.nbytes for layer in view.layers for tensor in layer.tensors)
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

        return create_programs(worker, self.workers)


def _simulate_worker(run: Run, replica: Replica, broadcast: list[Tensor]) -> None:
    """Train one replica, starting each bucket's all-reduce as soon as the backward pass has completed the bucket.

    All workers share the list ``broadcast``, which holds the buffers of worker 0 after its latest forward pass.
    """
    assert run.host_costs is not None
    buckets = make_buckets(replica.layers, *run.host_costs.bucket_bytes)
    bucket_of = {layer: index for index, bucket in enumerate(buckets) for layer in bucket}
    local_grads: dict[Layer, Grads] = {}
    reductions: dict[int, Reduction] = {}

    def launch(index: int) -> None:
        grads: Grads = []
        for layer in buckets[index]:
            grads += local_grads.pop(layer, [None] * len(layer.tensors))  # None for an unused layer.
        reductions[index] = run.begin_all_reduce(replica.worker, grads, bucket=index)

    def on_layer(view: View, layer: Layer, grads: Grads) -> None:
        local_grads[layer] = grads
        if all(member in local_grads for member in buckets[bucket_of[layer]]):
            launch(bucket_of[layer])

    buffer_bytes = count_bytes(run.model.buffers())
    view = run.view(replica, on_layer, update="manual")
    for batch in run.rounds(replica.worker):
        if buffer_bytes and run.network is not None and run.workers > 1:
            # A broadcast is pipelined, so it takes about as long as one message.
            run.clock.sleep(sum(run.network.link.split_reliable_time(buffer_bytes)))
        loss = view.forward(batch)
        if replica.worker == 0:  # Copies, because this worker may be the first to start the next forward pass.
            broadcast[:] = [buffer.detach().clone() for buffer in replica.module.buffers()]
        view.backward(loss)
        for index in range(len(buckets)):
            if index not in reductions:
                launch(index)

        start = run.clock.now()
        means: dict[Layer, Grads] = {}
        for index, bucket in enumerate(buckets):
            values = iter(reductions.pop(index).wait())
            means |= {layer: [next(values) for _ in layer.tensors] for layer in bucket}
        run.record("all-reduce", start)
        run.step(view, {layer: means.pop(layer) for layer in replica.layers})
        if replica.worker > 0:
            for buffer, received in zip(replica.module.buffers(), broadcast):
                buffer.data.copy_(received)


def make_buckets(layers: list[Layer], first_bytes: int, other_bytes: int) -> list[list[Layer]]:
    """Group layers into buckets, last layer first. As in PyTorch, a bucket is closed once it has reached its size."""
    buckets: list[list[Layer]] = []
    room = 0
    for layer in reversed(layers):
        if room <= 0:
            room = other_bytes if buckets else first_bytes
            buckets.append([])
        buckets[-1].append(layer)
        room -= layer.flat.nbytes
    return buckets


def _check_sparse_gradients(run: Run) -> None:
    """Reject the sparse gradients that DistributedDataParallel cannot all-reduce."""
    for name in run.plan.traits.sparse:
        if isinstance(run.clock, VirtualClock):
            raise ArgumentError(
                f"'{name}' has sparse gradients, which DDP cannot all-reduce on the virtual clock. "
                "Pass engine='processes', or create the layer with sparse=False."
            )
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
                unsent += tensor.nbytes - (0 if grad is None else get_nbytes(grad))
    return unsent
