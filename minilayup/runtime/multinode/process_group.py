"""The ``torch.distributed`` group in which the ranks of synchronous methods take their means."""

from __future__ import annotations

import contextlib
import gc
import os
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]
from torch.nn.parallel import DistributedDataParallel

from ...errors import ArgumentError, WorkerLost
from ...methods.base import Method
from ..comm.pending import backend
from ..gpu.streams import is_gpu, torch_of
from .mesh import GRACE, Mesh
from .rendezvous import Ranks, own_address

if sys.platform == "linux":
    import fcntl

SIOCGIFADDR = 0x8915  # asks Linux for an interface's IPv4 address


@contextmanager
def group(
    method: Method, ranks: Ranks, store: Store, mesh: Mesh, device: torch.device, patience: float
) -> Iterator[None]:
    """A ``torch.distributed`` group of all ranks for methods that need one; somebody's own is used if there is one.

    Args:
        patience: seconds after which waiting for the others is an error.

    Raises: `WorkerLost` if the group cannot be made; `ArgumentError` if somebody's own cannot serve.
    """
    if not method.synchronous or dist.is_initialized():
        if method.synchronous and "cpu:" not in dist.get_backend_config():
            raise ArgumentError(
                f"the torch.distributed group that is there ({dist.get_backend_config()}) serves no CPU tensors, which "
                "ranks agree on their rounds with: make it by init_process_group('cpu:gloo,cuda:nccl')"
            )
        yield
        return
    number = store.add(f"groups-{ranks.rank}", 1)
    try:
        try:
            with _towards_the_others(ranks):
                own = PrefixStore(f"group-{number}", store)
                dist.init_process_group(
                    backend(device, _have_a_gpu_each(ranks, own, device)),
                    store=own,
                    rank=ranks.rank,
                    world_size=ranks.ranks,
                    timeout=timedelta(seconds=patience),
                )
            if method.needs_processes:  # what the first of these imports, for seconds, is not to count as training
                DistributedDataParallel(torch.nn.Linear(1, 1).to(device))
        except RuntimeError as error:
            mesh.wait(lambda: bool(mesh.lost), GRACE)  # a rank that is gone is the reason
            lost = "; ".join(f"rank {rank} {why}" for rank, why in mesh.lost.items())
            raise WorkerLost(f"{lost or error}; torch.distributed cannot join the ranks") from None
        yield
    finally:
        if dist.is_initialized():
            with contextlib.suppress(RuntimeError):  # a rank is gone: there is nobody to say goodbye to
                dist.destroy_process_group()
            gc.collect()  # what DDP has made is a cycle of objects, and holds the group's threads and sockets


def _have_a_gpu_each(ranks: Ranks, store: Store, device: torch.device) -> bool:
    """Whether no two ranks are on one GPU."""
    if not is_gpu(device):
        return False
    store.set(f"gpu-{ranks.rank}", str(torch_of(device).get_device_properties(device).uuid))
    return len({store.get(f"gpu-{rank}") for rank in range(ranks.ranks)}) == ranks.ranks


@contextmanager
def _towards_the_others(ranks: Ranks) -> Iterator[None]:
    """Let gloo use the network interface on the way to the store.  By itself it takes the one that this machine's name
    means, which on many is the loopback: there no other machine can reach it."""
    name = "GLOO_SOCKET_IFNAME"
    found = None if name in os.environ else interface_of(own_address(ranks))
    if found is None:
        yield
        return
    os.environ[name] = found
    try:
        yield
    finally:
        del os.environ[name]


def interface_of(address: str) -> str | None:
    """The network interface that has an IPv4 address; None if none has, or where only Linux could say."""
    if sys.platform == "linux":
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asked:
            for _, name in socket.if_nameindex():
                with contextlib.suppress(OSError):  # it has no address
                    said = fcntl.ioctl(asked, SIOCGIFADDR, struct.pack("256s", name.encode()))
                    if socket.inet_ntoa(said[20:24]) == address:
                        return name
    return None
