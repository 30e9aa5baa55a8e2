"""Counters from which the ranks claim consecutive numbers, and which survive the loss of any rank.

The leader's mesh thread answers the claims, however slowly the leader trains. Every claim also tells all other ranks
how far its sender has seen the counter advance. If the leader is lost, its successor therefore continues from there,
and repeats only numbers that no rank has announced yet.
"""

import struct
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from .mesh import Mesh
from .sockets import Frame, FrameType

CLAIM = struct.Struct("<qq")  # The sender's `Counter.next`, and the rank that must answer.
GRANT = struct.Struct("<q")
AHEAD = 2  # Numbers that a rank holds at the end of a step. The second has the next step's time to arrive.


@dataclass
class Counter:
    """The local state of a shared counter.

    Attributes:
        next: The lowest number that has not been granted, as far as this rank has been told.
        granted: This rank's numbers that it has yet to use.
        asked: The rank that must answer each of this rank's open claims.
        can_claim_ahead: Whether this rank may have `AHEAD` more numbers, and the end is so far away that the other
            ranks will not have to wait for them.
    """

    next: int = 0
    granted: deque[int] = field(default_factory=deque)
    asked: list[int] = field(default_factory=list)
    can_claim_ahead: bool = False


class SharedCounters:
    """One rank's access to the counters. All ranks must create it before any of them claims a number."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._counters: defaultdict[int, Counter] = defaultdict(Counter)
        self._key = 0  # Of the latest counter.
        mesh.on[FrameType.CLAIM] = self._on_claim
        mesh.on[FrameType.GRANT] = self._on_grant

    def claim(self, total: int, get_limit: Callable[[], int]) -> Iterator[int]:
        """Return this rank's share of ``range(total)``. The n-th calls of all ranks use the same counter.

        Args:
            total: The number at which the counter ends.
            get_limit: Returns how many numbers this rank may claim in all. Its iterator ends when it has that many, so
                the ranks' lowest limits must add up to at least ``total``.
        """
        self._key += 1
        return self._claim(self._key, total, get_limit)

    def claim_ahead(self) -> None:
        """Claim the next numbers without waiting. That costs least together with the other messages of a step."""
        with self._mesh.changed:
            if self._counters[self._key].can_claim_ahead:
                self._ask(self._key, AHEAD)

    def _claim(self, key: int, total: int, get_limit: Callable[[], int]) -> Iterator[int]:
        number = -1
        taken = 0
        while number < total - 1:
            with self._mesh.changed:
                counter = self._counters[key]
                if taken >= get_limit() and not counter.granted and not counter.asked:
                    counter.can_claim_ahead = False
                    return
                self._mesh.wait(lambda: self._ask(key, 1))
                previous, number = number, counter.granted.popleft()
                taken += 1
                has_time = number + (1 + AHEAD) * (number - previous) < total
                counter.can_claim_ahead = has_time and taken + AHEAD <= get_limit()
            if number < total:
                yield number

    def _ask(self, key: int, count: int) -> bool:
        """Claim until this rank has or expects ``count`` numbers, and return whether it has one. Hold the lock."""
        counter = self._counters[key]
        counter.asked = [rank for rank in counter.asked if rank not in self._mesh.lost]
        while len(counter.asked) + len(counter.granted) < count:
            leader = self._mesh.leader
            counter.asked.append(leader)
            frame = Frame(FrameType.CLAIM, key, data=CLAIM.pack(counter.next, leader))
            self._mesh.send_all(frame)
            self._on_claim(self._mesh.rank, frame)
        return bool(counter.granted)

    def _on_claim(self, sender: int, frame: Frame) -> None:
        lowest, leader = CLAIM.unpack(frame.data)
        with self._mesh.changed:
            counter = self._counters[frame.number]
            counter.next = max(counter.next, lowest)
            if leader == self._mesh.rank:  # The sender decides, because it may be the first to notice a loss.
                grant = Frame(FrameType.GRANT, frame.number, data=GRANT.pack(counter.next))
                counter.next += 1
                if sender == leader:
                    self._on_grant(leader, grant)
                else:
                    self._mesh.send(sender, grant)

    def _on_grant(self, sender: int, frame: Frame) -> None:
        [number] = GRANT.unpack(frame.data)
        with self._mesh.changed:
            counter = self._counters[frame.number]
            counter.next = max(counter.next, number + 1)
            counter.asked.remove(sender)
            counter.granted.append(number)
