"""Replicas of one number that gossip step by step, without training: LayUp's own exchange rules on its own graphs.

Worker 0 begins with 1 and all others with 0, so a replica's number is the share of worker 0's start that is in it.
"""

from __future__ import annotations

import math
import random
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch
from torch import nn

from ...errors import choose
from ...gossip import Average, Exchange, Message, PushSum
from ...memory import Memory
from ...methods import LayUp
from ...replica import Layer
from ...topology import choose_peer, peers_of

if TYPE_CHECKING:
    import networkx

ON_ITS_WAY = 2  # steps that a message takes


class OneSided(Exchange):
    """The receiver goes to the midpoint and the sender keeps what it has.  Not one of LayUp's rules."""

    conserves = "nothing"

    def send(self, i: int, j: int, mine: Layer) -> Message | None:
        return Message(mine.flat)

    def receive(self, i: int, j: int, theirs: Layer, message: Message) -> Message | None:
        theirs.flat.lerp_(message.flat, 0.5)
        return None


@dataclass(frozen=True)
class OneSidedLayUp(LayUp):
    """LayUp with `OneSided`, to see what it does to training."""

    def exchange_rule(self) -> Exchange:
        return OneSided()


RULES: dict[str, type[Exchange]] = {"pair average": Average, "one-sided push": OneSided, "push-sum": PushSum}


class Letter(NamedTuple):
    """A message on its way from worker i to j, or j's answer to it."""

    step: int  # in which it was sent
    i: int
    j: int
    message: Message
    arrives: int
    answer: bool = False
    lost: bool = False


class State(NamedTuple):
    """What is to be seen after one step."""

    values: list[float]  # each replica's number
    weights: list[float]  # each replica's weight in the mean model
    letters: list[Letter]  # on their way
    mean: float  # of the replicas with these weights, what is on its way counted
    turn: tuple[int, int]  # who was to send to whom in this step


class Gossip:
    """Workers of which one after the other, drawn at random, sends its number to a random neighbour.

    Args:
        rule: one of `RULES`.  graph: as for `LayUp`.
        delay: steps that a message takes; 0: it is there at once, and so is the answer.
        lost: the step whose message never arrives; 0: none.
        start: the numbers at the beginning; default 1 for worker 0 and 0 for the others.
    """

    def __init__(
        self, rule: str, graph: str, workers: int, seed: int = 0, delay: int = ON_ITS_WAY, lost: int = 0,
        start: list[float] | None = None,
    ) -> None:  # fmt: skip
        memory = Memory()
        self.rule = RULES[choose("rule", rule, RULES)]()
        self.peers, self._random = peers_of(graph, workers), random.Random(seed)
        self.rule.begin(1, workers, memory)
        numbers = torch.tensor(start or [1.0] + [0.0] * (workers - 1), dtype=torch.float64)
        cpu = torch.device("cpu")
        self.layers = [Layer(0, "weight", [nn.Parameter(number)], 1, cpu, memory) for number in numbers.split(1)]
        self.letters: list[Letter] = []
        self.now, self._delay, self._lost = 0, delay, lost
        self._turn = 0, 0

    def step(self, pair: tuple[int, int] | None = None) -> None:
        """Deliver what is due; then a worker sends to another: (from, to), or drawn."""
        self.now += 1
        self._deliver()
        if pair is None:
            i = self._random.randrange(len(self.layers))
            pair = i, choose_peer(self.peers[i], self._random)
        i, j = self._turn = pair
        message = self.rule.send(i, j, self.layers[i])
        if message is not None:  # None: the rule has nothing to send now
            copy = message._replace(flat=message.flat.clone())
            lost = self.now == self._lost
            self.letters.append(Letter(self.now, i, j, copy, self.now + self._delay, lost=lost))
        if self._delay == 0:
            self._deliver()

    def _deliver(self) -> None:
        while due := [letter for letter in self.letters if letter.arrives <= self.now]:
            for letter in due:
                self.letters.remove(letter)
                self._arrive(letter)

    def _arrive(self, letter: Letter) -> None:
        _, i, j, message, *_ = letter
        if letter.answer:
            self.rule.settle(i, j, self.layers[i], message)
        elif letter.lost:
            self.rule.lost(i, j, self.layers[i], message)
        elif (reply := self.rule.receive(i, j, self.layers[j], message)) is not None:
            self.letters.append(letter._replace(message=reply, arrives=self.now + self._delay, answer=True))

    def state(self) -> State:
        """What is to be seen now."""
        values = [float(layer.flat[0]) for layer in self.layers]
        weights = [self.rule.weight(0, i) for i in range(len(values))]
        total, mass = sum(w * x for w, x in zip(weights, values)), sum(weights)
        for letter in self.letters:
            number = float(letter.message.flat[0])
            if letter.answer:  # a pair average's: half of the difference, which the sender has yet to take off
                total -= number / 2
            elif not letter.lost:
                total, mass = total + letter.message.mass * number, mass + letter.message.mass
        return State(values, weights, list(self.letters), total / mass, self._turn)


def history(rule: str, graph: str, workers: int, steps: int, seed: int = 0, lost: int = 0) -> list[State]:
    """The states after 0, 1, …, ``steps`` steps."""
    gossip = Gossip(rule, graph, workers, seed, lost=lost)
    states = [gossip.state()]
    for _ in range(steps):
        gossip.step()
        states.append(gossip.state())
    return states


def contraction(graph: str | networkx.Graph, workers: int) -> float:
    """Factor by which one pair average with a random neighbour lowers the variance of the replicas, on average, at
    least: the second largest eigenvalue of the mean exchange (Boyd et al. 2006)."""
    mean = np.eye(workers)
    for i, peers in enumerate(peers_of(graph, workers)):
        for j in peers:
            apart = np.eye(workers)[i] - np.eye(workers)[j]
            mean -= np.outer(apart, apart) / (2 * workers * len(peers))
    return float(np.linalg.eigvalsh(mean)[-2])


def exchanges_to_agree(graph: str | networkx.Graph, workers: int, left: float = 0.01) -> float:
    """Pair averages that each worker begins until ``left`` of the differences remain, as `contraction` has it."""
    return 2 * math.log(left) / math.log(contraction(graph, workers)) / workers


def one_sided_say(graph: str, workers: int) -> list[float]:
    """How much of each worker's start is in what all agree on after one-sided pushes, on average over the draws.

    These shares p are what a push keeps on average: worker i loses ``p_i`` as often as somebody pushes to it, and gains
    ``p_j`` of those it pushes to itself.
    """
    gains = np.zeros((workers, workers))  # [i, j]: how often i pushes to j, in its steps
    for i, peers in enumerate(peers_of(graph, workers)):
        gains[i, peers] = 1 / len(peers)
    balance = np.vstack([gains - np.diag(gains.sum(0)), np.ones(workers)])
    shares = np.linalg.lstsq(balance, np.eye(workers + 1)[-1], rcond=None)[0]
    return [float(share) for share in shares]
