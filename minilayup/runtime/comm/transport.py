"""Delivery of gossip messages between replicas: immediately, or over a simulated `Network`.

The exchange rule (`minilayup.gossip`) decides what a message contains and how it is merged. The transport decides when
it arrives. `minilayup.runtime.network.transport` has the subclass for multi-node runs.
"""

import random
from functools import partial

from ...errors import warn
from ...gossip import Average, Exchange, Message
from ...weights.memory import Memory
from ...weights.replica import Layer, Replica
from ..gpu.streams import PooledSideStreams
from ..scheduling.threads import Clock
from .links import Link as Link
from .links import Network


def warn_about_skipped_sends(attempted: int, sent: int) -> None:
    """Warn if gossip has skipped most of its sends."""
    if sent < attempted / 2:
        warn(
            f"Gossip skipped {1 - sent / attempted:.0%} of its sends, so the replicas mixed less often than requested. "
            "A send is skipped while the layer's previous message is in flight, or if the peer has failed. "
            "Use a faster link, larger batches or a lower probability."
        )


class Transport:
    """Immediate delivery of layers between replicas that share memory.

    A send is one-sided: the sender's thread updates both layers, and the receiving worker takes no part. A merge
    increments the layer's version, like an optimizer step.

    Args:
        exchange: Exchange rule that builds and merges the messages.
        writers: Number of threads that may send or merge. Each has a separate entry in every counter.
        memory: Allocator for the counters.

    Attributes:
        bytes: Bytes sent per thread, including replies.
        merges: Messages merged per thread.
        skipped: Sends skipped per thread.
        lost: Messages dropped per thread.
        attempted: Sends requested per thread since the last checkpoint, including skipped ones.
        sent: Sends made per thread since the last checkpoint.
    """

    def __init__(self, exchange: Exchange, writers: int, memory: Memory) -> None:
        self.exchange = exchange
        self.bytes = memory.integers(writers)
        self.merges = memory.integers(writers)
        self.skipped = memory.integers(writers)
        self.lost = memory.integers(writers)
        self.attempted = memory.exclude_from_checkpoints(memory.integers(writers))
        self.sent = memory.exclude_from_checkpoints(memory.integers(writers))

    def put(self, mine: Replica, theirs: Replica, layer: int, writer: int, chance: random.Random) -> None:
        """Send one layer to another replica according to the exchange rule, without blocking.

        Args:
            mine: Sending replica.
            theirs: Receiving replica.
            layer: Index of the layer.
            writer: Index of the calling thread.
            chance: RNG that decides whether a lossy link drops the message.
        """
        message = self.exchange.send(mine.worker, theirs.worker, mine.layers[layer])
        if message is None:
            self.skipped[writer] += 1
            return
        self.sent[writer] += 1
        self.bytes[writer] += message.flat.nbytes
        self._deliver(mine, theirs, layer, message, writer, chance)

    def _deliver(
        self, mine: Replica, theirs: Replica, layer: int, message: Message, writer: int, rng: random.Random
    ) -> None:
        """Deliver a gossip message to the receiver, and its reply, if any, to the sender."""
        if type(self.exchange) is Average:  # Only faster: the result is the same as below.
            source = mine.layers[layer]
            target = theirs.layers[layer]
            self.exchange.average_in_chunks(mine.worker, source, target)
            source.writes[writer] += 1
            target.writes[writer] += 1
            self.merges[writer] += 2
            self.bytes[writer] += target.flat.nbytes
            return

        reply = self._receive(mine, theirs, layer, message, writer)
        if reply is not None:
            self._settle(mine, theirs, layer, reply, writer)

    def _receive(self, mine: Replica, theirs: Replica, layer: int, message: Message, writer: int) -> Message | None:
        """Merge a gossip message into the receiving replica and return the reply, if any."""
        if message.flat.device != theirs.device:
            message = Message(message.flat.to(theirs.device), message.mass)
        reply = self.exchange.receive(mine.worker, theirs.worker, theirs.layers[layer], message)
        self._count_merge(theirs.layers[layer], writer)
        if reply is not None:
            self.bytes[writer] += reply.flat.nbytes
        return reply

    def _settle(self, mine: Replica, theirs: Replica, layer: int, reply: Message, writer: int) -> None:
        """Merge the reply to a gossip message into the sending replica."""
        if reply.flat.device != mine.device:
            reply = Message(reply.flat.to(mine.device), reply.mass)
        self.exchange.settle(mine.worker, theirs.worker, mine.layers[layer], reply)
        self._count_merge(mine.layers[layer], writer)

    def take(self, mine: Replica, writer: int) -> None:
        """Merge a replica's buffered gossip messages into it, if the exchange rule buffers messages."""
        for layer in mine.layers:
            if self.exchange.take(mine.worker, layer):
                layer.writes[writer] += 1
                self.merges[writer] += 1

    def _count_merge(self, layer: Layer, writer: int) -> None:
        if not self.exchange.waits:  # Buffered messages are counted in take().
            layer.writes[writer] += 1
            self.merges[writer] += 1


class LinkTransport(Transport):
    """Delivery over the links between GPUs, over a simulated network, or both.

    On GPUs, sends and merges run on side streams, so they do not delay the batch in progress.

    On a simulated network, the clock merges each message at its arrival time. As between real nodes, only one message
    per peer and layer can be unacknowledged. Further sends are skipped.

    Args:
        clock: Clock that schedules the arrivals.
        side_streams: The CUDA streams that sends and merges run on.
        network: The simulated network. None delivers immediately.
        exchange: Exchange rule that builds and merges the messages.
        writers: Number of entries per counter. The last one is reserved for delayed deliveries.
        memory: Allocator for the counters.
    """

    def __init__(
        self,
        clock: Clock,
        side_streams: PooledSideStreams,
        network: Network | None,
        exchange: Exchange,
        writers: int,
        memory: Memory,
    ) -> None:
        super().__init__(exchange, writers, memory)
        self.side_streams = side_streams
        self.network = network
        self._clock = clock
        self._delivery_writer = writers - 1
        self._acknowledged_at: dict[tuple[int, int, int], float] = {}  # By (sender, receiver, layer).

    def put(self, mine: Replica, theirs: Replica, layer: int, writer: int, chance: random.Random) -> None:
        acknowledged_at = self._acknowledged_at.get((mine.worker, theirs.worker, layer))
        if acknowledged_at is not None and self._clock.now() < acknowledged_at:
            self.skipped[writer] += 1
            return
        with self.side_streams(mine.worker, mine.device, theirs.device):
            super().put(mine, theirs, layer, writer, chance)

    def take(self, mine: Replica, writer: int) -> None:
        with self.side_streams(mine.worker, mine.device):
            super().take(mine, writer)

    def _deliver(
        self, mine: Replica, theirs: Replica, layer: int, message: Message, writer: int, rng: random.Random
    ) -> None:
        if self.network is None:
            super()._deliver(mine, theirs, layer, message, writer, rng)
            return

        link = self.network.get_link(mine.worker, theirs.worker)
        message = message._replace(flat=message.flat.clone())  # The sender keeps updating its layer.
        if rng.random() < link.loss:
            self.lost[writer] += 1
            arrive = partial(self._lose, mine, theirs, layer, message)
        else:
            arrive = partial(self._arrive, mine, theirs, layer, message)
        _, arrival = self.network.send(mine.worker, theirs.worker, message.flat.nbytes, is_reliable=False)
        self._acknowledged_at[mine.worker, theirs.worker, layer] = arrival + link.latency
        self._clock.call_later(arrival - self._clock.now(), arrive)

    def _arrive(self, mine: Replica, theirs: Replica, layer: int, message: Message) -> None:
        """Merge a delayed gossip message and schedule its reply, if any."""
        # Use the sender's streams, because the GPU may not have finished copying the message yet.
        with self.side_streams(mine.worker, mine.device, theirs.device):
            if self._recall(mine, layer, message):
                self.skipped[self._delivery_writer] += 1
                return
            reply = self._receive(mine, theirs, layer, message, self._delivery_writer)
        if reply is not None:
            assert self.network is not None
            _, arrival = self.network.send(theirs.worker, mine.worker, reply.flat.nbytes)
            self._acknowledged_at[mine.worker, theirs.worker, layer] = arrival
            self._clock.call_later(arrival - self._clock.now(), partial(self._answer, mine, theirs, layer, reply))

    def _answer(self, mine: Replica, theirs: Replica, layer: int, reply: Message) -> None:
        """Merge the delayed reply to a gossip message into the sending replica."""
        with self.side_streams(mine.worker, mine.device, theirs.device):
            self._settle(mine, theirs, layer, reply, self._delivery_writer)

    def _lose(self, mine: Replica, theirs: Replica, layer: int, message: Message) -> None:
        """Notify the exchange rule of a dropped message, at the time it would have arrived."""
        assert self.network is not None
        with self.side_streams(mine.worker, mine.device):
            if self.network.link.lost == "counted":
                self.exchange.lost(mine.worker, theirs.worker, mine.layers[layer], message)
            elif not self._recall(mine, layer, message):
                self.exchange.returned(mine.worker, theirs.worker, mine.layers[layer], message)

    def _recall(self, mine: Replica, layer: int, message: Message) -> bool:
        """Offer a message back to its sender if training has ended, and return whether the exchange rule took it."""
        return self._clock.has_ended and self.exchange.recall(mine.worker, mine.layers[layer], message)
