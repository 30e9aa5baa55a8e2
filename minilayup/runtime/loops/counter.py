"""Counters from which the ranks claim consecutive numbers, and which survive the loss of any rank.

The leader's mesh thread answers the claims, however slowly the leader trains. Every claim also tells all other ranks
the number that its sender has begun to work on. If the leader is lost, its successor therefore continues from there,
and repeats only numbers that no rank has announced yet.
"""

from __future__ import annotations

import itertools
import struct
from collections import defaultdict
from collections.abc import Iterator

from ..multinode.mesh import Mesh
from ..multinode.sockets import Frame, FrameType

CLAIM = struct.Struct("<qq")  # The sender's latest number, and the rank that must answer.
GRANT = struct.Struct("<q")


class SharedCounters:
    """One rank's access to the counters. All ranks must create it before any of them claims a number."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._keys = itertools.count()
        self._next: defaultdict[int, int] = defaultdict(int)  # For each counter, as far as this rank knows.
        self._granted: dict[int, int] = {}  # For each counter, this rank's number that it has not used yet.
        mesh.on[FrameType.CLAIM] = self._on_claim
        mesh.on[FrameType.GRANT] = self._on_grant

    def claim(self, total: int) -> Iterator[int]:
        """Return this rank's share of ``range(total)``. The n-th calls of all ranks use the same counter."""
        return self._claim(next(self._keys), total)

    def _claim(self, key: int, total: int) -> Iterator[int]:
        number = -1
        asked = None
        while number < total - 1:
            while key not in self._granted:
                if asked is None or asked in self._mesh.lost:
                    asked = self._ask(key, number)
                self._mesh.wait(lambda asked=asked: key in self._granted or asked in self._mesh.lost)  # type: ignore[misc]
            previous = number
            number = self._granted.pop(key)
            # A claim in advance hides the latency. Near the end, the others would have to wait for that number.
            asked = self._ask(key, number) if number + 2 * (number - previous) < total else None
            if number < total:
                yield number

    def _ask(self, key: int, latest: int) -> int:
        """Claim a number without waiting for it, and return the rank that will answer."""
        leader = self._mesh.leader
        frame = Frame(FrameType.CLAIM, key, data=CLAIM.pack(latest, leader))
        self._mesh.send_all(frame)
        self._on_claim(self._mesh.rank, frame)
        return leader

    def _on_claim(self, sender: int, frame: Frame) -> None:
        key = frame.number
        latest, leader = CLAIM.unpack(frame.data)
        with self._mesh.changed:
            number = self._next[key] = max(self._next[key], latest + 1)
            if leader != self._mesh.rank:  # The sender decides, because it may be the first to notice a loss.
                return
            self._next[key] += 1
        if sender == leader:
            self._granted[key] = number
        else:
            self._mesh.send(sender, Frame(FrameType.GRANT, key, data=GRANT.pack(number)))

    def _on_grant(self, sender: int, frame: Frame) -> None:
        [self._granted[frame.number]] = GRANT.unpack(frame.data)
