"""The ZeroMQ sockets between ranks and the frames they carry. A frame is a fixed-size header and a payload.

There are two channels from each rank to each peer, so that priority frames such as heartbeats overtake bulk data.
The channels may still share a slow link. Large payloads are therefore sent in parts, each of which shows that the
sender is alive, and no faster than they arrive, so that no long queue builds up in front of the heartbeats.
"""

import struct
import time
from collections import deque
from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import NamedTuple

import zmq

MAX_FRAME_BYTES = 1 << 24  # Limit on the payload of a frame on the wire. A larger one costs a copy to join.
MIN_WINDOW_BYTES = 1 << 15  # Bulk data that may be in transit to a peer whatever the speed of the link.
RECEIPT_BYTES = MIN_WINDOW_BYTES // 4  # Bulk data after which the receiver sends a RECEIPT.
SEND_BUFFER_BYTES = 1 << 19  # Limits the kernel's backlog, which delays priority frames on a slow network.
LINGER_MS = 2000  # Time for a closing socket to deliver its last frames.
KEEPALIVE_PROBES = 4  # Unanswered probes, one per second, after which a host is unreachable.
RECONNECT_MS = 100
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
    PART = 11  # A leading part of a large payload. The number is the type of the frame that completes it.
    RECEIPT = 12  # The number is how many more bytes of bulk data have arrived.
    RELOADED = 13  # The sender's loop has replaced exploded weights.
    CLAIM = 14  # Asks for the next number of a shared counter. The number identifies the counter.
    GRANT = 15  # Answers a CLAIM.
    STATE = 16  # Optimizer state to merge.
    STATE_REPLY = 17  # The differences that merging a STATE has found.
    ARRIVED = 18  # The sender waits for all ranks of a custom loop. The number counts these waits.


PRIORITY_TYPES = {
    FrameType.RECEIPT,
    FrameType.PROGRESS,
    FrameType.FINISHED,
    FrameType.PAUSE,
    FrameType.HEARTBEAT,
    FrameType.EVICTED,
    FrameType.CLOSE_ACK,
    FrameType.CLAIM,
    FrameType.GRANT,
    FrameType.ARRIVED,
}


class Frame(NamedTuple):
    """A message between two ranks.

    Attributes:
        kind: The `FrameType`.
        number: Index of the layer, sequence number of the `Mesh.decide` call, or step count of a custom loop.
        mass: Push-sum weight sent with a layer.
        data: The payload.
        wait_for_data: Function that blocks until a pending copy from the GPU into ``data`` is complete.
        has_data: Function that returns whether that copy is complete.
        parts: The leading parts of a received payload that was not joined. ``data`` is then its last part.
    """

    kind: int
    number: int = 0
    mass: float = 0.0
    data: memoryview | bytes = b""
    wait_for_data: Callable[[], object] = lambda: None
    has_data: Callable[[], bool] = lambda: True
    parts: Sequence[memoryview | bytes] = ()

    @property
    def has_priority(self) -> bool:
        """Whether the frame takes the priority channel, which never carries weights."""
        return self.kind in PRIORITY_TYPES or (self.kind == FrameType.REPLY and not len(self.data))


class Listener:
    """The two sockets on which a rank receives from all peers, and the ZeroMQ context for all its sockets.

    Args:
        host: Local IP address to bind. The operating system chooses the ports.

    Attributes:
        priority: The socket for frames with `Frame.has_priority`.
        bulk: The socket for all other frames.
        addresses: The endpoints of both sockets, in that order.
    """

    def __init__(self, host: str) -> None:
        self._context = zmq.Context()
        self.priority = self.socket(zmq.PULL)
        self.bulk = self.socket(zmq.PULL)

        endpoint = f"tcp://[{host}]:*" if ":" in host else f"tcp://{host}:*"
        self.addresses: list[str] = []
        self._poller = zmq.Poller()
        for socket in (self.priority, self.bulk):
            socket.maxmsgsize = MAX_FRAME_BYTES  # ZeroMQ drops the connection as soon as it reads a larger length.
            socket.bind(endpoint)
            self._poller.register(socket, zmq.POLLIN)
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
        # Polling is faster than catching zmq.Again. It lists the sockets in the order of their registration.
        while readable := self._poller.poll(0):
            socket, _ = readable[0]
            parts = socket.recv_multipart(zmq.NOBLOCK, copy=False)
            if len(parts) != 2 or len(parts[0]) != HEADER.size:
                continue
            header, payload = parts
            received_token, sender, frame_type, number, mass = HEADER.unpack(header.buffer)
            if received_token == token:
                return sender, Frame(frame_type, number, mass, payload.buffer)
        return None

    def close(self) -> None:
        """Close all of this rank's sockets, including those of every `PeerConnection`."""
        self._context.destroy(linger=LINGER_MS)


class PeerConnection:
    """The sockets on which a rank sends to one peer, and the state of the traffic in both directions.

    Args:
        listener: This rank's listener, whose context owns the sockets.
        addresses: The peer's `Listener.addresses`.
        max_delay: Seconds that the link may need for the bulk data in transit.

    Attributes:
        monitor: A socket that becomes readable when the peer disconnects.
        last_received: ``time.monotonic()`` of the last frame from the peer.
        last_sent: ``time.monotonic()`` of the last priority frame to the peer.
        has_responded: Whether any frame has arrived from the peer.
        has_acknowledged_close: Whether the peer knows that this rank is disconnecting.
    """

    def __init__(self, listener: Listener, addresses: list[str], max_delay: float = 1.0) -> None:
        self._priority = listener.socket(zmq.PUSH)
        self._bulk = listener.socket(zmq.PUSH)
        self.monitor = self._priority.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        for socket, address in zip((self._priority, self._bulk), addresses):
            socket.connect(address)

        # The peer's operating system answers keepalive probes even if its process holds the GIL or is stopped. They are
        # sent only on an idle connection.
        self._idle = listener.socket(zmq.PUSH)
        self._idle.tcp_keepalive = 1
        self._idle.tcp_keepalive_idle = 1
        self._idle.tcp_keepalive_intvl = 1
        self._idle.tcp_keepalive_cnt = KEEPALIVE_PROBES
        self._idle.immediate = 1  # Makes the socket writable only while it is connected.
        self._idle.reconnect_ivl = RECONNECT_MS  # A congested link may drop all probes and still deliver frames.
        self._idle.connect(addresses[0])

        self.last_received = time.monotonic()
        self.last_sent = self.last_received
        self.has_responded = False
        self.has_acknowledged_close = False

        self._max_delay = max_delay
        self._backlog: deque[Frame] = deque()  # Bulk frames, of which the first may be partly sent.
        self._bytes_in_transit = 0
        self._window = MIN_WINDOW_BYTES  # The minimum plus the bytes in `_receipts`.
        self._receipts: deque[tuple[float, int]] = deque()  # Time and bytes, for the last `max_delay` seconds.
        self._parts: dict[int, list[memoryview | bytes]] = {}  # Incomplete payloads by frame type.
        self._unconfirmed_bytes = 0

    @property
    def is_broken(self) -> bool:
        """Whether the bulk channel has been disconnected. `monitor` watches only the priority channel."""
        return not self._bulk.poll(0, zmq.POLLOUT)

    @property
    def is_reachable(self) -> bool:
        """Whether the peer's host has answered one of the last `KEEPALIVE_PROBES` probes."""
        return bool(self._idle.poll(0, zmq.POLLOUT))

    def write(self, token: bytes, sender: int, frame: Frame) -> bool:
        """Send or queue a `Frame` without waiting for the network. Return False if the peer has disconnected."""
        frame.wait_for_data()
        if frame.has_priority:
            self.last_sent = time.monotonic()
            return _send(self._priority, token, sender, frame)
        if frame.kind == FrameType.CLOSE and len(frame.data):  # A failed rank has no time to send its weights first.
            self._backlog = deque(queued for queued in self._backlog if queued.kind == FrameType.DECISION)
        self._backlog.append(frame)
        return self.flush(token, sender)

    def flush(self, token: bytes, sender: int) -> bool:
        """Send any receipt that is due, and as much bulk data as the link has room for. Return as `write` does."""
        if self._unconfirmed_bytes >= RECEIPT_BYTES:
            receipt = Frame(FrameType.RECEIPT, self._unconfirmed_bytes)
            self._unconfirmed_bytes = 0
            if not self.write(token, sender, receipt):
                return False

        # What the link has delivered in the last `max_delay` seconds, it can deliver in the next.
        while self._receipts and self._receipts[0][0] < time.monotonic() - self._max_delay:
            _, size = self._receipts.popleft()
            self._window -= size
        while self._backlog and (room := min(self._window - self._bytes_in_transit, MAX_FRAME_BYTES)) >= RECEIPT_BYTES:
            frame = self._backlog.popleft()
            if len(frame.data) > room:
                data = memoryview(frame.data)
                self._backlog.appendleft(frame._replace(data=data[room:]))
                frame = Frame(FrameType.PART, frame.kind, data=data[:room])
            self._bytes_in_transit += len(frame.data)
            if not _send(self._bulk, token, sender, frame):
                return False
        return True

    def accept(self, frame: Frame, join: bool = True) -> Frame | None:
        """Record a frame from the peer. Return it with its whole payload, or None if there is nothing to handle yet.

        Without ``join``, the leading parts of the payload are in `Frame.parts`.
        """
        self.last_received = time.monotonic()
        self.has_responded = True
        if frame.kind == FrameType.RECEIPT:
            self._bytes_in_transit -= frame.number
            self._window += frame.number
            self._receipts.append((self.last_received, frame.number))
            return None
        if frame.has_priority:
            return frame

        self._unconfirmed_bytes += len(frame.data)
        if frame.kind == FrameType.PART:
            self._parts.setdefault(frame.number, []).append(frame.data)
            return None
        if (parts := self._parts.pop(frame.kind, None)) is None:
            return frame
        if not join:
            return frame._replace(parts=parts)
        return frame._replace(data=memoryview(bytearray().join([*parts, frame.data])))

    def close(self) -> None:
        """Close the sockets. Queued priority messages get time to be delivered, and bulk data is discarded."""
        self._priority.disable_monitor()
        self._priority.close(linger=LINGER_MS)
        self._bulk.close()
        self._idle.close()
        self._backlog.clear()
        self._parts.clear()


def _send(socket: zmq.Socket[bytes], token: bytes, sender: int, frame: Frame) -> bool:
    header = HEADER.pack(token, sender, frame.kind, frame.number, frame.mass)
    try:
        socket.send_multipart([header, frame.data], zmq.NOBLOCK, copy=False)
    except zmq.Again:
        return False
    return True
