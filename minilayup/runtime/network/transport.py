"""One-sided sends of layers between ranks. The sender hands a copy of the layer to the `Mesh` and continues.

A message carries a layer and its push-sum weight. It is in flight until the receiving rank has merged it and replied.
Only one message per peer and layer can be in flight. Further sends count as skipped, and the sender keeps their
push-sum weight.

On a GPU, the mesh thread must never wait for training. It has streams of its own, and it sends a layer only once the
GPU has copied it.
"""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from weakref import WeakValueDictionary

import torch
from torch import Tensor

from ...core.gpu import create_stream, get_current_stream
from ...gossip import Exchange, Message
from ...weights.memory import Memory
from ...weights.replica import Layer, Replica
from ..comm.transport import LinkTransport
from ..gpu.streams import PooledSideStreams, TensorHandoff, is_gpu, record_completion, synchronize
from ..scheduling.threads import Clock
from .mesh import Mesh
from .sockets import Frame, FrameType

# Owner of the CUDA streams that merge incoming layers. On a worker's streams the mesh thread would have to wait.
MERGE_STREAM_OWNER = -1
_get_receive_stream = cache(create_stream)


class MeshTransport(LinkTransport):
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

    replica: Replica

    def __init__(
        self,
        mesh: Mesh,
        clock: Clock,
        sides: PooledSideStreams,
        exchange: Exchange,
        writers: int,
        memory: Memory,
    ) -> None:
        super().__init__(clock, sides, network=None, exchange=exchange, writers=writers, memory=memory)
        self._mesh = mesh
        self._unacknowledged: dict[tuple[int, int], Message] = {}  # Keyed by (peer, layer).
        self._send_buffers: dict[tuple[int, int], Tensor] = {}  # Reused by a replica on the CPU, with the same keys.
        self._pinned: WeakValueDictionary[tuple[FrameType, int], torch.UntypedStorage] = WeakValueDictionary()
        self._finished_peers: set[int] = set()
        self._launched: dict[int, int] = {}  # The peer of each layer that was sent since the last wait for the GPU.

        mesh.in_parts = (FrameType.LAYER, FrameType.REPLY)
        mesh.on[FrameType.LAYER] = self._on_layer
        mesh.on[FrameType.REPLY] = self._on_reply
        mesh.on[FrameType.FINISHED] = lambda peer, frame: self._finished_peers.add(peer)

    def put(self, mine: Replica, theirs: Replica, layer: int, writer: int, chance: random.Random) -> None:
        self.send(theirs.worker, layer, writer)

    def send(self, j: int, layer: int, writer: int) -> None:
        """Send one layer of this rank's replica according to the exchange rule, without waiting for the peer.

        Args:
            j: The receiving rank.
            layer: Index of the layer.
            writer: Index of the calling thread's counters.
        """
        device = self.replica.layers[layer].flat.device
        if (self._launched.get(layer), layer) in self._unacknowledged:
            # The thread may be a whole step ahead of its GPU. It would then skip sends that the link has time for.
            record_completion(device).synchronize()
            self._launched.clear()
        with self.side_streams(self.replica.worker, device):
            self._enqueue_layer(j, self.replica.layers[layer], writer)

    def flush(self) -> None:
        """Wait until every layer that this rank has sent is merged, or its receiver is lost."""
        self._mesh.wait(lambda: not self._unacknowledged)

    def finish(self) -> None:
        """Wait until every layer that this rank sent is merged, then until all live peers have done the same."""
        self.end_sends()
        self.wait_for_peers()

    def end_sends(self) -> None:
        """Wait until every layer that this rank sent is merged, and tell all peers that no more will follow."""
        self.flush()
        self._mesh.send_all(Frame(FrameType.FINISHED))

    def wait_for_peers(self) -> None:
        """Wait until all live peers have called `end_sends`, and their layers are merged."""
        self._mesh.wait(lambda: self._finished_peers.issuperset(self._mesh.live_peers))
        synchronize(self.replica.devices)

    def release(self) -> None:
        """Drop everything that is as large as the model, and keep the counters. Close the mesh first."""
        synchronize(self.replica.devices)  # After an error, merges may still be queued.
        del self.replica
        self._send_buffers.clear()
        self._unacknowledged.clear()
        del self.exchange

    def drop_peer(self, peer: int) -> None:
        """Count every message in flight to a failed peer rank as dropped."""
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
        buffer = self._copy_to_host(peer, layer, message.flat)
        self._unacknowledged[key] = message._replace(flat=buffer)
        self.bytes[writer] += buffer.nbytes
        self.sent[writer] += 1
        frame = Frame(FrameType.LAYER, layer.index, message.mass, as_bytes(buffer))
        if is_gpu(device):
            copied = get_current_stream(device).record_event()
            frame = frame._replace(wait_for_data=copied.synchronize, has_data=copied.query)
            self._launched[layer.index] = peer
        self._mesh.send(peer, frame)
        if peer in self._mesh.lost:
            self.drop_peer(peer)
            with self._mesh.changed:  # `flush` may be waiting, and without live peers no frame would wake it.
                self._mesh.changed.notify_all()

    def _copy_to_host(self, peer: int, layer: Layer, flat: Tensor) -> Tensor:
        """Return a message's payload in CPU memory that stays unchanged while the worker keeps updating the layer."""
        buffer = self._send_buffers.get((peer, layer.index))
        if buffer is None:
            buffer = self._allocate_on_host(flat, (FrameType.LAYER, layer.index))
            if not is_gpu(flat.device):
                self._send_buffers[peer, layer.index] = buffer
        return buffer.copy_(flat, non_blocking=True)

    def _allocate_on_host(self, flat: Tensor, key: tuple[FrameType, int]) -> Tensor:
        """Allocate CPU memory for a message. On a GPU, it is pinned unless another message with this key still is.

        A copy to pinned memory is faster and blocks no thread. PyTorch reuses that memory but never frees it, so
        pinning every message in flight would take one model per peer on a slow link.
        """
        is_pinned = is_gpu(flat.device) and key not in self._pinned
        buffer = torch.empty_like(flat, device="cpu", pin_memory=is_pinned)
        self._pinned.setdefault(key, buffer.untyped_storage())
        return buffer

    def _on_layer(self, peer: int, frame: Frame) -> None:
        """Merge a peer's layer and acknowledge it, attaching the exchange rule's reply if there is one."""
        payload: memoryview | bytes = b""
        with self._merging(frame) as (layer, flat):
            reply = self.exchange.receive(peer, self._mesh.rank, layer, Message(flat, frame.mass))
            if reply is not None:
                self.bytes[self._delivery_writer] += reply.flat.nbytes
                flat = reply.flat
                if not flat.is_cpu:
                    flat = self._allocate_on_host(flat, (FrameType.REPLY, layer.index)).copy_(flat)
                payload = as_bytes(flat)
        self._mesh.send(peer, Frame(FrameType.REPLY, frame.number, data=payload))

    def _on_reply(self, peer: int, frame: Frame) -> None:
        """Merge the payload of a peer's reply, if any, and allow the layer to be sent to that peer again."""
        if len(frame.data):
            with self._merging(frame) as (layer, flat):
                self.exchange.settle(self._mesh.rank, peer, layer, Message(flat))
        self._unacknowledged.pop((peer, frame.number), None)

    @contextmanager
    def _merging(self, frame: Frame) -> Iterator[tuple[Layer, Tensor]]:
        """Yield a frame's layer and its payload on that layer's device, and launch the enclosed merge."""
        layer = self.replica.layers[frame.number]
        device = layer.flat.device
        if is_gpu(device):  # Leave the default stream, on which a custom loop trains. This also selects the GPU.
            torch.accelerator.set_stream(_get_receive_stream(device))
        incoming = TensorHandoff([as_flat(frame, layer)])
        with self.side_streams(MERGE_STREAM_OWNER, device):
            yield layer, incoming.take(device)[0]
        self._count_merge(layer, self._delivery_writer)


def as_bytes(flat: Tensor) -> memoryview:
    """Return the bytes of a CPU tensor without copying them. The tensor must not change until they are sent."""
    return flat.view(torch.uint8).numpy().data


def as_flat(frame: Frame, layer: Layer) -> Tensor:
    """Return a `Frame`'s payload as a flat tensor on the layer's device. It may share the frame's memory."""
    parts = [torch.frombuffer(part, dtype=torch.uint8).to(layer.flat.device) for part in (*frame.parts, frame.data)]
    return (torch.cat(parts) if frame.parts else parts[0]).view(layer.flat.dtype)
