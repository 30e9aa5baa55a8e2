"""The connections from one rank to all others: messaging, heartbeats and a collective that survives rank failure.

``torch.distributed`` launches the ranks, provides the rendezvous store and runs the all-reduces of synchronous methods.
It cannot carry gossip: gloo closes a connection when a receive times out, so an idle peer or a large layer on a slow
link would count as a failure.
"""

import math
import os
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

import torch
import zmq

from ...errors import WorkerLost
from ...host.packing import pack, unpack
from .sockets import Frame, FrameType, Listener, PeerConnection

POLL_INTERVAL_MS = 20  # Longest sleep of the mesh thread between progress reports.
COPY_POLL_INTERVAL_MS = 1  # The same while a frame waits for its copy from the GPU.
HEARTBEATS_PER_TIMEOUT = 16
MAX_FRAMES_PER_POLL = 16  # Keeps a burst of incoming frames from starving sends and heartbeats.
GRACE_SECONDS = 2.0  # Time for the peers to learn that a rank has failed.
SECONDARY_FAILURE = "stopped after another rank failed: "  # Prefix of an exit reason that is not the root cause.
EXIT_SECONDS = 5.0  # Time for a rank that cannot continue to raise an exception, before its process is ended.


class Mesh:
    """A rank's connections to all other ranks.

    A background thread, the mesh thread, owns the sockets. It sends queued frames and heartbeats, detects lost peers
    and runs all callbacks. A peer that misses the heartbeat timeout is *evicted*: it counts as lost, and it stops
    with an error if it turns out to be alive.

    Args:
        rank: This process's rank.
        doors: This rank's listening sockets.
        peers: The `Listener.addresses` of each other rank.
        token: 16 bytes that identify the frames of this run.
        silence: Heartbeat timeout: seconds without a frame before a peer counts as lost.
        start: Additional seconds for each peer's first frame.

    Attributes:
        ranks: Number of ranks, including lost ones.
        token: The ``token`` argument.
        patience: The heartbeat timeout for a peer whose host is reachable. It is at least ``silence``, the default.
        on: Handler for each frame type, called as ``handler(peer, frame)``. The payload is valid only during the call.
        in_parts: The frame types whose handlers read `Frame.parts`, which saves a copy of a large payload.
        on_lost: Called as ``on_lost(peer, reason)`` when a peer fails, disconnects unexpectedly or is evicted.
        poll_progress: If set, called every few milliseconds. Any result other than None is sent to every peer.
        poll_failure: Called every few milliseconds. Returns why this rank cannot continue, or None.
        exit_after: Seconds after an eviction or such a failure at which the process exits, unless `close` was called.
        sequence: Number of `decide` calls so far.
        lost: The reason why each lost rank left. It is empty for a rank that finished normally.
        eviction_reason: The reason why this rank was evicted, or None.
        error: The exception that stopped the mesh thread, or None.
        changed: Condition that is notified after each handled frame and each lost peer.
    """

    def __init__(
        self, rank: int, doors: Listener, peers: dict[int, list[str]], token: bytes, silence: float, start: float = 0.0
    ) -> None:
        self.rank = rank
        self.ranks = len(peers) + 1
        self.silence = silence
        self.patience = silence
        self.on: dict[int, Callable[[int, Frame], None]] = {}
        self.in_parts: tuple[int, ...] = ()
        self.on_lost: Callable[[int, str], None] = lambda peer, reason: None
        self.poll_progress: Callable[[], bytes | None] | None = None
        self.poll_failure: Callable[[], str | None] = lambda: None
        self.exit_after = math.inf
        self.lost: dict[int, str] = {}
        self.eviction_reason: str | None = None
        self.error: BaseException | None = None
        self.changed = threading.Condition()

        self.sequence = 0
        self._reports: dict[int, dict[int, bytes]] = {}  # By sequence number, then by rank.
        self._decision = Frame(FrameType.DECISION)  # The newest decision received, kept for peers that missed it.
        self._decision_sender: int | None = None

        self._listener = doors
        self.token = token
        self._connections = {peer: PeerConnection(doors, addresses, silence / 4) for peer, addresses in peers.items()}
        for connection in self._connections.values():
            connection.last_received += start
        self._outbox: deque[tuple[int, Frame]] = deque()
        self._copying: deque[tuple[int, Frame]] = deque()  # Frames whose data the GPU has yet to copy, in order.
        self._wakeup_writer, self._wakeup_reader = socket.socketpair()  # Lets `send` interrupt the thread's poll.
        self._wakeup_writer.setblocking(False)
        self._wakeup_reader.setblocking(False)

        self._last_poll = time.monotonic()
        self._frozen_seconds = 0.0  # Length of the last pause of this process that exceeded the heartbeat timeout.
        self._thawed_at = -math.inf
        self._exit_deadline = math.inf
        self._close_deadline: float | None = None  # None until `close` is called.
        self._thread = threading.Thread(target=self._serve, name="minilayup-mesh", daemon=True)
        self._thread.start()

    @property
    def live_ranks(self) -> list[int]:
        """The ranks that have not failed or disconnected, including this rank."""
        return [rank for rank in range(self.ranks) if rank not in self.lost]

    @property
    def live_peers(self) -> list[int]:
        """The ranks that have not failed or disconnected, excluding this rank."""
        return [rank for rank in self.live_ranks if rank != self.rank]

    @property
    def leader(self) -> int:
        """The lowest rank that has not failed or disconnected."""
        return self.live_ranks[0]

    @property
    def pending_peers(self) -> list[int]:
        """The peer ranks from which no message has arrived yet."""
        return [peer for peer, connection in self._connections.items() if not connection.has_responded]

    def get_last_received(self, peer: int) -> float:
        """Return the ``time.monotonic()`` at which the last message from a peer rank arrived."""
        return self._connections[peer].last_received

    def send(self, peer: int, frame: Frame) -> None:
        """Queue a message for a peer rank without blocking.

        ``frame.data`` is not copied, so it must not change until it has arrived. Frames for a lost peer are discarded.
        """
        self._outbox.append((peer, frame))
        try:
            self._wakeup_writer.send(b"!")
        except BlockingIOError:  # The buffer is full of wakeups already.
            pass

    def send_all(self, frame: Frame) -> None:
        """Queue a message for every live peer rank."""
        for peer in self._connections:
            self.send(peer, frame)

    def wait(self, true: Callable[[], bool], limit: float | None = None) -> bool:
        """Block until a predicate holds, and return False on timeout. Raise the same errors as `check`.

        Args:
            true: The predicate. It is tested again after each received frame and each lost peer.
            limit: Timeout in seconds, or None to wait indefinitely.
        """
        with self.changed:
            is_done = self.changed.wait_for(lambda: self._has_failed() or true(), limit)
            self.check()
            return is_done

    def check(self) -> None:
        """Re-raise a message handler's exception, or raise `WorkerLost` if peers have declared this rank failed."""
        if self.error is not None:
            raise self.error
        if self.eviction_reason is not None:
            raise WorkerLost(self._describe_eviction())

    def decide(self, mine: bytes, by: Callable[[dict[int, bytes]], bytes], limit: float | None) -> bytes:
        """Gather a report from every live rank, compute a decision on the leader rank and return it on all ranks.

        This is a collective, so all ranks must make the same calls in the same order. If the leader is lost, the next
        rank takes over.

        Args:
            mine: This rank's report.
            by: Function from the reports, keyed by rank, to the decision. Only the leader calls it.
            limit: Timeout in seconds, or None to wait indefinitely.

        Raises:
            WorkerLost: If a live rank does not respond in time.
        """
        self.sequence += 1
        sequence = self.sequence
        start = time.monotonic()

        def get_timeout() -> float | None:
            return None if limit is None else max(0.0, start + limit - time.monotonic())

        def is_decided() -> bool:
            return self._decision.number == sequence

        def is_decided_or_replaced(leader: int) -> bool:
            return is_decided() or self.leader != leader

        with self.changed:
            reports = self._reports.setdefault(sequence, {})
            reports[self.rank] = mine

        # Report to the leader, and again to its successor if it is lost.
        while not is_decided() and (leader := self.leader) != self.rank:
            self.send(leader, Frame(FrameType.REPORT, sequence, data=mine))
            if not self.wait(partial(is_decided_or_replaced, leader), get_timeout()):
                raise WorkerLost(f"Rank {leader} did not complete a collective within {limit:g} s. Check its output.")

        # Unless there is a decision, this rank is the leader.
        if not is_decided() and not self.wait(
            lambda: is_decided() or reports.keys() >= set(self.live_ranks), get_timeout()
        ):
            missing = sorted(set(self.live_ranks) - set(reports))
            raise WorkerLost(f"Ranks {missing} did not enter a collective within {limit:g} s. Check their output.")
        with self.changed:
            del self._reports[sequence]
        if is_decided():  # Valid even if its leader has left since.
            return bytes(self._decision.data)

        decision = by(reports)
        self.send_all(Frame(FrameType.DECISION, sequence, data=decision))
        return decision

    def agree(self, report: Any, combine: Callable[[dict[int, Any]], Any], limit: float | None = None) -> Any:
        """Call `decide` with plain values and tensors instead of bytes.

        Args:
            report: This rank's report.
            combine: Function from the reports, keyed by rank and in rank order, to the decision. The leader's own
                report is not copied, because it may hold a whole model. The tensors of the others are on the CPU.
            limit: Timeout in seconds. By default there is none, because a slow link can take arbitrarily long.
        """

        def decide(payloads: dict[int, bytes]) -> bytes:
            reports = {rank: report if rank == self.rank else unpack(payloads.pop(rank)) for rank in sorted(payloads)}
            return pack(combine(reports))

        return unpack(self.decide(b"" if self.leader == self.rank else pack(report), decide, limit))

    def all_gather(self, value: Any) -> dict[int, Any]:
        """Return the plain value that each live rank passes, keyed by rank and in rank order. This has no timeout."""
        return dict(self.agree(value, lambda values: values))

    def barrier(self, timeout: float | None) -> None:
        """Block until every live rank has called this method, or raise `WorkerLost` after ``timeout`` seconds."""
        self.decide(b"", lambda reports: b"", timeout)

    def close(self, why: str | None = None) -> None:
        """Send the queued messages, stop the network thread and close the sockets. Later calls do nothing.

        Args:
            why: The failure to report to the peers, as a phrase that follows "rank N", or None after a normal finish.
                A normal finish waits until every live peer has received everything. A failure waits only briefly.
        """
        if self._is_closing:
            return
        # First, because a peer may disconnect as soon as it has the frame, and must not count as failed.
        self._close_deadline = math.inf if why is None else time.monotonic() + GRACE_SECONDS
        self.send_all(Frame(FrameType.CLOSE, data=(why or "").encode()))
        if self._thread is not threading.current_thread():
            self._thread.join()

        self._decision = Frame(FrameType.DECISION)  # It may hold a whole model.
        self._listener.close()
        self._wakeup_writer.close()
        self._wakeup_reader.close()

    def close_with_error(self, error: BaseException) -> None:
        """Close the connections to all peer ranks and report an exception to them as the reason."""
        self.close(f"failed with {type(error).__name__}: {error}")

    def exit(self, message: str, reason: str) -> NoReturn:
        """Print ``message``, send ``reason`` to the peers and end the process, which alone stops a blocked thread."""
        try:
            sys.stderr.write(f"minilayup: {message}\n")
            sys.stderr.flush()
            self.close(reason)
        finally:
            os._exit(1)

    def _describe_eviction(self) -> str:
        return (
            f"Rank {self.rank} was evicted from the run because it {self.eviction_reason}. "
            "If such pauses are expected, increase silence=."
        )

    @property
    def _is_closing(self) -> bool:
        return self._close_deadline is not None

    def _has_failed(self) -> bool:
        return self.error is not None or self.eviction_reason is not None

    # The methods below run on the mesh thread.

    def _serve(self) -> None:
        """Send and receive messages until the `Mesh` is closed, and store any exception for `check`."""
        try:
            torch.set_num_threads(1)  # Handlers merge tensors on this thread.
            poller = zmq.Poller()
            monitors = [connection.monitor for connection in self._connections.values()]
            for source in [self._wakeup_reader, self._listener.priority, self._listener.bulk, *monitors]:
                poller.register(source, zmq.POLLIN)
            self.send_all(Frame(FrameType.HEARTBEAT))

            while not self._is_done():
                self._poll(poller)
                self._exit_if_stuck()
        except BaseException as error:
            with self.changed:
                self.error = error
                self.changed.notify_all()

    def _poll(self, poller: zmq.Poller) -> None:
        """Wait briefly for socket activity, then receive and send messages and check each peer's heartbeat."""
        readable = dict(poller.poll(COPY_POLL_INTERVAL_MS if self._copying else POLL_INTERVAL_MS))
        if self._wakeup_reader.fileno() in readable:
            self._wakeup_reader.recv(4096)
        self._receive_frames()

        poll_progress = self.poll_progress  # Read once, because another thread may reset it.
        progress = poll_progress() if poll_progress and not self._is_closing else None
        if progress is not None:
            self.send_all(Frame(FrameType.PROGRESS, data=progress))
        self._send_frames()

        for peer, connection in self._connections.items():
            if peer not in self.lost:
                self._check_peer(peer, is_disconnected=connection.monitor in readable)
            if peer in self.lost and connection.monitor in poller:
                poller.unregister(connection.monitor)
                connection.close()

    def _send_frames(self) -> None:
        """Send the queued frames that have their data. Waiting for the others would delay all incoming layers."""
        while self._copying and self._copying[0][1].has_data():
            self._write(*self._copying.popleft())
        while self._outbox:
            peer, frame = self._outbox.popleft()
            if frame.has_data():
                self._write(peer, frame)
            else:
                self._copying.append((peer, frame))

    def _exit_if_stuck(self) -> None:
        """End the process if this rank cannot continue and has not closed the `Mesh` in time."""
        message = self.poll_failure() if self.eviction_reason is None else self._describe_eviction()
        now = time.monotonic()
        if message is None or self._is_closing:
            self._exit_deadline = math.inf
        elif now > self._exit_deadline:
            self._exit_deadline = math.inf
            # Closing waits for this thread to deliver the reason.
            threading.Thread(target=self.exit, args=(message, SECONDARY_FAILURE + message)).start()
        else:
            self._exit_deadline = min(self._exit_deadline, now + self.exit_after)

    def _read_clock(self) -> float:
        """Return ``time.monotonic()``, and do not hold a long pause of this process against the peers.

        They may have paused too, as in a suspended job or a slow import. If not, they have evicted this rank.
        """
        now = time.monotonic()
        pause = now - self._last_poll
        self._last_poll = now
        if pause > self.silence / 2:
            for connection in self._connections.values():
                connection.last_received = max(connection.last_received, min(now, connection.last_received + pause))
        if pause > self.patience:
            self._frozen_seconds = pause
            self._thawed_at = now
        return now

    def _is_done(self) -> bool:
        """Return whether the `Mesh` is closing and has nothing left to wait for."""
        if self._close_deadline is None or self._outbox:
            return False
        is_acknowledged = all(self._connections[peer].has_acknowledged_close for peer in self.live_peers)
        return is_acknowledged or time.monotonic() > self._close_deadline

    def _check_peer(self, peer: int, is_disconnected: bool) -> None:
        """Mark a disconnected or silent peer as lost. Otherwise send it queued data and any heartbeat that is due."""
        connection = self._connections[peer]
        now = self._read_clock()
        silent_seconds = now - connection.last_received
        if is_disconnected or not connection.flush(self.token, self.rank):
            self._on_disconnect(peer)
        elif silent_seconds > self.patience:
            self._evict(peer, f"sent no heartbeat for {self.patience:g} s")
        elif silent_seconds > self.silence and not connection.is_reachable:
            self._evict(peer, f"was unreachable for {self.silence:g} s")
        elif now - connection.last_sent > self.silence / HEARTBEATS_PER_TIMEOUT:
            self._write(peer, Frame(FrameType.HEARTBEAT))
            if connection.is_broken:
                self._on_disconnect(peer)

    def _evict(self, peer: int, reason: str) -> None:
        self._assume_eviction_if_thawed()
        if self.eviction_reason is None:  # Peers stop sending to a rank that they have evicted.
            self._write(peer, Frame(FrameType.EVICTED, data=reason.encode()))
        self._mark_lost(peer, reason)

    def _assume_eviction_if_thawed(self) -> None:
        """Blame this rank for a peer that vanishes just after this process was frozen. Its notice may be lost."""
        if self._read_clock() - self._thawed_at < 2 * self.silence and self.eviction_reason is None:
            self.eviction_reason = f"was frozen for {self._frozen_seconds:.0f} s"

    def _write(self, peer: int, frame: Frame) -> None:
        if peer not in self.lost and not self._connections[peer].write(self.token, self.rank, frame):
            self._on_disconnect(peer)

    def _on_disconnect(self, peer: int) -> None:
        while self._receive_frames():  # The peer may have sent a reason before it disconnected.
            pass
        if peer not in self.lost:
            self._assume_eviction_if_thawed()
            self._mark_lost(peer, "disconnected unexpectedly")

    def _mark_lost(self, peer: int, reason: str) -> None:
        if peer in self.lost:
            return
        with self.changed:  # A waiting thread must not see the loss before `on_lost` has handled it.
            self.lost[peer] = reason
            if reason and not self._is_closing:  # An empty reason means that the peer finished normally.
                self.on_lost(peer, reason)
                if peer == self._decision_sender:  # Its last decision may not have reached all ranks.
                    self.send_all(self._decision)
            self.changed.notify_all()

    def _receive_frames(self) -> bool:
        """Handle a limited number of incoming messages, and return whether more may be waiting."""
        for _ in range(MAX_FRAMES_PER_POLL):
            received = self._listener.receive(self.token)
            if received is None:
                return False
            peer, frame = received
            if peer in self._connections and peer not in self.lost:
                if (complete := self._connections[peer].accept(frame, frame.kind not in self.in_parts)) is not None:
                    self._dispatch(peer, complete)
        return True

    def _dispatch(self, peer: int, frame: Frame) -> None:
        if frame.kind in self.on:
            self.on[frame.kind](peer, frame)
        elif frame.kind == FrameType.REPORT:
            with self.changed:
                self._reports.setdefault(frame.number, {})[peer] = bytes(frame.data)
        elif frame.kind == FrameType.DECISION:
            if frame.number > self._decision.number:
                self._decision = frame._replace(data=bytes(frame.data))
                self._decision_sender = peer
        elif frame.kind == FrameType.EVICTED:
            self.eviction_reason = bytes(frame.data).decode()
        elif frame.kind == FrameType.CLOSE:
            self._write(peer, Frame(FrameType.CLOSE_ACK))
            self._mark_lost(peer, bytes(frame.data).decode())
        elif frame.kind == FrameType.CLOSE_ACK:
            self._connections[peer].has_acknowledged_close = True

        with self.changed:
            self.changed.notify_all()
