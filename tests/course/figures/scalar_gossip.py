"""A step-by-step gossip simulation on scalar replicas, with LayUp's exchange rules and topologies but no training.

Worker 0 starts at 1 and all others at 0, so a replica's value is the fraction of worker 0's initial value it contains.
"""

import random
from typing import NamedTuple

import torch
from influence import OneSided
from torch import nn

from minilayup.gossip import Average, Exchange, PushSum
from minilayup.topology import peers_of
from minilayup.weights.memory import Memory
from minilayup.weights.replica import Layer

RULES: dict[str, type[Exchange]] = {"pair average": Average, "one-sided push": OneSided, "push-sum": PushSum}


class State(NamedTuple):
    """A snapshot of the gossip simulation after one step."""

    values: list[float]  # Each replica's value.
    weights: list[float]  # Each replica's weight in the averaged model.
    mean: float  # Weighted mean of the replicas.


class Gossip:
    """A gossip simulation in which, at each step, a random worker sends its value to a random neighbor.

    Args:
        rule: Name of an exchange rule in `RULES`.
        graph: Name of a topology, as for `LayUp`.
        workers: Number of workers.
        seed: Seed for selecting senders and receivers.
        lost: The step whose message is dropped, or 0 to drop none.
        start: Initial values. Defaults to 1 for worker 0 and 0 for the others.
    """

    def __init__(
        self,
        rule: str,
        graph: str,
        workers: int,
        seed: int = 0,
        lost: int = 0,
        start: list[float] | None = None,
    ) -> None:
        memory = Memory()
        self.rule = RULES[rule]()
        self.peers = peers_of(graph, workers)
        self._rng = random.Random(seed)
        self.rule.begin(1, workers, memory)

        numbers = torch.tensor(start or [1.0] + [0.0] * (workers - 1), dtype=torch.float64)
        cpu = torch.device("cpu")
        self.layers = [Layer(0, "weight", [nn.Parameter(number)], 1, cpu, memory) for number in numbers.split(1)]
        self.now = 0
        self._lost = lost

    def step(self, pair: tuple[int, int] | None = None) -> None:
        """Exchange one message for ``pair`` (sender, receiver), which is random by default."""
        self.now += 1
        if pair is None:
            i = self._rng.randrange(len(self.layers))
            pair = i, self._rng.choice(self.peers[i])
        i, j = pair

        message = self.rule.send(i, j, self.layers[i])
        if message is None:  # The rule may have nothing to send.
            return
        message = message._replace(flat=message.flat.clone())
        if self.now == self._lost:
            self.rule.lost(i, j, self.layers[i], message)
        elif (reply := self.rule.receive(i, j, self.layers[j], message)) is not None:
            self.rule.settle(i, j, self.layers[i], reply)

    def state(self) -> State:
        """Return a snapshot of the replicas."""
        values = [float(layer.flat[0]) for layer in self.layers]
        weights = [self.rule.weight(0, i) for i in range(len(values))]
        return State(values, weights, sum(w * x for w, x in zip(weights, values)) / sum(weights))
