"""Exchange rules for gossip: what a worker sends to a peer, and how the peer merges it into its replica.

`Average` (LayUp's default), `PushSum` and `Relaxed` send weights. `Increment` and `Cumulative` send optimizer steps.

The rule determines how much each worker influences the model. If it conserves sum(p_i * x_i) over the replicas x_i,
worker i's influence is proportional to its throughput times the coefficient p_i. Pairwise averaging has p_i = 1/n, so
fast workers have more influence. Under push-sum with uniformly drawn peers, p_i is proportional to 1/throughput, so all
workers have the same influence.

Rules know nothing about threads, clocks or networks; `minilayup.runtime.comm.transport` delivers their messages. To
add a rule, subclass `Exchange` and register it in `EXCHANGES`.
"""

import math
import random
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from .core.gossip import average, merge_reply, merge_weights
from .errors import format_plain_attributes
from .weights.memory import CPU_CHUNK, Memory
from .weights.replica import Layer, Replica

__all__ = ["Average", "Exchange", "Message"]

# Push-sum weights (``mass`` in code) are multiples of GRAIN. float64 adds these exactly up to a total of 2**22, which
# is about eight million sends of one layer.
GRAIN = 2.0**-30
# Every send halves the sender's push-sum weight. It skips the send if the half would be smaller than this.
MASS_FLOOR = 1e-6
# Fraction of the distance to 1 by which `Relaxed` moves a push-sum weight at each send and each receive.
RELAXATION = 0.2
# A ledger grows with the square of the number of workers. Above this number, only rules that may use it allocate one.
SMALL_LEDGER_WORKERS = 64


class Message(NamedTuple):
    """One layer in transit between two workers.

    Attributes:
        flat: Weights, steps or a difference of weights, with the layout of `Layer.flat`.
        mass: Push-sum weight that the message transfers.
    """

    flat: Tensor
    mass: float = 0.0


class Exchange:
    """The base class of exchange rules. A subclass implements at least `send` and `receive`.

    When worker ``i`` sends a layer to worker ``j``, the transport calls:

    1. `send` with the sender's layer (``mine``), to build the message.
    2. `receive` with the receiver's layer (``theirs``), when the message arrives.
    3. `settle` with the sender's layer, if `receive` returned a reply.

    Attributes:
        conserves: Description of the quantity that the rule conserves.
        sends_steps: Whether the rule sends optimizer steps instead of weights, which requires `Layer.steps`.
        waits: Whether received messages are buffered until the receiver calls `take`.
        in_order: Whether merges must execute in launch order, because push-sum weights are updated at launch. On a GPU,
            this makes the workers' CUDA streams wait for each other.
        ledger: Push-sum weights of all workers. They stay at 1 under rules that do not use them.
    """

    conserves = "nothing"
    sends_steps = False
    waits = False
    in_order = False

    def __repr__(self) -> str:
        return f"{type(self).__name__}({format_plain_attributes(self)})"

    def begin(self, layers: int, workers: int, memory: Memory) -> None:
        """Allocate the exchange rule's state for a run with the given numbers of layers and workers."""
        needs_ledger = workers <= SMALL_LEDGER_WORKERS or type(self) not in (Average, Increment, Cumulative)
        self.ledger = Ledger(layers, workers, memory) if needs_ledger else UnitLedger(layers, workers, memory)

    def join(self, replica: Replica, memory: Memory) -> None:
        """Allocate the per-layer buffers that the exchange rule needs for a new replica."""
        if self.sends_steps:
            for layer in replica.layers:
                layer.steps = memory.zeros_like(layer.flat)

    def send(self, i: int, j: int, mine: Layer) -> Message | None:
        """Build the gossip message from worker ``i`` to worker ``j``, or return None to skip this send."""
        raise NotImplementedError

    def receive(self, i: int, j: int, theirs: Layer, message: Message) -> Message | None:
        """Merge a message from worker ``i`` into the layer of worker ``j``. Return the reply to ``i``, if any."""
        raise NotImplementedError

    def settle(self, i: int, j: int, mine: Layer, reply: Message) -> None:
        """Merge the gossip reply from worker ``j`` into the layer of worker ``i``, the original sender."""

    def take(self, j: int, mine: Layer) -> bool:
        """Merge the buffered gossip messages for worker ``j`` into its layer. Return whether there were any."""
        return False

    def lost(self, i: int, j: int, mine: Layer, message: Message) -> None:
        """Account for a gossip message that was dropped in transit and will not be resent."""

    def returned(self, i: int, j: int, mine: Layer, message: Message) -> None:
        """Give the contents of a dropped gossip message back to its sender, worker ``i``."""
        self.lost(i, j, mine, message)

    def recall(self, i: int, mine: Layer, message: Message) -> bool:
        """Take back a message of worker ``i`` that is in transit when training stops, or return False."""
        return False

    def weight(self, layer: int, worker: int) -> float:
        """Return the unnormalized coefficient of a worker's layer in the averaged model."""
        return 1.0


class Average(Exchange):
    """Pairwise averaging: both layers move to their midpoint, which conserves the sum of the replicas.

    This is `minilayup.core.gossip.average` in two halves, so that a transport can delay the message and the reply.
    A worker has at most one pending exchange per layer. With latency, a second one would apply the correction twice.
    While it is pending, incoming exchanges count half, so that two crossed exchanges end at the mean.
    """

    conserves = "the sum of the replicas"

    def begin(self, layers: int, workers: int, memory: Memory) -> None:
        super().begin(layers, workers, memory)
        self._awaiting_reply = [[False] * layers for _ in range(workers)]

    def send(self, i: int, j: int, mine: Layer) -> Message | None:
        if self._awaiting_reply[i][mine.index]:
            return None
        self._awaiting_reply[i][mine.index] = True
        mine.gossip_scale.fill_(0.5)
        return Message(mine.flat)

    def receive(self, i: int, j: int, theirs: Layer, message: Message) -> Message | None:
        return Message(merge_weights(theirs.flat, message.flat, theirs.gossip_scale))

    def settle(self, i: int, j: int, mine: Layer, reply: Message) -> None:
        merge_reply(mine.flat, reply.flat)
        self._end_exchange(i, mine)

    def average_in_chunks(self, i: int, mine: Layer, theirs: Layer) -> None:
        """Do `receive` and `settle` at once, without a delay. A large layer on the CPU needs no temporary copy."""
        if mine.flat.is_cpu and theirs.flat.is_cpu and mine.flat.numel() > 4 * CPU_CHUNK:
            for x, y in zip(mine.flat.split(CPU_CHUNK), theirs.flat.split(CPU_CHUNK)):
                average(x, y, theirs.gossip_scale)
        else:
            average(mine.flat, theirs.flat, theirs.gossip_scale)
        self._end_exchange(i, mine)

    def lost(self, i: int, j: int, mine: Layer, message: Message) -> None:
        self._end_exchange(i, mine)

    def _end_exchange(self, i: int, mine: Layer) -> None:
        mine.gossip_scale.fill_(1)
        self._awaiting_reply[i][mine.index] = False


class PushSum(Exchange):
    """Push-sum per layer, like GoSGD's sum-weight gossip (Blot et al. 2019, arXiv 1804.01852).

    Each layer of each worker has a push-sum weight (``mass``), initially 1. The sender transfers half of its mass along
    with its layer. The receiver takes the mass-weighted average of the two layers and adds the masses.
    """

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

    def recall(self, i: int, mine: Layer, message: Message) -> bool:
        # Merging would pull the model back to the weights in the message, with no steps left to recover.
        self.ledger.taken[mine.index, i, i] += message.mass
        return True

    def weight(self, layer: int, worker: int) -> float:
        return self.ledger.mass(layer, worker)


class Relaxed(PushSum):
    """A variant of push-sum (ours) that moves push-sum weights a fifth of the way to 1 at each send and each receive.

    A straggler no longer accumulates push-sum weight, but nothing is conserved exactly. The rule is meant for
    transports that cannot reply to the sender.
    """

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
    """An exchange rule that sends the optimizer steps made since the layer's last send, which the receiver adds.

    Each step reaches one peer. The total of the steps sent is conserved, but differences between replicas never decay.
    They are reported as drift.
    """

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
    """An exchange rule (ours) that sends the running sum of all of a worker's optimizer steps.

    The receiver adds the part that it has not applied yet, so each step reaches every peer once, even if messages are
    dropped. This costs one extra copy of the layer per peer.
    """

    conserves = "every step, once at each replica that receives it"
    sends_steps = True

    def begin(self, layers: int, workers: int, memory: Memory) -> None:
        super().begin(layers, workers, memory)
        # Maps (receiver, layer) to the steps applied so far, shape [sender, elements]. Each row has a single writer.
        self._applied: dict[tuple[int, int], Tensor] = {}

    def join(self, replica: Replica, memory: Memory) -> None:
        super().join(replica, memory)
        workers = self.ledger.sent.shape[1]
        for layer in replica.layers:
            shape = (workers, *layer.flat.shape)
            self._applied[replica.worker, layer.index] = memory.zeros(shape, layer.flat.dtype, layer.flat.device)

    def send(self, i: int, j: int, mine: Layer) -> Message | None:
        assert mine.steps is not None
        return Message(mine.steps)

    def receive(self, i: int, j: int, theirs: Layer, message: Message) -> Message | None:
        applied = self._applied[j, theirs.index][i]
        delta = message.flat - applied
        theirs.flat.add_(delta)
        applied.add_(delta.nan_to_num_(0, 0, 0))  # A NaN would outlast a reload of the weights.
        return None


EXCHANGES: dict[str, type[Exchange]] = {
    "average": Average,
    "push-sum": PushSum,
    "relaxed": Relaxed,
    "increment": Increment,
    "cumulative": Cumulative,
}


class Ledger:
    """The push-sum weights of all layers and workers, as used by `PushSum` and `Relaxed`.

    Concurrent senders would lose updates to a single number per worker. The ledger instead keeps running totals, each
    with a single writer, and derives ``mass = 1 + taken - sent + relaxed``. All totals are float64 multiples of
    `GRAIN`, so their sums are exact.

    Attributes:
        sent: Push-sum weight sent, shape [layer, sender, receiver].
        taken: Push-sum weight received, shape [layer, sender, receiver].
        lost: Push-sum weight dropped in transit, shape [layer, sender, receiver].
        relaxed: Adjustments, shape [layer, worker, adjusting worker], with an extra last column for `write_off`.
        cells: Storage of ``taken``, ``sent`` and ``relaxed``, shape [layer, worker, 3 * workers + 1].
    """

    def __init__(self, layers: int, workers: int, memory: Memory) -> None:
        n = workers
        # A worker's totals are adjacent, so that its mass takes one dot product.
        self.cells = memory.zeros((layers, n, 3 * n + 1), torch.float64).numpy()
        self._signs = torch.tensor([1.0] * n + [-1.0] * n + [1.0] * (n + 1), dtype=torch.float64).numpy()
        self.taken = self.cells[:, :, :n].transpose(0, 2, 1)
        self.sent = self.cells[:, :, n : 2 * n]
        self.relaxed = self.cells[:, :, 2 * n :]
        self.lost = memory.zeros((layers, n, n), torch.float64).numpy()

    def mass(self, layer: int, worker: int) -> float:
        """Return the push-sum weight of one worker's layer."""
        return 1.0 + float(self.cells[layer, worker].dot(self._signs))  # dot() is faster than `@`.

    def row(self, worker: int) -> torch.Tensor:
        """Return a copy of the totals that determine a worker's push-sum weights, shape [layer, 3 * workers + 1]."""
        return torch.from_numpy(self.cells[:, worker].copy())

    def set_row(self, worker: int, row: torch.Tensor) -> None:
        """Replace a remote worker's push-sum totals with the `row` that its rank reported."""
        self.cells[:, worker] = row.numpy()

    def adjust(self, layer: int, worker: int, amount: float) -> None:
        """Add to a worker's push-sum weight after a failure, while no thread sends."""
        self.relaxed[layer, worker, -1] += round(amount / GRAIN) * GRAIN

    def write_off(self, lost: int, living: list[int]) -> float:
        """Rescale the push-sum weights of the surviving workers so that they sum to the number of survivors.

        A failed worker takes its push-sum weight with it, along with any that was in transit to it.

        Args:
            lost: Number of workers that failed.
            living: Indices of the surviving workers.

        Returns:
            The push-sum weight that was lost, averaged over layers.
        """
        layers = len(self.sent)
        lost_mass = 0.0
        for layer in range(layers):
            masses = [self.mass(layer, i) for i in living]
            lost_mass += (len(living) + lost - sum(masses)) / layers
            scale = len(living) / sum(masses) if sum(masses) > 0 else 1.0
            for i, mass in zip(living, masses):
                self.adjust(layer, i, mass * (scale - 1))
        return lost_mass


class UnitLedger(Ledger):
    """The ledger of a rule that transfers no push-sum weight. Every weight is 1, and the totals take no memory."""

    def __init__(self, layers: int, workers: int, memory: Memory) -> None:
        memory.skip(2)  # Earlier checkpoints have a full ledger here.
        self.sent = np.broadcast_to(0.0, (layers, workers, workers))

    def mass(self, layer: int, worker: int) -> float:
        return 1.0

    def row(self, worker: int) -> torch.Tensor:
        return torch.zeros(0)

    def set_row(self, worker: int, row: torch.Tensor) -> None:
        pass

    def adjust(self, layer: int, worker: int, amount: float) -> None:
        pass

    def write_off(self, lost: int, living: list[int]) -> float:
        return float(lost)


def make_worker_rng(worker: int, seed: int) -> random.Random:
    """Create the RNG that selects a worker's peers and decides which of its messages are dropped."""
    return random.Random(f"worker {worker} of seed {seed}")
