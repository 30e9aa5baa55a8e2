"""Gossip between replicas on GPUs. Sends run on side streams, so they do not delay the batch in progress."""

from __future__ import annotations

import random

from ...gossip import Exchange, Message
from ...weights.memory import Memory
from ...weights.replica import Replica
from ..gpu.streams import SideStreams
from ..scheduling.threads import Clock
from .links import Link, Network
from .transport import LinkTransport


class GPUTransport(LinkTransport):
    """A gossip transport for replicas that may be on one or several GPUs.

    Args:
        clock: The clock that schedules delayed messages.
        side_streams: The CUDA streams that sends and merges run on.
        link: The simulated network, or None for instant delivery.
        exchange: The exchange rule, which creates and merges messages.
        writers: Number of threads that update layers, plus one for delayed deliveries.
        memory: Allocator for the traffic counters.
    """

    def __init__(
        self,
        clock: Clock,
        side_streams: SideStreams,
        link: Link | Network | None,
        exchange: Exchange,
        writers: int,
        memory: Memory,
    ) -> None:
        super().__init__(clock, link, exchange, writers, memory)
        self.side_streams = side_streams

    def put(self, mine: Replica, theirs: Replica, layer: int, writer: int, chance: random.Random) -> None:
        with self.side_streams(mine.worker, mine.device, theirs.device):
            super().put(mine, theirs, layer, writer, chance)

    def take(self, mine: Replica, writer: int) -> None:
        with self.side_streams(mine.worker, mine.device):
            super().take(mine, writer)

    def _arrive(self, mine: Replica, theirs: Replica, layer: int, message: Message) -> None:
        # Use the sender's streams, because the GPU may not have finished copying the message yet.
        with self.side_streams(mine.worker, mine.device, theirs.device):
            super()._arrive(mine, theirs, layer, message)

    def _answer(self, mine: Replica, theirs: Replica, layer: int, reply: Message) -> None:
        with self.side_streams(mine.worker, mine.device, theirs.device):
            super()._answer(mine, theirs, layer, reply)

    def _lose(self, mine: Replica, theirs: Replica, layer: int, message: Message) -> None:
        with self.side_streams(mine.worker, mine.device):
            super()._lose(mine, theirs, layer, message)
