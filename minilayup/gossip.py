"""Gossip: what two replicas exchange, and who has a say.

An *exchange rule* says what a put carries and how the receiver merges it.  Each rule conserves something, with a weight
p_i for each replica; worker i's share of the progress is its rate times p_i.  Symmetric exchange has p = 1/n, uniform
push-sum has p proportional to 1/rate: the slow worker gathers mass and everyone gets equal say.

A rule never sees threads or clocks.  `Puts` calls ``send`` for the sender, ``receive`` for the receiver when the
message is there, and ``settle`` for the sender if the receiver had something to answer.

The pair average, LayUp's default, is here; `minilayup.exchange_rules` has the others.
"""

from __future__ import annotations

import random
from typing import NamedTuple

import torch
from torch import Tensor

from .memory import Memory
from .replica import Layer, Replica

GRAIN = 2.0**-30  # float64 adds multiples of it without rounding up to 2**22, some eight million puts of a layer


class Message(NamedTuple):
    """One layer on its way: its flat storage (or a step), and the mass that travels with it."""

    flat: Tensor
    mass: float = 0.0


class Exchange:
    """Base of the exchange rules: no masses, nothing to answer.

    Attributes:
        conserves: what the rule keeps, in words.
        sends_steps: whether it sends steps rather than weights; then each layer keeps the sum of its own.
        waits: whether what is received waits until the receiver takes it.
        in_order: whether merges must be computed in the order in which they were asked for, because masses are counted
            then.  On a GPU that takes some waiting of the workers' streams for one another.
    """

    conserves = "nothing"
    sends_steps = False
    waits = False
    in_order = False

    def begin(self, layers: int, workers: int, memory: Memory) -> None:
        """A run with so many layers and workers begins."""
        self.ledger = Ledger(layers, workers, memory)

    def join(self, replica: Replica, memory: Memory) -> None:
        """A replica is there: keep what the rule needs beside its layers."""
        if self.sends_steps:
            for layer in replica.layers:
                layer.steps = memory.zeros(layer.flat.shape, layer.flat.dtype, layer.flat.device)

    def send(self, i: int, j: int, mine: Layer) -> Message | None:
        """What worker i's put to j carries; None: nothing now."""
        raise NotImplementedError

    def receive(self, i: int, j: int, theirs: Layer, message: Message) -> Message | None:
        """Merge i's message into j's layer; what goes back to i, or None."""
        raise NotImplementedError

    def settle(self, i: int, j: int, mine: Layer, reply: Message) -> None:
        """Merge j's answer into i's layer."""

    def take(self, j: int, mine: Layer) -> bool:
        """Merge what waits for j into its layer; whether there was anything."""
        return False

    def lost(self, i: int, j: int, mine: Layer, message: Message) -> None:
        """The message was dropped on its way and nobody will send it again."""

    def returned(self, i: int, j: int, mine: Layer, message: Message) -> None:
        """The message was dropped, and the sender takes back what it held."""
        self.lost(i, j, mine, message)

    def weight(self, layer: int, worker: int) -> float:
        """The worker's weight in the mean model (they need not sum to 1)."""
        return 1.0


class Average(Exchange):
    """Pair average: both sides go to the midpoint, as AD-PSGD's averaging step (Lian et al. 2018, arXiv 1710.06952).

    The receiver's layer takes half the difference, and the answer is that difference, for the sender's: so the sum of
    the replicas is kept though others write meanwhile (but for the same number at the same instant, which is rare).
    One exchange of a layer is open at a time: with latency, a second one would correct twice.
    """

    conserves = "the sum of the replicas"

    def begin(self, layers: int, workers: int, memory: Memory) -> None:
        super().begin(layers, workers, memory)
        self._open = [[False] * layers for _ in range(workers)]

    def send(self, i: int, j: int, mine: Layer) -> Message | None:
        if self._open[i][mine.index]:
            return None
        self._open[i][mine.index] = True
        return Message(mine.flat)

    def receive(self, i: int, j: int, theirs: Layer, message: Message) -> Message | None:
        difference = message.flat - theirs.flat
        theirs.flat.add_(difference, alpha=0.5)
        return Message(difference)

    def settle(self, i: int, j: int, mine: Layer, reply: Message) -> None:
        mine.flat.sub_(reply.flat, alpha=0.5)
        self._open[i][mine.index] = False

    def lost(self, i: int, j: int, mine: Layer, message: Message) -> None:
        self._open[i][mine.index] = False


def source(worker: int, seed: int) -> random.Random:
    """Where a worker's peers (and which of its messages are lost) are drawn from."""
    return random.Random(f"worker {worker} of seed {seed}")


class Puts:
    """Puts between replicas of one process, each at once; a `minilayup.transport.Link` delays them.

    A put is one-sided: the sender's thread does all of it, for both layers; the receiving worker takes no part.  A
    merge counts as a write: it raises the layer's version.

    Attributes:
        bytes: [writer], bytes put by each program, answers included.
        merges, skipped, lost: [writer], messages merged, not sent (by the rule), dropped.
    """

    def __init__(self, exchange: Exchange, writers: int, memory: Memory) -> None:
        self.exchange = exchange
        self.bytes, self.merges, self.skipped, self.lost = (memory.integers(writers) for _ in range(4))

    def put(self, mine: Replica, theirs: Replica, layer: int, writer: int, chance: random.Random) -> None:
        """Put one layer of a replica into another's, as the exchange rule says.  Never waits.

        writer: the program that does so.  chance: of what is random on the way.
        """
        message = self.exchange.send(mine.worker, theirs.worker, mine.layers[layer])
        if message is None:
            self.skipped[writer] += 1
            return
        self.bytes[writer] += message.flat.nbytes
        self._carry(mine, theirs, layer, message, writer, chance)

    def _carry(
        self, mine: Replica, theirs: Replica, layer: int, message: Message, writer: int, chance: random.Random
    ) -> None:
        """Bring a message to the receiver, and the answer back."""
        reply = self._receive(mine, theirs, layer, message, writer)
        if reply is not None:
            self._settle(mine, theirs, layer, reply, writer)

    def _receive(self, mine: Replica, theirs: Replica, layer: int, message: Message, writer: int) -> Message | None:
        reply = self.exchange.receive(mine.worker, theirs.worker, theirs.layers[layer], message)
        self._merged(theirs.layers[layer], writer)
        if reply is not None:
            self.bytes[writer] += reply.flat.nbytes
        return reply

    def _settle(self, mine: Replica, theirs: Replica, layer: int, reply: Message, writer: int) -> None:
        self.exchange.settle(mine.worker, theirs.worker, mine.layers[layer], reply)
        self._merged(mine.layers[layer], writer)

    def take(self, mine: Replica, writer: int) -> None:
        """Merge what waits for a replica into it, where the exchange rule lets messages wait."""
        for layer in mine.layers:
            if self.exchange.take(mine.worker, layer):
                layer.writes[writer] += 1
                self.merges[writer] += 1

    def _merged(self, layer: Layer, writer: int) -> None:
        if not self.exchange.waits:  # else it is merged when it is taken
            layer.writes[writer] += 1
            self.merges[writer] += 1


class Ledger:
    """The masses of all layers of all workers, for push-sum.  Every cell has one writer, so no mass is lost in a race.

    Mass of i = 1 + taken by i - sent by i + relaxed.  All masses are multiples of `GRAIN`, so sums of them are exact.

    Attributes:
        sent, taken, lost: [layer, from, to], float64.  ``lost``: messages that were dropped on the way.
        relaxed: [layer, whose mass, who changed it]; the last column is whoever writes off a lost worker.
        cells: [layer, whose mass, …], all that makes the masses, side by side.
    """

    def __init__(self, layers: int, workers: int, memory: Memory) -> None:
        n = workers
        # [layer, whose, taken from|sent to|relaxed by]: a mass is one product.
        self.cells = memory.zeros((layers, n, 3 * n + 1), torch.float64).numpy()
        self._signs = torch.tensor([1.0] * n + [-1.0] * n + [1.0] * (n + 1), dtype=torch.float64).numpy()
        self.taken, self.sent = self.cells[:, :, :n].transpose(0, 2, 1), self.cells[:, :, n : 2 * n]
        self.relaxed = self.cells[:, :, 2 * n :]
        self.lost = memory.zeros((layers, n, n), torch.float64).numpy()

    def mass(self, layer: int, worker: int) -> float:
        """Push-sum weight of one worker's layer."""
        return 1.0 + float(self.cells[layer, worker].dot(self._signs))  # `@` takes longer to say the same

    def in_flight(self, layer: int) -> float:
        """Mass that was sent and has neither arrived nor been lost."""
        return float(self.sent[layer].sum() - self.taken[layer].sum() - self.lost[layer].sum())
