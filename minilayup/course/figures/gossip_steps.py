"""A step-by-step gossip simulation on scalar replicas, with LayUp's exchange rules and topologies but no training.

Worker 0 starts at 1 and all others at 0, so a replica's value is the fraction of worker 0's initial value it contains.
"""

from __future__ import annotations

import math
import random
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch
from torch import nn

from ...errors import choose
from ...gossip import Average, Exchange, Message, PushSum
from ...runtime.memory import Memory
from ...runtime.replica import Layer
from ...topology import choose_peer, peers_of

if TYPE_CHECKING:
    import networkx

LATENCY = 2  # Steps until a message arrives.


class OneSided(Exchange):
    """An exchange rule for demonstrations: the receiver moves to the midpoint and the sender does not change."""

    conserves = "nothing"

    def send(self, i: int, j: int, mine: Layer) -> Message | None:
        return Message(mine.flat)

    def receive(self, i: int, j: int, theirs: Layer, message: Message) -> Message | None:
        theirs.flat.lerp_(message.flat, 0.5)
        return None


RULES: dict[str, type[Exchange]] = {"pair average": Average, "one-sided push": OneSided, "push-sum": PushSum}


class Packet(NamedTuple):
    """A gossip message in flight from worker ``i`` to worker ``j``, or the reply to one.

    Attributes:
        step: Step in which the original message was sent.
        i: Sender of the original message.
        j: Receiver of the original message.
        message: The payload.
        arrives: Step in which it is delivered.
        answer: Whether this is the reply from ``j`` to ``i``.
        lost: Whether it will be dropped.
    """

    step: int
    i: int
    j: int
    message: Message
    arrives: int
    answer: bool = False
    lost: bool = False


class State(NamedTuple):
    """A snapshot of the gossip simulation after one step."""

    values: list[float]  # Each replica's value.
    weights: list[float]  # Each replica's weight in the averaged model.
    letters: list[Packet]  # Messages in flight.
    mean: float  # Weighted mean of the replicas, including messages in flight.
    turn: tuple[int, int]  # The sender and receiver selected in this step.


class Gossip:
    """A gossip simulation in which, at each step, a random worker sends its value to a random neighbor.

    Args:
        rule: Name of an exchange rule in `RULES`.
        graph: Name of a topology, as for `LayUp`.
        workers: Number of workers.
        seed: Seed for selecting senders and receivers.
        delay: Steps until a message arrives. With 0, messages and replies arrive immediately.
        lost: The step whose message is dropped, or 0 to drop none.
        start: Initial values. Defaults to 1 for worker 0 and 0 for the others.
    """

    def __init__(
        self,
        rule: str,
        graph: str,
        workers: int,
        seed: int = 0,
        delay: int = LATENCY,
        lost: int = 0,
        start: list[float] | None = None,
    ) -> None:
        memory = Memory()
        self.rule = RULES[choose("rule", rule, RULES)]()
        self.peers = peers_of(graph, workers)
        self._rng = random.Random(seed)
        self.rule.begin(1, workers, memory)

        numbers = torch.tensor(start or [1.0] + [0.0] * (workers - 1), dtype=torch.float64)
        cpu = torch.device("cpu")
        self.layers = [Layer(0, "weight", [nn.Parameter(number)], 1, cpu, memory) for number in numbers.split(1)]
        self.letters: list[Packet] = []
        self.now = 0
        self._delay = delay
        self._lost = lost
        self._turn = 0, 0

    def step(self, pair: tuple[int, int] | None = None) -> None:
        """Deliver due messages, then send one for ``pair`` (sender, receiver), which is random by default."""
        self.now += 1
        self._deliver()

        if pair is None:
            i = self._rng.randrange(len(self.layers))
            pair = i, choose_peer(self.peers[i], self._rng)
        self._turn = pair
        i, j = pair

        message = self.rule.send(i, j, self.layers[i])
        if message is not None:  # The rule may have nothing to send.
            copy = message._replace(flat=message.flat.clone())
            lost = self.now == self._lost
            self.letters.append(
                Packet(step=self.now, i=i, j=j, message=copy, arrives=self.now + self._delay, lost=lost)
            )
        if self._delay == 0:
            self._deliver()

    def _deliver(self) -> None:
        while due := [packet for packet in self.letters if packet.arrives <= self.now]:
            for packet in due:
                self.letters.remove(packet)
                self._receive(packet)

    def _receive(self, packet: Packet) -> None:
        i = packet.i
        j = packet.j
        message = packet.message
        if packet.answer:
            self.rule.settle(i, j, self.layers[i], message)
        elif packet.lost:
            self.rule.lost(i, j, self.layers[i], message)
        elif (reply := self.rule.receive(i, j, self.layers[j], message)) is not None:
            self.letters.append(packet._replace(message=reply, arrives=self.now + self._delay, answer=True))

    def state(self) -> State:
        """Return a snapshot of the replicas and the messages in flight."""
        values = [float(layer.flat[0]) for layer in self.layers]
        weights = [self.rule.weight(0, i) for i in range(len(values))]

        total = sum(w * x for w, x in zip(weights, values))
        mass = sum(weights)
        for packet in self.letters:
            number = float(packet.message.flat[0])
            if packet.answer:  # In pairwise averaging, the sender has yet to subtract half of this difference.
                total -= number / 2
            elif not packet.lost:
                total += packet.message.mass * number
                mass += packet.message.mass
        return State(values, weights, list(self.letters), total / mass, self._turn)


def contraction(graph: str | networkx.Graph, workers: int) -> float:
    """Return a bound on the expected factor by which one random pairwise average shrinks the replicas' variance.

    The bound is the second largest eigenvalue of the expected mixing matrix (Boyd et al. 2006).
    """
    mean = np.eye(workers)
    for i, peers in enumerate(peers_of(graph, workers)):
        for j in peers:
            difference = np.eye(workers)[i] - np.eye(workers)[j]
            mean -= np.outer(difference, difference) / (2 * workers * len(peers))
    return float(np.linalg.eigvalsh(mean)[-2])


def exchanges_to_agree(graph: str | networkx.Graph, workers: int, left: float = 0.01) -> float:
    """Return an upper bound on the pairwise averages per worker that shrink the consensus error to the share ``left``.

    The bound follows from `contraction`, and holds for the root mean square of the error over runs, from any initial
    values. A typical run takes about half as many exchanges, or fewer.
    """
    return 2 * math.log(left) / math.log(contraction(graph, workers)) / workers
