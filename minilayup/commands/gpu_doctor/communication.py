"""Checks that values arrive intact on another GPU or in another process. They use PyTorch alone, without training."""

import itertools
import tempfile
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import FileStore  # type: ignore[attr-defined]
from torch.multiprocessing.spawn import ProcessRaisedException, start_processes

from ...runtime.comm.pending import choose_backend, init_group_on
from ...runtime.gpu.streams import get_device_module, synchronize
from .isolation import restrict_to_loopback
from .outcome import Outcome, WrongResult

ELEMENTS = 2**18  # Small enough that float32 represents all sums below exactly.
WRITERS = 2
INCREMENTS = 20


def check_copies(devices: list[str]) -> Outcome:
    """Copy a tensor between GPUs in both directions. With a misconfigured IOMMU, such copies fail silently."""
    for offset, (source, destination) in enumerate(itertools.permutations(devices, 2)):
        expected = _make_pattern() + offset
        _expect(expected.to(source).to(destination), expected, f"a copy from {source} to {destination}")
    return Outcome("passed", "copies in both directions are exact")


def check_shared_tensors(devices: list[str], start: str = "spawn") -> Outcome:
    """Let two processes read and write a tensor of this process on each GPU, as the process engine's workers do."""
    initial = _make_pattern().repeat(WRITERS, 1)
    shared = [initial.to(device, copy=True) for device in devices]
    synchronize([tensor.device for tensor in shared])
    _run_ranks(_increment_rows, shared, ranks=WRITERS, start=start)
    for tensor in shared:
        _expect(tensor, initial + INCREMENTS, f"the tensor on {tensor.device} after other processes wrote to it")
    return Outcome("passed", f"{WRITERS} processes read and wrote tensors on {' and '.join(devices)}")


def _increment_rows(rank: int, shared: list[Tensor]) -> None:
    while shared:
        row = shared.pop()[rank]  # CUDA IPC memory stays allocated unless it is released before the process exits.
        _expect(row, _make_pattern(), f"the shared tensor on {row.device} as another process reads it")
        for _ in range(INCREMENTS):
            row.add_(1.0)
        synchronize([row.device])


def check_nccl(devices: list[str], start: str = "spawn") -> Outcome:
    """Run an all-reduce and a broadcast with one rank per GPU, on the backend that training would select."""
    if not dist.is_available():
        return Outcome("skipped", "this build of PyTorch has no torch.distributed")
    backend = choose_backend(torch.device(devices[0]), one_gpu_per_rank=True)
    with tempfile.TemporaryDirectory() as folder:
        _run_ranks(_run_collectives, devices, backend, f"{folder}/store", ranks=len(devices), start=start)
    if not backend.endswith(":nccl"):
        return Outcome("skipped", f"these devices have no NCCL. The collectives were exact on {backend!r} instead")
    if len(devices) == 1:
        return Outcome("skipped", "needs two GPUs. NCCL started with one rank, which transfers nothing")
    return Outcome("passed", f"all-reduce and broadcast between {len(devices)} ranks are exact")


def _run_collectives(rank: int, devices: list[str], backend: str, store: str) -> None:
    ranks = len(devices)
    device = torch.device(devices[rank])
    get_device_module(device).set_device(device)
    restrict_to_loopback()
    init_group_on(device, backend, store=FileStore(store, ranks), rank=rank, world_size=ranks)

    tensor = (_make_pattern() + rank).to(device)
    dist.all_reduce(tensor)
    _expect(tensor, ranks * _make_pattern() + sum(range(ranks)), f"the all-reduce on rank {rank}")
    tensor = (_make_pattern() + rank).to(device)
    dist.broadcast(tensor, src=0)
    _expect(tensor, _make_pattern(), f"the broadcast on rank {rank}")

    dist.all_reduce(torch.zeros(1))  # On Gloo. No rank leaves while another is still receiving.
    dist.destroy_process_group()


def _run_ranks(function: Callable[..., None], *arguments: Any, ranks: int, start: str) -> None:
    try:
        start_processes(function, arguments, nprocs=ranks, start_method=start)
    except ProcessRaisedException as error:
        # Its message is a traceback, whose first line without indentation names the exception.
        lines = str(error).rpartition("Traceback (most recent call last):\n")[2].splitlines()
        raise RuntimeError("\n".join(line for line in lines if not line.startswith(" "))) from error


def _make_pattern() -> Tensor:
    return torch.arange(1, ELEMENTS + 1, dtype=torch.float32)


def _expect(actual: Tensor, expected: Tensor, description: str) -> None:
    if wrong := int((actual.cpu() != expected).sum()):
        raise WrongResult(f"{wrong:,} of {expected.numel():,} values are wrong in {description}")
