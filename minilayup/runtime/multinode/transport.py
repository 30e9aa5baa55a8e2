"""One-sided sends of layers between ranks. The sender hands a copy of the layer to the `Mesh` and never waits.

A message carries a layer and its push-sum weight. It is in flight until the receiving rank has merged it and replied.
Only one message per peer and layer can be in flight. Further sends count as skipped, and the sender keeps their
push-sum weight.
"""

from __future__ import annotations

import random

import torch
from torch import Tensor

from ...gossip import Exchange, Message
from ..comm.gpu_transport import GPUTransport
from ..gpu.streams import SideStreams, TensorHandoff, is_gpu, record_completion, select_device, synchronize
from ..memory import Memory
from ..replica import Layer, Replica
from ..threads import Clock
from .mesh import Mesh
from .sockets import Frame, FrameType

# Owner of the CUDA streams that merge incoming layers. On a worker's streams the mesh thread would have to wait.
MERGE_STREAM_OWNER = -1


class MeshTransport(GPUTransport):
    """A transport that sends this rank's layers over the network and merges the layers that its peers send.

    Args:
        mesh: This rank's connections.
        clock: The run's clock.
        sides: CUDA streams for copies and merges.
        exchange: The exchange rule.
        writers: Number of threads that update the replica, including the mesh thread.
        memory: Allocator for the counters.

    Attributes:
        replica: This rank's replica. It must be set before any peer sends a layer.
    """

    def __init__(
        self,
        mesh: Mesh,
        clock: Clock,
        sides: SideStreams,
        exchange: Exchange,
        writers: int,
        memory: Memory,
    ) -> None:
        super().__init__(clock, sides, link=None, exchange=exchange, writers=writers, memory=memory)
        self.replica: Replica | None = None
        self._mesh = mesh
        self._unacknowledged: dict[tuple[int, int], Message] = {}  # Keyed by (peer, layer).
        self._send_buffers: dict[tuple[int, int], Tensor] = {}  # Reusable CPU tensors, with the same keys.
        self._finished_peers: set[int] = set()

        mesh.on[FrameType.LAYER] = self._on_layer
        mesh.on[FrameType.REPLY] = self._on_reply
        mesh.on[FrameType.FINISHED] = lambda peer, frame: self._finished_peers.add(peer)

    def put(self, mine: Replica, theirs: Replica, layer: int, writer: int, chance: random.Random) -> None:
        self.send(theirs.worker, layer, writer)

    def send(self, j: int, layer: int, writer: int) -> None:
        """Send one layer of this rank's replica according to the exchange rule, without blocking.

        Args:
            j: The receiving rank.
            layer: Index of the layer.
            writer: Index of the calling thread's counters.
        """
        assert self.replica is not None
        with self.side_streams(self.replica.worker, self.replica.device):
            self._enqueue_layer(j, self.replica.layers[layer], writer)

    def flush(self) -> None:
        """Wait until every layer that this rank has sent is merged, or its receiver is lost."""
        self._mesh.wait(lambda: not self._unacknowledged)

    def finish(self) -> None:
        """Wait until every layer that this rank sent is merged, then until all live peers have done the same."""
        mesh = self._mesh
        self.flush()
        mesh.send_all(Frame(FrameType.FINISHED))
        mesh.wait(lambda: self._finished_peers.issuperset(mesh.live_peers))
        assert self.replica is not None
        synchronize([self.replica.device])

    def drop_peer(self, peer: int) -> None:
        """Count every message in flight to a failed peer rank as dropped."""
        assert self.replica is not None
        for receiver, index in list(self._unacknowledged):
            if receiver != peer:
                continue
            message = self._unacknowledged.pop((peer, index), None)
            if message is not None:  # The worker and the mesh thread may both be here.
                self.lost[self._delivery_writer] += 1
                self.exchange.lost(self.replica.worker, peer, self.replica.layers[index], message)

    def _enqueue_layer(self, peer: int, layer: Layer, writer: int) -> None:
        key = (peer, layer.index)
        message = None if key in self._unacknowledged else self.exchange.send(self._mesh.rank, peer, layer)
        if message is None:
            self.skipped[writer] += 1
            return

        device = layer.flat.device
        buffer = self._send_buffers.get(key)
        if buffer is None:
            # With pinned memory, only the mesh thread waits for the copy from the GPU.
            buffer = torch.empty_like(message.flat, device="cpu", pin_memory=is_gpu(device))
            self._send_buffers[key] = buffer
        buffer.copy_(message.flat, non_blocking=True)  # The worker keeps updating the layer itself.

        self._unacknowledged[key] = message._replace(flat=buffer)
        self.bytes[writer] += buffer.nbytes
        frame = Frame(
            FrameType.LAYER, layer.index, message.mass, as_bytes(buffer), wait_for_data=record_completion(device)
        )
        self._mesh.send(peer, frame)
        if peer in self._mesh.lost:
            self.drop_peer(peer)
            with self._mesh.changed:  # `flush` may be waiting, and without live peers no frame would wake it.
                self._mesh.changed.notify_all()

    def _on_layer(self, peer: int, frame: Frame) -> None:
        """Merge a peer's layer and acknowledge it, attaching the exchange rule's reply if there is one."""
        layer = self._select_layer(frame)
        incoming = TensorHandoff([as_flat(frame, layer)])
        payload: memoryview | bytes = b""
        with self.side_streams(MERGE_STREAM_OWNER, layer.flat.device):
            (flat,) = incoming.take(layer.flat.device)
            reply = self.exchange.receive(peer, self._mesh.rank, layer, Message(flat, frame.mass))
            self._count_merge(layer, self._delivery_writer)
            if reply is not None:
                self.bytes[self._delivery_writer] += reply.flat.nbytes
                payload = as_bytes(reply.flat.cpu())
        self._mesh.send(peer, Frame(FrameType.REPLY, frame.number, data=payload))

    def _on_reply(self, peer: int, frame: Frame) -> None:
        """Merge the payload of a peer's reply, if any, and allow the layer to be sent to that peer again."""
        if len(frame.data):
            layer = self._select_layer(frame)
            incoming = TensorHandoff([as_flat(frame, layer)])
            with self.side_streams(MERGE_STREAM_OWNER, layer.flat.device):
                (flat,) = incoming.take(layer.flat.device)
                self.exchange.settle(self._mesh.rank, peer, layer, Message(flat))
                self._count_merge(layer, self._delivery_writer)
        self._unacknowledged.pop((peer, frame.number), None)

    def _select_layer(self, frame: Frame) -> Layer:
        """Return the layer that a frame refers to, and make its GPU the current device of the `Mesh` thread."""
        assert self.replica is not None
        select_device(self.replica.device)
        return self.replica.layers[frame.number]


def as_bytes(flat: Tensor) -> memoryview:
    """Return the bytes of a CPU tensor without copying them. The tensor must not change until they are sent."""
    return flat.view(torch.uint8).numpy().data


def as_flat(frame: Frame, layer: Layer) -> Tensor:
    """Return a `Frame`'s payload as a flat tensor on the layer's device. On the CPU it shares the frame's memory."""
    return torch.frombuffer(frame.data, dtype=layer.flat.dtype).to(layer.flat.device)
