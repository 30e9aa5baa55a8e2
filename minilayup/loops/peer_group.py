"""The communication behind `minilayup.layup`: connecting the ranks, drawing peers and averaging the final replicas."""

import marshal
import os
import secrets
import time
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping
from contextlib import ExitStack
from functools import reduce
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.constants import default_pg_timeout

from ..core.batches import to_device
from ..errors import ArgumentError, Diverged, WorkerLost, warn
from ..gossip import make_worker_rng
from ..host.process_state import LOOPBACK
from ..methods.layup import LayUp
from ..methods.serialization import serialize
from ..runtime.gpu.streams import PooledSideStreams, synchronize
from ..runtime.network.counter import SharedCounters
from ..runtime.network.handshake import synchronize_ranks
from ..runtime.network.liveness import Liveness
from ..runtime.network.mesh import Mesh
from ..runtime.network.named_weights import find_differences, hash_by_name, name_weights
from ..runtime.network.rendezvous import TOKEN_BYTES, Ranks, connect_ranks, find_local_address
from ..runtime.network.sockets import Frame, FrameType, Listener
from ..runtime.network.transport import MeshTransport
from ..runtime.scheduling.clocks import RealClock
from ..weights.memory import Memory
from ..weights.replica import Layer, Replica, find_statistics
from ..weights.snapshot import Snapshot, mean_layers

START_TIMEOUT = default_pg_timeout.total_seconds()  # One rank may validate or save while the others wait.
STALL_SECONDS = 60.0  # A wait for a rank that makes no step in this time is reported.

_LIVENESS: dict[Ranks, Liveness] = {}  # From the latest context.


class PeerGroup:
    """One rank's link to the other ranks of a `minilayup.layup` context.

    The ranks are those of the default process group, or else those of torchrun's environment variables. A process with
    neither is the only rank.

    Args:
        exchange: Name of the exchange rule.
        probability: Probability that a step has a peer.
        seed: Seed for peer selection.

    Attributes:
        rank: This process's rank.
        world_size: Number of ranks.
        method: The settings of the gossip, on which all ranks must agree.
        peer: The rank that receives the current step's layers, or None if it sends nothing. Available after `seek`.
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

    def __init__(self, exchange: str, probability: float, seed: int) -> None:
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
        self.method = LayUp(self.world_size, exchange=exchange, probability=probability)
        self._seed = seed
        self._arrivals = [0] * self.world_size  # The number of times that each rank has called `gather`.
        self._step_times = [0.0] * self.world_size  # When each rank's latest step was announced, or a wait began.
        self._has_reported_stall = False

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
        self.mesh.on[FrameType.ARRIVED] = self._on_arrival
        self.counters = SharedCounters(self.mesh)

    def close(self) -> None:
        """Close the connections, and wake any prefetching thread that still waits for another rank's answer."""
        self.mesh.close()
        with self.mesh.changed:
            self.mesh.error = self.mesh.error or WorkerLost("The lu.layup context has exited.")
            self.mesh.changed.notify_all()

    def seek(self, steps: int) -> None:
        """Continue this rank's sequence of peers after a number of steps."""
        self._rng = make_worker_rng(self.rank, self._seed)
        for _ in range(steps + 1):
            self._draw_peer()

    def end_step(self, steps: int) -> None:
        """Send this rank's step count and any claims that are due, without blocking, and draw the next peer."""
        self.mesh.check()
        self.counters.claim_ahead()
        self.mesh.send_all(Frame(FrameType.PROGRESS, steps))
        self._draw_peer()

    def _draw_peer(self) -> None:
        self.peer = self.method.choose_or_skip(self.mesh.live_peers, self._rng)

    def _on_progress(self, peer: int, frame: Frame) -> None:
        self.peer_steps[peer] = frame.number
        self._step_times[peer] = time.monotonic()

    def _on_arrival(self, peer: int, frame: Frame) -> None:
        self._arrivals[peer] = frame.number

    def gather(self, purpose: str, value: Any) -> dict[int, Any]:
        """Return the value of each live rank, however long the others still train. This is a collective.

        Args:
            purpose: What this rank is about to do, as a phrase that follows "to". All ranks must pass the same.
            value: Numbers, strings and containers of them. A buffer arrives as bytes.
        """
        if self.world_size == 1:
            return {self.rank: value}
        self._arrivals[self.rank] += 1
        self.mesh.send_all(Frame(FrameType.ARRIVED, self._arrivals[self.rank]))
        self._wait_for_arrivals(purpose)
        # Mesh.all_gather would take milliseconds, because it serializes with torch.save.
        gathered = self.mesh.decide(marshal.dumps((purpose, value)), marshal.dumps, None)
        reports = {rank: marshal.loads(report) for rank, report in sorted(marshal.loads(gathered).items())}
        for rank, (other, _) in reports.items():
            if other != purpose:
                raise ArgumentError(
                    f"Rank {self.rank} is about to {purpose}, but rank {rank} to {other}. Iterate over "
                    "context.enumerate equally often on all ranks. To stop at any time, use one context per epoch."
                )
        return {rank: value for rank, (_, value) in reports.items()}

    def _wait_for_arrivals(self, purpose: str) -> None:
        """Wait for the other ranks to call `gather`, or until one has stalled, which this method reports."""

        def list_missing() -> list[int]:
            return [peer for peer in self.mesh.live_peers if self._arrivals[peer] < self._arrivals[self.rank]]

        self._step_times = [time.monotonic()] * self.world_size
        while not self._has_reported_stall and (missing := list_missing()):
            slowest = min(missing, key=self._step_times.__getitem__)
            if (seconds := self._step_times[slowest] + STALL_SECONDS - time.monotonic()) > 0:
                self.mesh.wait(lambda: not list_missing(), seconds)
            else:
                self._has_reported_stall = True
                warn(
                    f"Rank {self.rank} is waiting to {purpose}, but rank {slowest} has made no step for "
                    f"{STALL_SECONDS:g} seconds. The usual cause is a collective inside the loop, such as all_reduce "
                    "or barrier, which the ranks call unequally often. Move it to after the context."
                )

    def synchronize(self, model: nn.Module, settings: Mapping[str, object]) -> None:
        """Check that all ranks have the same model and settings, and give them the same initial weights."""
        _LIVENESS[self._environment] = Liveness(self.mesh, find_local_address(self._environment))
        descriptions = {name: repr(serialize(value)) for name, value in settings.items()}
        synchronize_ranks(self.mesh, descriptions, model, START_TIMEOUT)

    def attach(self, replica: Replica, until: ExitStack, cls: Any = MeshTransport) -> None:
        """Create the transport that sends the layers of ``replica`` and merges into them, until a stack is closed."""
        exchange = self.method.exchange_rule()
        memory = Memory()
        exchange.begin(len(replica.layers), self.world_size, memory)
        exchange.join(replica, memory)
        streams = PooledSideStreams(in_order=exchange.in_order)
        self.transport = cls(self.mesh, RealClock(), streams, exchange, writers=self.WRITERS, memory=memory)
        self.transport.replica = replica
        until.callback(self.transport.release)
        synchronize(replica.devices)  # Merges do not wait for the stream that has created the replica.
        self.mesh.on_lost = lambda peer, reason: self.transport.drop_peer(peer)

    def wait_until_ready(self) -> None:
        """Block until every rank is ready to receive layers."""
        self.mesh.barrier(START_TIMEOUT)

    def average(self, layers: list[Layer], excluded: Container[int] = ()) -> None:
        """Overwrite layers with the weighted average that the exchange rule conserves. This is a collective.

        Args:
            layers: The layers.
            excluded: Ranks that receive the average, but do not contribute to it.
        """

        def compute_average(reports: dict[int, Any]) -> list[Tensor]:
            flats, weights = map(list, zip(*to_device(_select(reports, excluded), "cpu")))
            return mean_layers(Snapshot(0, 0, 0.0, 0.0, layers=flats, buffers=[], weights=weights))

        flats = [layer.flat for layer in layers]
        weights = [self.transport.exchange.weight(layer.index, self.rank) for layer in layers]
        for flat, mean in zip(flats, self.mesh.agree((flats, weights), compute_average), strict=True):
            flat.copy_(mean)

    def combine_model(self, model: nn.Module, trained: Iterable[Tensor] = (), excluded: Container[int] = ()) -> None:
        """Average trainable parameters and the statistics of normalization, and `combine` the model's other tensors.

        Args:
            model: The model.
            trained: Parameters that are averaged even if they are frozen by now.
            excluded: As in `average`.
        """
        trainable = (parameter for parameter in model.parameters() if parameter.requires_grad)
        self.combine(name_weights(model), {*find_statistics(model), *trainable, *trained}, excluded)

    def combine(self, tensors: dict[str, Tensor], averaged: Container[Tensor], excluded: Container[int] = ()) -> None:
        """Make the ranks' tensors of the same name equal. This is a collective.

        Args:
            tensors: The tensors. Those that are equal already, such as a frozen base, are not sent.
            averaged: The tensors that get the mean. The others get the lowest rank's values, as buffers do with DDP.
            excluded: As in `average`.
        """

        def combine_copies(reports: dict[int, Any]) -> dict[str, Tensor]:
            copies = defaultdict(list)
            is_averaged: dict[str, bool] = defaultdict(bool)
            for report in _select(reports, excluded):
                for name, (values, flag) in report.items():
                    copies[name].append(values)
                    is_averaged[name] |= flag
            return {name: _compute_mean(each) if is_averaged[name] else each[0] for name, each in copies.items()}

        different = self.mesh.agree(hash_by_name(tensors), find_differences)
        own = {name: tensors[name] for name in different if name in tensors}
        report = {name: (tensor.detach().to("cpu", copy=True), tensor in averaged) for name, tensor in own.items()}
        results = self.mesh.agree(report, combine_copies) if different else {}
        for name in own.keys() & results:
            if own[name].shape == results[name].shape:
                own[name].data.copy_(results[name])
            else:  # A buffer may grow during training.
                own[name].data = results[name].to(own[name].device)

    def check_divergence(self, was_finite: bool, is_finite: bool) -> None:
        """Raise `Diverged` on all ranks if one has a NaN that its loop could not have noticed. This is a collective.

        Args:
            was_finite: Whether this rank's last update was finite.
            is_finite: Whether its final weights are.
        """
        reports = self.mesh.all_gather(was_finite and not is_finite)
        if ranks := [rank for rank, is_unseen in reports.items() if is_unseen]:
            raise Diverged(
                f"The model has weights that are NaN or infinite, although the last update of ranks {ranks} was "
                "finite, so checking the loss would not have shown it. Resume from the previous checkpoint, and look "
                "for a corrupt sample or too high a learning rate."
            )


def _select(reports: dict[int, Any], excluded: Container[int]) -> list[Any]:
    """Return the reports of the ranks that are not excluded, or all reports if that leaves none."""
    return [report for rank, report in reports.items() if rank not in excluded] or list(reports.values())


def _compute_mean(copies: list[Tensor]) -> Tensor:
    """Return the mean of tensors, leaving out those with a NaN. It is computed so that masks do not overflow."""
    # A batch whose step was skipped can leave a NaN in one rank's statistics. DDP would replace them by rank 0's.
    copies = [copy for copy in copies if (copy.real < torch.inf).all()] or copies
    dtype = torch.promote_types(copies[0].dtype, torch.float64)
    return (reduce(torch.add, (copy.to(dtype) for copy in copies)) / len(copies)).to(copies[0].dtype)
