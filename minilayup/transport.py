"""What lies between two workers: latency, bandwidth and loss, and the messages that are on their way."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass
from functools import partial

from .errors import choose, number
from .gossip import Exchange, Message
from .memory import Memory
from .replica import Layer, Replica
from .threads import Clock


@dataclass(frozen=True)
class Link:
    """What lies between two workers.

    Args:
        latency: seconds from sending to arrival (the clock's: virtual ones on the virtual clock).
        bandwidth: bytes/s of each directed pair; messages of one pair queue up.
        loss: share of messages that never arrive.  Those that somebody waits for, and the answers of a pair average,
            are repeated until they do.
        lost: what becomes of a lost push-sum message: "counted" (its mass is gone, and reported) or "returned" (the
            sender notices and takes its mass and weights back).
    """

    latency: float = 0.0
    bandwidth: float = math.inf
    loss: float = 0.0
    lost: str = "counted"

    def __post_init__(self) -> None:
        number("latency", self.latency, 0)
        if self.bandwidth != math.inf:
            number("bandwidth", self.bandwidth, 0, open_low=True)
        number("loss", self.loss, 0, 1)
        choose("lost", self.lost, ("counted", "returned"))

    def all_reduce_time(self, size: int, workers: int) -> float:
        """Seconds of a ring all-reduce of ``size`` bytes: 2 (n-1) messages of size/n one after the other."""
        return 2 * (workers - 1) * (self.latency + size / workers / self.bandwidth)


class Transport:
    """Puts between replicas of one process, each at once; a `minilayup.transport.Link` delays them.

    A put is one-sided: the sender's thread does all of it, for both layers; the receiving worker takes no part.  A
    merge counts as a write: it raises the layer's version.

    Attributes:
        bytes: [writer], bytes put by each program, answers included.
        merges, skipped, lost: [writer], messages merged, not sent (by the rule), dropped.
    """

    def __init__(self, exchange: Exchange, writers: int, memory: Memory) -> None:
        self.exchange = exchange
        self.bytes, self.merges, self.skipped, self.lost = (memory.integers(writers) for _ in range(4))

    def put(self, mine: Replica, theirs: Replica, layer: int, writer: int, chance: random.Random) -> None:
        """Put one layer of a replica into another's, as the exchange rule says.  Never waits.

        writer: the program that does so.  chance: of what is random on the way.
        """
        message = self.exchange.send(mine.worker, theirs.worker, mine.layers[layer])
        if message is None:
            self.skipped[writer] += 1
            return
        self.bytes[writer] += message.flat.nbytes
        self._carry(mine, theirs, layer, message, writer, chance)

    def _carry(
        self, mine: Replica, theirs: Replica, layer: int, message: Message, writer: int, chance: random.Random
    ) -> None:
        """Bring a message to the receiver, and the answer back."""
        reply = self._receive(mine, theirs, layer, message, writer)
        if reply is not None:
            self._settle(mine, theirs, layer, reply, writer)

    def _receive(self, mine: Replica, theirs: Replica, layer: int, message: Message, writer: int) -> Message | None:
        reply = self.exchange.receive(mine.worker, theirs.worker, theirs.layers[layer], message)
        self._merged(theirs.layers[layer], writer)
        if reply is not None:
            self.bytes[writer] += reply.flat.nbytes
        return reply

    def _settle(self, mine: Replica, theirs: Replica, layer: int, reply: Message, writer: int) -> None:
        self.exchange.settle(mine.worker, theirs.worker, mine.layers[layer], reply)
        self._merged(mine.layers[layer], writer)

    def take(self, mine: Replica, writer: int) -> None:
        """Merge what waits for a replica into it, where the exchange rule lets messages wait."""
        for layer in mine.layers:
            if self.exchange.take(mine.worker, layer):
                layer.writes[writer] += 1
                self.merges[writer] += 1

    def _merged(self, layer: Layer, writer: int) -> None:
        if not self.exchange.waits:  # else it is merged when it is taken
            layer.writes[writer] += 1
            self.merges[writer] += 1


class LinkTransport(Transport):
    """Puts over a `Link`: whoever carries a message merges it when it arrives.

    Args:
        link: None: a put is there at once.
    """

    def __init__(self, clock: Clock, link: Link | None, exchange: Exchange, writers: int, memory: Memory) -> None:
        super().__init__(exchange, writers, memory)
        self._clock, self.link = clock, link
        self._courier = writers - 1  # the last writer: who merges a message that was on its way
        self._free: dict[tuple[int, int], float] = {}  # when the link of a pair has sent what was put on it

    def _carry(
        self, mine: Replica, theirs: Replica, layer: int, message: Message, writer: int, chance: random.Random
    ) -> None:
        if self.link is None:
            super()._carry(mine, theirs, layer, message, writer, chance)
            return
        message = message._replace(flat=message.flat.clone())  # the sender goes on writing its layer
        if chance.random() < self.link.loss:
            self.lost[writer] += 1
            arrive = partial(self._lose, mine, theirs, layer, message)
        else:
            arrive = partial(self._arrive, mine, theirs, layer, message)
        self._clock.call_later(self._delay(self.link, mine.worker, theirs.worker, message.flat.nbytes), arrive)

    def _delay(self, link: Link, i: int, j: int, size: int) -> float:
        now = self._clock.now()
        free = self._free[i, j] = max(now, self._free.get((i, j), 0.0)) + size / link.bandwidth
        return free + link.latency - now

    def _arrive(self, mine: Replica, theirs: Replica, layer: int, message: Message) -> None:
        reply = self._receive(mine, theirs, layer, message, self._courier)
        if reply is not None:
            assert self.link is not None
            answer = partial(self._answer, mine, theirs, layer, reply)
            self._clock.call_later(self._delay(self.link, theirs.worker, mine.worker, reply.flat.nbytes), answer)

    def _answer(self, mine: Replica, theirs: Replica, layer: int, reply: Message) -> None:
        self._settle(mine, theirs, layer, reply, self._courier)

    def _lose(self, mine: Replica, theirs: Replica, layer: int, message: Message) -> None:
        assert self.link is not None
        drop = self.exchange.returned if self.link.lost == "returned" else self.exchange.lost
        drop(mine.worker, theirs.worker, mine.layers[layer], message)
