"""The ZeroMQ sockets between ranks and the frames they carry. A frame is a fixed-size header and a payload.

There are two channels from each rank to each peer, so that priority frames such as heartbeats overtake bulk data.
"""

from __future__ import annotations

import struct
import time
from collections.abc import Callable
from enum import IntEnum
from typing import NamedTuple

import zmq

SEND_BUFFER_BYTES = 1 << 19  # Limits the kernel's backlog, which delays priority frames on a slow network.
LINGER_MS = 2000  # Time for a closing socket to deliver its last frames.
HEADER = struct.Struct("<16sIBId")  # Run token, sending rank, frame type, number, push-sum weight.


class FrameType(IntEnum):
    """The type of a message between ranks."""

    LAYER = 0  # A layer to merge.
    REPLY = 1  # Acknowledges a LAYER, with the exchange rule's reply if it has one.
    PROGRESS = 2  # The sender's batch and sample counts.
    FINISHED = 3  # The sender will send no more layers in this segment.
    PAUSE = 4  # Asks the receiver to pause and join an evaluation.
    REPORT = 5  # A rank's input to `Mesh.decide`.
    DECISION = 6  # The leader's output of `Mesh.decide`.
    HEARTBEAT = 7  # The sender is alive.
    CLOSE = 8  # The sender is disconnecting. The payload is the reason if it failed, and empty otherwise.
    EVICTED = 9  # The sender considers the receiver lost. The payload is the reason.
    CLOSE_ACK = 10  # Acknowledges a CLOSE.


PRIORITY_TYPES = {
    FrameType.REPLY,
    FrameType.PROGRESS,
    FrameType.FINISHED,
    FrameType.PAUSE,
    FrameType.HEARTBEAT,
    FrameType.EVICTED,
    FrameType.CLOSE_ACK,
}


class Frame(NamedTuple):
    """A message between two ranks.

    Attributes:
        kind: The `FrameType`.
        number: Index of the layer, or sequence number of the `Mesh.decide` call.
        mass: Push-sum weight sent with a layer.
        data: The payload.
        wait_for_data: Function that blocks until a pending copy from the GPU into ``data`` is complete.
    """

    kind: int
    number: int = 0
    mass: float = 0.0
    data: memoryview | bytes = b""
    wait_for_data: Callable[[], object] = lambda: None


class Listener:
    """The two sockets on which a rank receives from all peers, and the ZeroMQ context for all its sockets.

    Args:
        host: Local IP address to bind. The operating system chooses the ports.

    Attributes:
        priority: The socket for the `PRIORITY_TYPES`.
        bulk: The socket for all other frames.
        addresses: The endpoints of both sockets, in that order.
    """

    def __init__(self, host: str) -> None:
        self._context = zmq.Context()
        self.priority = self.socket(zmq.PULL)
        self.bulk = self.socket(zmq.PULL)

        endpoint = f"tcp://[{host}]:*" if ":" in host else f"tcp://{host}:*"
        self.addresses: list[str] = []
        for socket in (self.priority, self.bulk):
            socket.bind(endpoint)
            self.addresses.append(socket.getsockopt_string(zmq.LAST_ENDPOINT))

    def socket(self, kind: int) -> zmq.Socket[bytes]:
        """Create a ZeroMQ socket of type ``kind`` that has an unbounded queue and never reconnects."""
        socket = self._context.socket(kind)
        socket.set_hwm(0)
        socket.ipv6 = True
        socket.linger = 0
        socket.sndbuf = SEND_BUFFER_BYTES
        socket.reconnect_ivl = -1
        return socket

    def receive(self, token: bytes) -> tuple[int, Frame] | None:
        """Return the sending rank and the next `Frame`, or None if none is waiting.

        Messages that are malformed or lack the run's ``token`` are discarded.
        """
        while True:
            try:
                parts = self.priority.recv_multipart(zmq.NOBLOCK, copy=False)
            except zmq.Again:
                try:
                    parts = self.bulk.recv_multipart(zmq.NOBLOCK, copy=False)
                except zmq.Again:
                    return None

            if len(parts) != 2 or len(parts[0]) != HEADER.size:
                continue
            header, payload = parts
            received_token, sender, frame_type, number, mass = HEADER.unpack(header.buffer)
            if received_token == token:
                return sender, Frame(frame_type, number, mass, payload.buffer)

    def close(self) -> None:
        """Close all of this rank's sockets, including those of every `PeerConnection`."""
        self._context.destroy(linger=LINGER_MS)


class PeerConnection:
    """The two sockets on which a rank sends to one peer, and that peer's heartbeat state.

    Args:
        listener: This rank's listener, whose context owns the sockets.
        addresses: The peer's `Listener.addresses`.

    Attributes:
        monitor: A socket that becomes readable when the peer disconnects.
        last_received: ``time.monotonic()`` of the last frame from the peer.
        last_sent: ``time.monotonic()`` of the last frame to the peer.
        has_responded: Whether any frame has arrived from the peer.
        has_acknowledged_close: Whether the peer knows that this rank is disconnecting.
    """

    def __init__(self, listener: Listener, addresses: list[str]) -> None:
        self._priority = listener.socket(zmq.PUSH)
        self._bulk = listener.socket(zmq.PUSH)
        self.monitor = self._priority.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        for socket, address in zip((self._priority, self._bulk), addresses):
            socket.connect(address)

        self.last_received = time.monotonic()
        self.last_sent = self.last_received
        self.has_responded = False
        self.has_acknowledged_close = False

    def write(self, token: bytes, sender: int, frame: Frame) -> bool:
        """Send a `Frame` without waiting for the network. Return False if the peer has disconnected."""
        frame.wait_for_data()
        socket = self._priority if frame.kind in PRIORITY_TYPES else self._bulk
        header = HEADER.pack(token, sender, frame.kind, frame.number, frame.mass)
        try:
            socket.send_multipart([header, frame.data], zmq.NOBLOCK)
        except zmq.Again:
            return False
        self.last_sent = time.monotonic()
        return True

    def close(self) -> None:
        """Close both sockets. Queued priority messages get time to be delivered, and bulk data is discarded."""
        self._priority.disable_monitor()
        self._priority.close(linger=LINGER_MS)
        self._bulk.close()
