"""Push-sum whose messages wait at the receiver until it takes them, as in GoSGD; LayUp merges them when they arrive."""

from __future__ import annotations

from torch import Tensor

from ...gossip import Message, PushSum
from ...memory import Memory, SharedMemory
from ...replica import Layer, Replica
from ..gpu.streams import synchronize


class Inbox(PushSum):
    """Push-sum with a queue for each worker.

    The queue is kept added up: merging two messages (x, a) and (y, b) one after the other is the same as merging their
    mean (a x + b y) / (a + b) with the mass a + b.  So it takes one copy of the weights, however many wait.
    """

    conserves = "the mass and the mass-weighted sum, waiting messages included"
    waits = True

    def begin(self, layers: int, workers: int, memory: Memory) -> None:
        super().begin(layers, workers, memory)
        self._lock = memory.lock
        self._apart = isinstance(memory, SharedMemory)  # processes: no stream can wait for another one's
        self._waiting: dict[tuple[int, int], Tensor] = {}  # (receiver, layer): mean of what waits, weighted by mass
        self._masses: dict[int, list[float]] = {}  # receiver: [layer], of what waits

    def join(self, replica: Replica, memory: Memory) -> None:
        super().join(replica, memory)
        self._masses[replica.worker] = memory.floats(len(replica.layers))
        for layer in replica.layers:
            flat = memory.zeros(layer.flat.shape, layer.flat.dtype, layer.flat.device)
            self._waiting[replica.worker, layer.index] = flat

    def receive(self, i: int, j: int, theirs: Layer, message: Message) -> Message | None:
        with self._lock:  # several may send while the receiver takes
            total = self._masses[j][theirs.index] + message.mass
            self._waiting[j, theirs.index].lerp_(message.flat, message.mass / total)
            self._masses[j][theirs.index] = total
            if self._apart:
                synchronize([theirs.flat.device])  # a GPU may not have begun
        return None

    def take(self, j: int, mine: Layer) -> bool:
        with self._lock:
            mass, self._masses[j][mine.index] = self._masses[j][mine.index], 0.0
            if mass:
                super().receive(j, j, mine, Message(self._waiting[j, mine.index], mass))
                if self._apart:
                    synchronize([mine.flat.device])
        return mass > 0

    def waiting(self, j: int, layer: int) -> Message:
        """What waits for worker j: the mean of the messages, and their mass."""
        return Message(self._waiting[j, layer], self._masses[j][layer])
