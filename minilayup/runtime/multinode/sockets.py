"""What goes from one machine to another, through ZeroMQ: frames, each a short head and the bytes that follow it.

Each rank has two doors at which it hears all others, and two pipes to each of them: short frames overtake long ones.
"""

from __future__ import annotations

import struct
import time
from collections.abc import Callable
from typing import NamedTuple

import zmq

BUFFER = 1 << 19  # bytes that the kernel may hold of what we send: on a slow network short frames wait behind them
LAST_WORD = 2000  # milliseconds that it has to leave

# What a frame is.
PUT, ANSWER, PULSE, LAST, PART, REPORT, VERDICT, ALIVE, LEAVING, GIVEN_UP, HEARD = range(11)
SHORT = {ANSWER, PULSE, LAST, ALIVE, GIVEN_UP, HEARD}  # these go through the pipe for short ones
HEADER = struct.Struct("<16sIBId")  # the run's token, who sends, kind, number, mass


class Frame(NamedTuple):
    """One message.  ``number``: of the layer, or of what is decided.  ``data``: bytes that follow; ``there`` is called
    before they are read, and waits for a GPU that still copies them."""

    kind: int
    number: int = 0
    mass: float = 0.0
    data: memoryview | bytes = b""
    there: Callable[[], object] = lambda: None


class Doors:
    """Where a rank hears the others.

    Attributes:
        addresses: of the door for short frames and of that for long ones.
    """

    def __init__(self, host: str) -> None:
        self._context = zmq.Context()
        self.short, self.long = (self.socket(zmq.PULL) for _ in range(2))
        for door in (self.short, self.long):
            door.bind(f"tcp://{f'[{host}]' if ':' in host else host}:*")
        self.addresses = [door.getsockopt_string(zmq.LAST_ENDPOINT) for door in (self.short, self.long)]

    def socket(self, kind: int) -> zmq.Socket[bytes]:
        """One end of a pipe.  Whatever is put into it fits; when its connection has ended, there is no new one."""
        end = self._context.socket(kind)
        end.set_hwm(0)
        end.ipv6, end.linger, end.sndbuf, end.reconnect_ivl = True, 0, BUFFER, -1
        return end

    def take(self, token: bytes) -> tuple[int, Frame] | None:
        """The next frame of this run and who has sent it, if there is one; strangers are passed over."""
        while True:
            try:
                parts = self.short.recv_multipart(zmq.NOBLOCK, copy=False)
            except zmq.Again:
                try:
                    parts = self.long.recv_multipart(zmq.NOBLOCK, copy=False)
                except zmq.Again:
                    return None
            if len(parts) == 2 and len(parts[0]) == HEADER.size:
                said, sender, kind, number, mass = HEADER.unpack(parts[0].buffer)
                if said == token:
                    return sender, Frame(kind, number, mass, parts[1].buffer)

    def close(self) -> None:
        """Close all sockets, those of `Pipes` included."""
        self._context.destroy(linger=LAST_WORD)


class Pipes:
    """The way to another rank.

    Attributes:
        ended: a socket at which something is to be read when the connection has ended.
        heard, said: when something last came from there and went there, by ``time.monotonic()``.
        alive: whether it has been heard at all.
        told: whether it has heard that this rank leaves.
    """

    def __init__(self, doors: Doors, addresses: list[str]) -> None:
        self._short, self._long = (doors.socket(zmq.PUSH) for _ in range(2))
        self.ended = self._short.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        for pipe, address in zip((self._short, self._long), addresses):
            pipe.connect(address)
        self.heard = self.said = time.monotonic()
        self.alive = self.told = False

    def write(self, token: bytes, sender: int, frame: Frame) -> bool:
        """Send a frame, without waiting for the network; whether anybody is there."""
        frame.there()
        pipe = self._short if frame.kind in SHORT else self._long
        try:
            pipe.send_multipart([HEADER.pack(token, sender, *frame[:3]), frame.data], zmq.NOBLOCK)
        except zmq.Again:
            return False
        self.said = time.monotonic()
        return True

    def close(self) -> None:
        """Forget what has not been sent, but for short frames."""
        self._short.disable_monitor()
        self._short.close(linger=LAST_WORD)
        self._long.close()
