"""The other exchange rules: push-sum and its relatives, and steps in place of weights."""

from __future__ import annotations

import math

from torch import Tensor

from .gossip import GRAIN, Average, Exchange, Ledger, Message
from .memory import Memory
from .replica import Layer, Replica

MASS_FLOOR = 1e-6  # a worker that only sends halves its mass each time: below this it keeps what it has
RELAXATION = 0.2  # of the way to 1, at each send and each receive


class PushSum(Exchange):
    """Push-sum per layer, as GoSGD's sum-weights (Blot et al. 2019, arXiv 1804.01852): the sender halves its mass and
    sends its weights with it, the receiver takes the mean weighted by mass."""

    conserves = "the mass and the mass-weighted sum"
    in_order = True

    def send(self, i: int, j: int, mine: Layer) -> Message | None:
        mass = math.floor(self.ledger.mass(mine.index, i) / 2 / GRAIN) * GRAIN
        if mass < MASS_FLOOR:
            return None
        self.ledger.sent[mine.index, i, j] += mass
        return Message(mine.flat, mass)

    def receive(self, i: int, j: int, theirs: Layer, message: Message) -> Message | None:
        total = self.ledger.mass(theirs.index, j) + message.mass
        theirs.flat.lerp_(message.flat, message.mass / total)
        self.ledger.taken[theirs.index, i, j] += message.mass
        return None

    def lost(self, i: int, j: int, mine: Layer, message: Message) -> None:
        self.ledger.lost[mine.index, i, j] += message.mass

    def returned(self, i: int, j: int, mine: Layer, message: Message) -> None:
        self.receive(i, i, mine, message)

    def weight(self, layer: int, worker: int) -> float:
        return self.ledger.mass(layer, worker)


class Relaxed(PushSum):
    """Push-sum whose masses relax towards 1 by a fifth at each send and each receive (ours): a slow worker no longer
    gathers mass, and nothing is kept exactly.  For wires over which nothing can be written back to the sender."""

    conserves = "nothing exactly; masses stay near 1"

    def send(self, i: int, j: int, mine: Layer) -> Message | None:
        message = super().send(i, j, mine)
        if message is not None:
            self._relax(mine.index, i, writer=i)
        return message

    def receive(self, i: int, j: int, theirs: Layer, message: Message) -> Message | None:
        super().receive(i, j, theirs, message)
        self._relax(theirs.index, j, writer=i)
        return None

    def _relax(self, layer: int, worker: int, writer: int) -> None:
        grains = round(RELAXATION * (1 - self.ledger.mass(layer, worker)) / GRAIN)
        self.ledger.relaxed[layer, worker, writer] += grains * GRAIN

    def weight(self, layer: int, worker: int) -> float:
        return 1.0


class Increment(Exchange):
    """Push the steps made since the last put of this layer; the receiver adds them.  Each step reaches one peer.

    Keeps the sum of all steps sent, but differences between replicas never decay: reported as drift."""

    conserves = "the total of the steps sent"
    sends_steps = True

    def send(self, i: int, j: int, mine: Layer) -> Message | None:
        assert mine.steps is not None
        unsent = mine.steps.clone()
        mine.steps.zero_()
        return Message(unsent)

    def receive(self, i: int, j: int, theirs: Layer, message: Message) -> Message | None:
        theirs.flat.add_(message.flat)
        return None

    def returned(self, i: int, j: int, mine: Layer, message: Message) -> None:
        assert mine.steps is not None
        mine.steps.add_(message.flat)


class Cumulative(Exchange):
    """Push the running sum of one's own steps; the receiver adds what is new since the last time (ours).  Each step
    reaches everyone once, also when messages are lost.  Costs one more copy of the layer per peer."""

    conserves = "every step, once at each replica that hears of it"
    sends_steps = True

    def begin(self, layers: int, workers: int, memory: Memory) -> None:
        super().begin(layers, workers, memory)
        self._seen: dict[tuple[int, int], Tensor] = {}  # (receiver, layer): [sender, …], one writer each

    def join(self, replica: Replica, memory: Memory) -> None:
        super().join(replica, memory)
        workers = self.ledger.sent.shape[1]
        for layer in replica.layers:
            shape = (workers, *layer.flat.shape)
            self._seen[replica.worker, layer.index] = memory.zeros(shape, layer.flat.dtype, layer.flat.device)

    def send(self, i: int, j: int, mine: Layer) -> Message | None:
        assert mine.steps is not None
        return Message(mine.steps)

    def receive(self, i: int, j: int, theirs: Layer, message: Message) -> Message | None:
        seen = self._seen[j, theirs.index][i]
        new = message.flat - seen
        theirs.flat.add_(new)
        seen.add_(new)
        return None


EXCHANGES: dict[str, type[Exchange]] = {
    "average": Average,
    "push-sum": PushSum,
    "relaxed": Relaxed,
    "increment": Increment,
    "cumulative": Cumulative,
}


def write_off(ledger: Ledger, lost: int, living: list[int]) -> float:
    """So many workers are lost, and with them their masses and what was on its way to them: scale those of the living
    until they sum to their number again, each in proportion.  Returns the mean mass of a layer that is gone."""
    layers, gone = len(ledger.sent), 0.0
    for layer in range(layers):
        masses = [ledger.mass(layer, i) for i in living]
        gone += (len(living) + lost - sum(masses)) / layers
        scale = len(living) / sum(masses) if sum(masses) > 0 else 1.0
        for i, mass in zip(living, masses):
            ledger.relaxed[layer, i, -1] += round(mass * (scale - 1) / GRAIN) * GRAIN
    return gone
