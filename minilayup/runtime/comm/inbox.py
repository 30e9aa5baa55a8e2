"""Push-sum that queues messages until the receiver merges them, as in GoSGD. LayUp merges them on arrival instead."""

from torch import Tensor

from ...gossip import Message, PushSum
from ...weights.memory import Memory, SharedMemory
from ...weights.replica import Layer, Replica
from ..gpu.streams import synchronize


class Inbox(PushSum):
    """The push-sum exchange rule with a message queue per worker.

    Merging parameters x and y with push-sum weights a and b, one after the other, equals merging their weighted mean
    (a x + b y) / (a + b) with weight a + b. A queue of any length therefore needs only one copy of the parameters.
    """

    conserves = "the mass and the mass-weighted sum, waiting messages included"
    waits = True

    def begin(self, layers: int, workers: int, memory: Memory) -> None:
        super().begin(layers, workers, memory)
        self._lock = memory.lock
        # A CUDA stream cannot wait for another process's stream, so GPU work must complete while the lock is held.
        self._must_synchronize = isinstance(memory, SharedMemory)
        self._queued_means: dict[tuple[int, int], Tensor] = {}  # by (receiver, layer)
        self._queued_masses: dict[int, list[float]] = {}  # by receiver, then layer

    def join(self, replica: Replica, memory: Memory) -> None:
        super().join(replica, memory)
        self._queued_masses[replica.worker] = memory.floats(len(replica.layers))
        for layer in replica.layers:
            mean = memory.zeros_like(layer.flat)
            self._queued_means[replica.worker, layer.index] = mean

    def receive(self, i: int, j: int, theirs: Layer, message: Message) -> Message | None:
        """Queue a gossip message from worker ``i`` for the layer ``theirs`` of worker ``j``. There is no reply."""
        with self._lock:  # several workers may send while the receiver empties its queue
            total = self._queued_masses[j][theirs.index] + message.mass
            self._queued_means[j, theirs.index].lerp_(message.flat, message.mass / total)
            self._queued_masses[j][theirs.index] = total
            if self._must_synchronize:
                synchronize([theirs.flat.device])
        return None

    def take(self, j: int, mine: Layer) -> bool:
        """Merge the queued gossip messages into layer ``mine`` of worker ``j``, and return whether there were any."""
        with self._lock:
            mass = self._queued_masses[j][mine.index]
            self._queued_masses[j][mine.index] = 0.0
            if mass:
                super().receive(j, j, mine, Message(self._queued_means[j, mine.index], mass))
                if self._must_synchronize:
                    synchronize([mine.flat.device])
        return mass > 0

    def waiting(self, j: int, layer: int) -> Message:
        """Return the weighted mean and total push-sum weight of the messages queued for a layer of worker ``j``."""
        return Message(self._queued_means[j, layer], self._queued_masses[j][layer])
