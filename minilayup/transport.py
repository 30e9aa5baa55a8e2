"""What lies between two workers: latency, bandwidth and loss, and the messages that are on their way."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass
from functools import partial

from .errors import choose, number
from .gossip import Exchange, Message, Puts
from .memory import Memory
from .replica import Replica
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


class LinkedPuts(Puts):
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
