"""Puts between replicas on GPUs, launched on streams that hold no batch up."""

from __future__ import annotations

import random

from ...gossip import Exchange, Message
from ...memory import Memory
from ...replica import Replica
from ...threads import Clock
from ...transport import Link, LinkedPuts
from ..gpu.streams import SideStreams


class GPUPuts(LinkedPuts):
    """Puts between replicas that may lie on GPUs, on one or several.

    Args:
        sides: the streams.
    """

    def __init__(
        self,
        clock: Clock,
        sides: SideStreams,
        link: Link | None,
        exchange: Exchange,
        writers: int,
        memory: Memory,
    ) -> None:
        super().__init__(clock, link, exchange, writers, memory)
        self.sides = sides

    def put(self, mine: Replica, theirs: Replica, layer: int, writer: int, chance: random.Random) -> None:
        with self.sides(mine.worker, mine.device, theirs.device):
            super().put(mine, theirs, layer, writer, chance)

    def take(self, mine: Replica, writer: int) -> None:
        with self.sides(mine.worker, mine.device):
            super().take(mine, writer)

    def _receive(self, mine: Replica, theirs: Replica, layer: int, message: Message, writer: int) -> Message | None:
        return super()._receive(mine, theirs, layer, _on(theirs, message), writer)

    def _settle(self, mine: Replica, theirs: Replica, layer: int, reply: Message, writer: int) -> None:
        super()._settle(mine, theirs, layer, _on(mine, reply), writer)

    def _arrive(self, mine: Replica, theirs: Replica, layer: int, message: Message) -> None:
        with self.sides(mine.worker, mine.device, theirs.device):  # the GPU may not even have copied the message yet
            super()._arrive(mine, theirs, layer, message)

    def _answer(self, mine: Replica, theirs: Replica, layer: int, reply: Message) -> None:
        with self.sides(mine.worker, mine.device, theirs.device):
            super()._answer(mine, theirs, layer, reply)

    def _lose(self, mine: Replica, theirs: Replica, layer: int, message: Message) -> None:
        with self.sides(mine.worker, mine.device):
            super()._lose(mine, theirs, layer, message)


def _on(replica: Replica, message: Message) -> Message:
    """The message where the replica is that it is merged into."""
    there = replica.device
    return message if message.flat.device == there else message._replace(flat=message.flat.to(there))
