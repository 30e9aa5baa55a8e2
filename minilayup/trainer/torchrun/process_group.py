"""The ``torch.distributed`` process group that synchronous methods use for their collectives."""

import gc
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta

import psutil
import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]

from ...errors import ArgumentError, WorkerLost
from ...host.process_state import LOOPBACK_INTERFACES
from ...runtime.comm.pending import connect_gpus
from ...runtime.gpu.streams import get_device_module, is_gpu
from ...runtime.method import Method
from ...runtime.network.mesh import GRACE_SECONDS, Mesh
from ...runtime.network.rendezvous import Ranks, find_local_address, is_loopback
from ..engines.worker import join_process_group


@contextmanager
def ensure_process_group(
    method: Method, ranks: Ranks, store: Store, mesh: Mesh, device: torch.device, timeout: float
) -> Iterator[None]:
    """Provide a default process group for a synchronous method, reusing the user's group if there is one.

    Args:
        method: The training method. Asynchronous methods need no group.
        ranks: This process's torchrun environment.
        store: The run's namespace in the rendezvous store.
        mesh: This rank's connections, used to name a lost rank in the error.
        device: This rank's device, which determines the backend.
        timeout: Seconds before a collective fails.

    Raises:
        ArgumentError: If the existing group has no CPU backend.
        WorkerLost: If the group cannot be created.
    """
    if not method.synchronous:
        yield
        return
    if dist.is_initialized():
        _check_cpu_backend()
        connect_gpus(device)
        yield
        return

    group_index = store.add(f"groups-{ranks.rank}", 1)
    store = PrefixStore(f"group-{group_index}", store)
    try:
        try:
            one_gpu_per_rank = _has_one_gpu_per_rank(ranks, store, device)
            with _select_interfaces(ranks):
                join_process_group(method, ranks.rank, device, store, one_gpu_per_rank, timedelta(seconds=timeout))
        except RuntimeError as error:
            mesh.wait(lambda: bool(mesh.lost), GRACE_SECONDS)  # A lost rank is the likely cause.
            reasons = "; ".join(f"rank {rank} {reason}" for rank, reason in mesh.lost.items())
            raise WorkerLost(f"Could not create the torch.distributed process group: {reasons or error}") from None
        yield
    finally:
        if dist.is_initialized():
            with suppress(RuntimeError):  # The shutdown can fail if a rank is lost.
                dist.destroy_process_group()
            gc.collect()  # DDP leaves a reference cycle that keeps the group's threads and sockets alive.


def _check_cpu_backend() -> None:
    if "cpu:" not in dist.get_backend_config():
        raise ArgumentError(
            f"The existing torch.distributed process group ({dist.get_backend_config()}) has no CPU backend, which "
            "the ranks need to coordinate their steps. Create it with "
            "init_process_group('cpu:gloo,cuda:nccl', device_id=device), where device is this rank's GPU."
        )


def _has_one_gpu_per_rank(ranks: Ranks, store: Store, device: torch.device) -> bool:
    """Return whether every rank has a GPU that no other rank uses."""
    if not is_gpu(device):
        return False
    store.set(f"gpu-{ranks.rank}", str(get_device_module(device).get_device_properties(device).uuid))
    uuids = {store.get(f"gpu-{rank}") for rank in range(ranks.ranks)}
    return len(uuids) == ranks.ranks


@contextmanager
def _select_interfaces(ranks: Ranks) -> Iterator[None]:
    """Make gloo use the interface of `find_local_address`, and NCCL too on one node, unless the user has chosen one.

    By default gloo resolves the host name. On many machines that gives a loopback address, which other nodes cannot
    reach.
    """
    address = find_local_address(ranks)
    interfaces = LOOPBACK_INTERFACES if is_loopback(address) else {"GLOO_SOCKET_IFNAME": find_interface(address)}
    added = {name: interface for name, interface in interfaces.items() if interface and name not in os.environ}
    os.environ.update(added)
    try:
        yield
    finally:
        for name in added:
            del os.environ[name]


def find_interface(address: str) -> str | None:
    """Return the name of the network interface with an IPv4 address, or None if there is none or this is not Linux."""
    if sys.platform == "linux":
        for name, (primary, *_) in psutil.net_if_addrs().items():  # IPv4 addresses come first.
            if primary.address == address:
                return str(name)
    return None
