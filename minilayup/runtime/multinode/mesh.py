"""The connections of one rank with all others, who of them is lost, and what all decide together.

``torch.distributed`` starts the ranks and brings them together (`minilayup.runtime.multinode.rendezvous`) and does the
all-reduces of synchronous methods.  It cannot carry gossip: in gloo a receive that waits longer than its time limit
closes the connection, so a peer that has nothing to say, or a layer on a slow cable, would count as lost.
"""

from __future__ import annotations

import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial

import torch
import zmq

from ...errors import WorkerLost
from .sockets import ALIVE, GIVEN_UP, HEARD, LEAVING, PULSE, REPORT, VERDICT, Doors, Frame, Pipes

BEAT = 0.02  # seconds between two chances to say something unasked
BREATHS = 16  # times in its permitted silence that a rank says that it lives
TURN = 16  # frames that are taken before something else has its turn
GRACE = 2.0  # seconds for the last word to be heard when a mesh is closed
UNSAID = "closed its connection without a word"


class Mesh:
    """All connections of one rank.

    A frame is never waited for: `send` leaves it to the mesh's thread, which also calls the handlers in ``on``.

    Args:
        rank: this one's.
        doors: where it hears the others.
        peers: rank -> the addresses of its doors.
        token: 16 bytes that prove that a frame belongs to this run.
        silence: seconds without a frame after which a peer is lost.

    Attributes:
        ranks: how many there are, the lost ones included.
        on: kind of frame -> called with (peer, frame); the frame's data is gone when it returns.
        on_lost: called with (peer, why) when a connection ends without a word or is silent.
        beat: called every few milliseconds; what it returns is sent to every peer as a pulse, None: nothing.
        lost: rank -> why.
        given_up: why the others have given this rank up, or None.
        error: what a handler has raised; the mesh has ended with it.
    """

    def __init__(self, rank: int, doors: Doors, peers: dict[int, list[str]], token: bytes, silence: float) -> None:
        self.rank, self.ranks, self.silence = rank, len(peers) + 1, silence
        self.on: dict[int, Callable[[int, Frame], None]] = {}
        self.on_lost: Callable[[int, str], None] = lambda peer, why: None
        self.beat: Callable[[], bytes | None] = lambda: None
        self.lost: dict[int, str] = {}
        self.given_up: str | None = None
        self.error: BaseException | None = None
        self.changed = threading.Condition()  # notified after each frame that was handled and each loss
        self._decision = 0
        self._reports: dict[int, dict[int, bytes]] = {}  # number of the decision -> rank -> what it reports
        self._verdicts: dict[int, bytes] = {}
        self._doors, self._token = doors, token
        self._peers = {peer: Pipes(doors, addresses) for peer, addresses in peers.items()}
        self._leaving: deque[tuple[int, Frame]] = deque()  # to be sent by the mesh's thread, which has the pipes
        self._bell, self._ear = socket.socketpair()
        for end in (self._bell, self._ear):
            end.setblocking(False)
        self._closing: float | None = None  # when it has to be closed at the latest
        self._in_order = False  # nobody misses this rank then
        self._thread = threading.Thread(target=self._serve, name="minilayup-mesh", daemon=True)
        self._thread.start()

    # -- for everybody -----------------------------------------------------------------------------------------------
    @property
    def living(self) -> list[int]:
        """The ranks that are not lost, this one among them."""
        return [rank for rank in range(self.ranks) if rank not in self.lost]

    @property
    def leader(self) -> int:
        """The lowest living rank."""
        return self.living[0]

    @property
    def unheard(self) -> list[int]:
        """Those from which nothing has come yet."""
        return [rank for rank, peer in self._peers.items() if not peer.alive]

    def heard(self, peer: int) -> float:
        """When the last frame of a peer came, by ``time.monotonic()``."""
        return self._peers[peer].heard

    def send(self, peer: int, frame: Frame) -> None:
        """Have a frame sent; ``frame.data`` must stay as it is until then.  Nothing happens if the peer is lost."""
        self._leaving.append((peer, frame))
        try:
            self._bell.send(b"!")
        except BlockingIOError:  # it has been rung often enough
            pass

    def send_all(self, frame: Frame) -> None:
        """Send a frame to every living peer."""
        for peer in self._peers:
            self.send(peer, frame)

    def wait(self, true: Callable[[], bool], limit: float | None = None) -> bool:
        """Wait until something is true that a frame or a loss makes true; whether it is.

        Raises: what a handler has raised; `WorkerLost` if the others have given this rank up.
        """
        with self.changed:
            done = self.changed.wait_for(lambda: self._ended() or true(), limit)
            self.check()
            return done

    def check(self) -> None:
        """Raise what `wait` raises."""
        if self.error is not None:
            raise self.error
        if self.given_up is not None:
            raise WorkerLost(f"the other ranks have given up rank {self.rank}: {self.given_up}")

    def _ended(self) -> bool:
        return self.error is not None or self.given_up is not None

    def decide(self, mine: bytes, by: Callable[[dict[int, bytes]], bytes], limit: float | None) -> bytes:
        """All ranks report; the leader decides, knowing the reports of all who live; its verdict is everyone's.

        To be called by all ranks, in the same order.

        Raises: `WorkerLost` if somebody who lives does not report within ``limit`` seconds (None: there is no limit).
        """
        self._decision += 1
        number, told = self._decision, -1
        begun = time.monotonic()

        def left() -> float | None:
            return None if limit is None else max(0.0, begun + limit - time.monotonic())

        with self.changed:
            self._reports.setdefault(number, {})[self.rank] = mine
        while number not in self._verdicts and (leader := self.leader) != self.rank:
            if told != leader:  # also when the one before was lost
                told = leader
                self.send(told, Frame(REPORT, number, data=mine))
            if not self.wait(partial(self._settled, number, leader), left()):
                raise WorkerLost(f"rank {leader} has not decided within {limit:g} s")
        if number in self._verdicts:  # perhaps the leader has left since
            return self._verdicts.pop(number)
        there = self._reports[number]
        if not self.wait(lambda: there.keys() >= set(self.living), left()):
            raise WorkerLost(f"ranks {sorted(set(self.living) - set(there))} have not reported within {limit:g} s")
        verdict = by(dict(there))
        del self._reports[number]
        self.send_all(Frame(VERDICT, number, data=verdict))
        return verdict

    def _settled(self, number: int, leader: int) -> bool:
        return number in self._verdicts or self.leader != leader

    def close(self, why: str | None = None) -> None:
        """Send what is left, end the thread, close the connections.

        why: this rank leaves while the others go on: their reason for its loss.  It does not wait for long then.
        """
        if self._closing is not None:
            return
        self.send_all(Frame(LEAVING, data=(why or "").encode()))
        self._in_order, self._closing = why is None, time.monotonic() + GRACE
        if self._thread is not threading.current_thread():
            self._thread.join()
        self._doors.close()
        self._bell.close()
        self._ear.close()

    # -- the mesh's thread -------------------------------------------------------------------------------------------
    def _serve(self) -> None:
        try:
            torch.set_num_threads(1)  # what handlers compute
            poller, awake = zmq.Poller(), time.monotonic()
            ends = [pipes.ended for pipes in self._peers.values()]
            for source in [self._ear, self._doors.short, self._doors.long, *ends]:
                poller.register(source, zmq.POLLIN)
            self.send_all(Frame(ALIVE))
            while not self._may_end():
                before, awake = awake, time.monotonic()
                if awake - before > self.silence and self._closing is None:
                    self.given_up = f"it was frozen for {awake - before:.0f} s"
                ready = dict(poller.poll(int(1000 * BEAT)))
                if self._ear.fileno() in ready:
                    self._ear.recv(4096)
                self._read()
                pulse = self.beat() if self._closing is None else None
                if pulse is not None:
                    self.send_all(Frame(PULSE, data=pulse))
                while self._leaving:
                    self._write(*self._leaving.popleft())
                for number, pipes in self._peers.items():
                    if number not in self.lost:
                        self._keep_up(number, pipes, pipes.ended in ready)
                    if number in self.lost and pipes.ended in poller:
                        poller.unregister(pipes.ended)
                        pipes.close()
        except BaseException as error:
            with self.changed:
                self.error = error
                self.changed.notify_all()

    def _may_end(self) -> bool:
        if self._closing is None or self._leaving:
            return False
        behind = [peer for number, peer in self._peers.items() if number not in self.lost and not peer.told]
        return not behind or (not self._in_order and time.monotonic() > self._closing)

    def _keep_up(self, number: int, pipes: Pipes, ended: bool) -> None:
        """A peer whose connection has ended or that is silent is lost, and hears so if it lives."""
        now = time.monotonic()
        if ended:
            self._broken(number)
        elif now - pipes.heard > self.silence:
            why = f"was silent for {self.silence:g} s"
            self._write(number, Frame(GIVEN_UP, data=why.encode()))
            self._lose(number, why)
        elif now - pipes.said > self.silence / BREATHS:
            self._write(number, Frame(ALIVE))

    def _write(self, number: int, frame: Frame) -> None:
        if number not in self.lost and not self._peers[number].write(self._token, self.rank, frame):
            self._broken(number)

    def _broken(self, number: int) -> None:
        while self._read():  # it may have said why
            pass
        self._lose(number, UNSAID)

    def _read(self) -> bool:
        """Take what has come, but not too much at once; whether there may be more."""
        for _ in range(TURN):
            if (came := self._doors.take(self._token)) is None:
                return False
            number, frame = came
            if number in self._peers and number not in self.lost:
                self._peers[number].heard, self._peers[number].alive = time.monotonic(), True
                self._handle(number, frame)
        return True

    def _lose(self, peer: int, why: str) -> None:
        if peer in self.lost:
            return
        self.lost[peer] = why
        if why and self._closing is None:
            self.on_lost(peer, why)
        with self.changed:
            self.changed.notify_all()

    def _handle(self, number: int, frame: Frame) -> None:
        with self.changed:
            if frame.kind == REPORT:
                self._reports.setdefault(frame.number, {})[number] = bytes(frame.data)
            elif frame.kind == VERDICT:
                self._verdicts[frame.number] = bytes(frame.data)
            elif frame.kind == GIVEN_UP:
                self.given_up = bytes(frame.data).decode()
        if frame.kind == LEAVING:
            self._write(number, Frame(HEARD))
            self._lose(number, bytes(frame.data).decode())  # without a reason: it has done all it had to do
        elif frame.kind == HEARD:
            self._peers[number].told = True
        elif frame.kind in self.on:
            self.on[frame.kind](number, frame)
        with self.changed:
            self.changed.notify_all()
