"""Handles for communication in progress: all-reduces and incoming messages.

`SharedReduction` serves threads of one process. The rest uses a ``torch.distributed`` process group.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

import torch
import torch.distributed as dist
import torch.distributed.nn  # imported early: it would keep an existing process group and its sockets alive forever
from torch import Tensor

from ...core.all_reduce import AllReduce
from ...weights.memory import count_bytes
from ..gpu.packing import Layout, find_layout, pack, unpack
from ..gpu.streams import check_arrival, is_gpu
from ..scheduling.threads import Clock
from .links import Network


class Reduction(Protocol):
    """A handle for an all-reduce that runs in the background."""

    def wait(self) -> list[Tensor]:
        """Wait for the all-reduce and return each tensor's mean. Do not modify the results: workers may share them."""


class Delivery(NamedTuple):
    """A handle for a message expected from another worker.

    Attributes:
        is_ready: Function that returns whether the message has arrived, so that ``wait`` would not block.
        wait: Function that waits for the message and returns its tensors.
    """

    is_ready: Callable[[], bool]
    wait: Callable[[], list[Tensor]]


class SharedReduction(AllReduce):
    """An `AllReduce` between threads that takes time on a simulated network, and launches few GPU operations.

    On GPUs, each worker contributes its tensors as one, so that handing them over takes one copy and one event.
    """

    def __init__(self, clock: Clock, network: Network | None, workers: int) -> None:
        super().__init__(clock, workers)
        self._clock = clock
        self._network = network
        self._completion_time = 0.0  # includes the simulated network delay
        self._layouts: dict[int, Layout | None] = {}  # Of each worker's tensors, if they are packed.
        self._means_layout: Layout | None = None
        self._unpacked: dict[Tensor, list[Tensor | None]] = {}  # Workers on one GPU share the means.

    def add(self, worker: int, tensors: Sequence[Tensor | None]) -> bool:
        layout = self._layouts[worker] = find_layout(tensors)
        return super().add(worker, tensors if layout is None else [pack(tensors)])

    def wait(self) -> list[Any]:
        """Wait for all workers and the simulated network, then return each tensor's mean on the caller's device."""
        means: list[Any] = self.get_means(self._clock.program.worker)
        if self._means_layout is not None:
            (flat,) = means
            self._clock.launch_lock.take()
            if flat not in self._unpacked:
                self._unpacked[flat] = unpack(flat, self._means_layout)
            means = list(self._unpacked[flat])
        self._clock.sleep_until(self._completion_time)
        return means

    def _average(self, inputs: list[list[Any]]) -> list[Tensor | None]:
        layouts = [self._layouts[worker] for worker in range(len(inputs))]
        if layouts.count(layouts[0]) == len(layouts):
            self._means_layout = layouts[0]
        else:  # For example, the batches have used different layers.
            inputs = [own if layout is None else unpack(own[0], layout) for own, layout in zip(inputs, layouts)]
        means = _average(inputs)
        if self._network is not None:
            self._completion_time = self._network.all_reduce(count_bytes(means), len(inputs))
        return means


def _average(inputs: list[list[Any]]) -> list[Tensor | None]:
    """Return the mean of each tensor over the workers, in about one operation per worker and dtype.

    Args:
        inputs: The tensors of each worker. None counts as zeros, and the mean is None if no worker has a tensor.
    """
    terms = [[tensor for tensor in per_worker if tensor is not None] for per_worker in zip(*inputs, strict=True)]
    groups: dict[tuple[torch.dtype, int], list[int]] = {}
    for index, present in enumerate(terms):
        if present:
            groups.setdefault((present[0].dtype, len(present)), []).append(index)

    means: dict[int, Tensor] = {}
    for (dtype, _), indices in groups.items():
        first, *others = zip(*(terms[index] for index in indices))
        sum_dtype = _get_sum_dtype(dtype)
        sums = torch._foreach_add(first, others.pop(0)) if others and sum_dtype == dtype else _copy(first, sum_dtype)
        for tensors in others:
            torch._foreach_add_(sums, tensors)
        if dtype.is_floating_point:
            torch._foreach_div_(sums, len(inputs))
        else:
            sums = torch._foreach_div(sums, len(inputs))  # The mean of integers has another dtype.
        means.update(zip(indices, sums if sum_dtype == dtype else _copy(sums, dtype)))
    return [means.get(index) for index in range(len(terms))]


def _get_sum_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype to sum in. In 16 bits, even the mean of identical replicas would round or overflow."""
    return torch.float32 if dtype in (torch.float16, torch.bfloat16) else dtype


def _copy(tensors: tuple[Tensor, ...], dtype: torch.dtype) -> tuple[Tensor, ...]:
    """Copy tensors to ``dtype`` in one operation."""
    copies = tuple(torch.empty_like(tensor, dtype=dtype) for tensor in tensors)
    torch._foreach_copy_(copies, tensors)
    return copies


class GroupReduction:
    """A ``torch.distributed`` all-reduce with one bucket per dtype. Without a GPU backend, it uses CPU copies."""

    def __init__(self, tensors: Sequence[Tensor], workers: int) -> None:
        self._tensors = tensors
        self._workers = workers
        self._buckets: dict[torch.dtype, Tensor] = {}
        for dtype in dict.fromkeys(tensor.dtype for tensor in tensors):
            bucket = torch.cat([tensor.flatten() for tensor in tensors if tensor.dtype == dtype])
            bucket = bucket.to(_get_sum_dtype(dtype))
            self._buckets[dtype] = bucket if has_backend_for(bucket.device) else bucket.cpu()
        self._works = [dist.all_reduce(bucket, async_op=True) for bucket in self._buckets.values()]

    def wait(self) -> list[Tensor]:
        """Wait for the all-reduce and return each tensor's mean over all ranks, on its original device."""
        for work in self._works:
            work.wait()

        chunks = {}
        for dtype, bucket in self._buckets.items():
            tensors = [tensor for tensor in self._tensors if tensor.dtype == dtype]
            mean_dtype = torch.result_type(tensors[0], 1.0)  # The mean of integers has another dtype.
            mean = bucket.to(_get_sum_dtype(mean_dtype)).div_(self._workers).to(tensors[0].device, mean_dtype)
            chunks[dtype] = iter(mean.split([tensor.numel() for tensor in tensors]))
        return [next(chunks[tensor.dtype]).view(tensor.shape) for tensor in self._tensors]


def receive_from_rank(source: int, templates: Sequence[Tensor]) -> Delivery:
    """Start receiving tensors with the shapes, dtypes and devices of ``templates`` from the rank ``source``."""
    # A CPU buffer selects Gloo. With NCCL, two ranks that send to each other at the same time would deadlock.
    buffer = torch.zeros(count_bytes(templates) + 1, dtype=torch.uint8)
    work: Any = dist.irecv(buffer, source)

    def wait() -> list[Tensor]:
        work.wait()
        chunks = buffer[:-1].split([template.nbytes for template in templates])
        return [
            chunk.view(template.dtype).view(template.shape).to(template.device)
            for chunk, template in zip(chunks, templates)
        ]

    # Gloo reports completion only after wait(), so look for the sender's end marker.
    return Delivery(is_ready=lambda: bool(buffer[-1]), wait=wait)


def has_backend_for(device: torch.device) -> bool:
    """Return whether the ``torch.distributed`` process group can communicate tensors on ``device``.

    Gloo counts only for the CPU, because it supports just some operations on GPU tensors.
    """
    if device.type == "cpu":
        return True
    backends = dict(pair.split(":") for pair in dist.get_backend_config().split(","))
    return backends.get(device.type, "gloo") != "gloo"


def choose_backend(device: torch.device, one_gpu_per_rank: bool) -> str:
    """Return the backend string for ``init_process_group``: Gloo, plus the GPU's backend (NCCL) where possible.

    Args:
        device: The training device.
        one_gpu_per_rank: Whether every rank has its own GPU. NCCL rejects ranks that share one.
    """
    if not is_gpu(device) or not one_gpu_per_rank:
        return "gloo"
    gpu_backend = dist.get_default_backend_for_device(device)
    return f"cpu:gloo,{device.type}:{gpu_backend}" if dist.is_backend_available(gpu_backend) else "gloo"


def init_group_on(device: torch.device, backend: str, **options: Any) -> None:
    """Call ``init_process_group`` with a backend from `choose_backend`, and bind NCCL to this rank's ``device``.

    NCCL ignores the current device. Without ``device_id``, it derives a GPU from the rank.
    """
    dist.init_process_group(backend, device_id=None if backend == "gloo" else device, **options)


def connect_gpus(device: torch.device) -> None:
    """Run and check a first collective on the GPU. Its setup must not count as training time."""
    if is_gpu(device) and has_backend_for(device):
        values = torch.arange(2**12)
        total = values.to(device)
        dist.all_reduce(total)
        check_arrival(total, values * dist.get_world_size(), "Collectives between the GPUs")
