"""The communication behind `minilayup.layup`: connecting the ranks, sending layers and averaging the final replicas."""

from __future__ import annotations

import os
import secrets
import socket
from collections.abc import Container, Mapping
from contextlib import ExitStack
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.constants import default_pg_timeout

from ...core.batches import to_device
from ...errors import ArgumentError
from ...gossip import Exchange
from ..checkpoint.config import serialize
from ..clocks import RealClock
from ..engines.process_state import LOOPBACK
from ..engines.shared_payload import identify_shared_memory
from ..gpu.streams import SideStreams, synchronize
from ..memory import Memory
from ..multinode.evaluation import combine_snapshots
from ..multinode.mesh import Mesh
from ..multinode.rendezvous import TOKEN_BYTES, Ranks, connect_ranks, find_local_address
from ..multinode.serialization import find_differences, hash_tensors, list_weights
from ..multinode.sockets import Frame, FrameType, Listener
from ..multinode.startup import synchronize_ranks
from ..multinode.transport import MeshTransport
from ..replica import Layer, Replica
from ..results.snapshot import Snapshot, mean_buffers, mean_layers
from .counter import SharedCounters
from .liveness import Liveness

START_TIMEOUT = default_pg_timeout.total_seconds()  # One rank may validate or save while the others wait.

_LIVENESS: dict[Ranks, Liveness] = {}  # From the latest context.


class PeerGroup:
    """One rank's link to the other ranks of a `minilayup.layup` context.

    The ranks are those of the default process group, or else those of torchrun's environment variables. A process with
    neither is the only rank.

    Attributes:
        rank: This process's rank.
        world_size: Number of ranks.
        peer_steps: The number of steps that each other rank has last announced. This rank's entry is 0.
        mesh: The connections, available after `connect`.
        counters: The counters that all ranks share, available after `connect`.
        transport: The transport for layers, available after `attach`.

    Raises:
        ArgumentError: If there is no process group, and only some of torchrun's environment variables are set.
    """

    WRITERS = 2  # Threads that update a replica: the training loop, and the mesh thread that merges incoming layers.

    mesh: Mesh
    transport: MeshTransport

    def __init__(self) -> None:
        self._environment = Ranks(rank=0, ranks=1, local=0, here=1, address=LOOPBACK, port=0)
        if dist.is_initialized():
            self._environment = Ranks.from_group()
        elif "RANK" in os.environ or "WORLD_SIZE" in os.environ:
            try:
                self._environment = Ranks.from_environment()
            except ArgumentError:
                raise ArgumentError(
                    "lu.layup cannot find the other ranks, because RANK, WORLD_SIZE, MASTER_ADDR or MASTER_PORT is "
                    "missing or invalid. Call torch.distributed.init_process_group first, or set all four variables."
                ) from None
        self.rank = self._environment.rank
        self.world_size = self._environment.ranks
        self.peer_steps = [0] * self.world_size

    def connect(self, silence: float) -> None:
        """Connect to all other ranks, with a heartbeat timeout of ``silence`` seconds."""
        if self.world_size == 1:
            self.mesh = Mesh(0, Listener(LOOPBACK), {}, secrets.token_bytes(TOKEN_BYTES), silence)
        else:
            previous = _LIVENESS.get(self._environment)
            # The store closes here. Otherwise the user's next process group would read the last one's addresses.
            _, self.mesh = connect_ranks(
                self._environment, START_TIMEOUT, silence, previous.check if previous else None
            )
        self.mesh.on[FrameType.PROGRESS] = self._on_progress
        self.counters = SharedCounters(self.mesh)

    def announce_steps(self, steps: int) -> None:
        """Send this rank's step count to all other ranks, without blocking."""
        self.mesh.send_all(Frame(FrameType.PROGRESS, steps))

    def _on_progress(self, peer: int, frame: Frame) -> None:
        self.peer_steps[peer] = frame.number

    def synchronize(self, model: nn.Module, settings: Mapping[str, object]) -> None:
        """Check that all ranks have the same model and settings, and give them the same initial weights."""
        _LIVENESS[self._environment] = Liveness(self.mesh, find_local_address(self._environment))
        descriptions = {name: repr(serialize(value)) for name, value in settings.items()}
        synchronize_ranks(self.mesh, descriptions, list_weights(model), START_TIMEOUT)

    def copy_common_memory(self, model: nn.Module) -> None:
        """Give a model a private copy of any weights' memory that another rank has too. This is a collective."""
        host = socket.gethostname()
        storages = {tensor.untyped_storage() for tensor in list_weights(model) if torch._C._has_storage(tensor)}
        ids = {storage: (host, name) for storage in storages if (name := identify_shared_memory(storage))}
        reports = self.mesh.all_gather(list(ids.values()))
        foreign = {item for rank, report in reports.items() if rank != self.rank for item in report}
        common = [storage for storage in ids if ids[storage] in foreign]

        # GPU memory that this rank has allocated can stay. It is resizable, unlike memory opened through CUDA IPC.
        copies = {item: item.clone() for item in common if item.device.type == "cpu" or not item.resizable()}
        attributes = [item for module in model.modules() for item in vars(module).values() if isinstance(item, Tensor)]
        for tensor in (*model.parameters(), *model.buffers(), *attributes):  # Any of them may be tied to a weight.
            if torch._C._has_storage(tensor) and (copy := copies.get(tensor.untyped_storage())) is not None:
                tensor.data = tensor.data.set_(copy, tensor.storage_offset(), tensor.shape, tensor.stride())

    def attach(self, replica: Replica, exchange: Exchange, until: ExitStack, cls: Any = MeshTransport) -> None:
        """Create the transport that sends the layers of ``replica`` and merges into them, until a stack is closed."""
        memory = Memory()
        exchange.begin(len(replica.layers), self.world_size, memory)
        exchange.join(replica, memory)
        streams = SideStreams(in_order=exchange.in_order)
        self.transport = cls(self.mesh, RealClock(), streams, exchange, writers=self.WRITERS, memory=memory)
        self.transport.replica = replica
        until.callback(self.transport.release)
        synchronize(replica.devices)  # Merges do not wait for the stream that has created the replica.
        self.mesh.on_lost = lambda peer, reason: self.transport.drop_peer(peer)

    def wait_until_ready(self) -> None:
        """Block until every rank is ready to receive layers."""
        self.mesh.barrier(START_TIMEOUT)

    def average(self, layers: list[Layer], tensors: list[Tensor], excluded: Container[int] = ()) -> None:
        """Overwrite layers and other tensors with their averages over all live ranks.

        Args:
            layers: Layers, which get the weighted average that the exchange rule conserves.
            tensors: Tensors that gossip does not send, such as buffers, which get the plain average.
            excluded: Ranks that receive the averages, but do not contribute to them.
        """
        flats = [layer.flat for layer in layers]
        buffers = self._select_different(tensors)
        local_snapshot = Snapshot(
            samples=0,
            updates=0,
            seconds=0.0,
            loss=0.0,
            layers=[flats],
            buffers=[buffers],
            weights=[[self.transport.exchange.weight(layer.index, self.rank) for layer in layers]],
        )

        def compute_average(reports: dict[int, Any]) -> list[Tensor]:
            included = [report for rank, report in reports.items() if rank not in excluded] or reports.values()
            snapshot = combine_snapshots([Snapshot(**to_device(report, "cpu")) for report in included])
            return [*mean_layers(snapshot), *mean_buffers(snapshot)]

        means = self.mesh.agree(vars(local_snapshot), compute_average)
        for tensor, mean in zip([*flats, *buffers], means, strict=True):
            tensor.data.copy_(mean)

    def _select_different(self, tensors: list[Tensor]) -> list[Tensor]:
        """Return the tensors that differ between ranks. Averaging a frozen base would only add rounding errors."""
        indices = self.mesh.agree(hash_tensors(tensors), lambda digests: find_differences(list(digests.values())))
        return [tensors[index].detach() for index in indices]
