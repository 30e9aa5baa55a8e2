"""What a method sees of a run: replicas, views, batches, writes, puts.  Nothing else."""

from __future__ import annotations

import copy
import random
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from .budget import Batch, Budget
from .gossip import Puts, source
from .hooks import Grads
from .memory import Memory
from .plan import Plan
from .replica import Layer, Replica
from .threads import Clock
from .view import Observer, View

if TYPE_CHECKING:  # what only methods with rounds ask for, and what is written down of a run
    from .runtime.comm.collectives import MaybeTensor, Meeting, Steps
    from .runtime.comm.pending import Reduction
    from .runtime.comm.push import Push
    from .runtime.results.trace import Trace


def nothing() -> None:
    """Nobody wants to know."""


class Diverged(RuntimeError):
    """A loss or a weight is no longer finite."""


class Run:
    """One training run, as its programs see it.

    Args:
        budget, memory, trace: this run's own.
        devices: where the replicas lie, worker w's on device w % how many there are.
        meeting, transport, view: make what workers meet in, what puts layers, and the views; an engine has its own.

    Attributes:
        workers: how many there are.  synchronous, identical: as the method says, see `Method`.
        clock: what programs wait with.
        model: with the initial weights; replicas are copies of it.
        samples, updates: trained so far.  Each batch is one update; where replicas are identical, each round is.
        seen: [program], the clock's time at which each last gave a sign of life.
        gone: [worker], 1 for those that were lost with their processes.
    """

    def __init__(
        self,
        plan: Plan,
        clock: Clock,
        budget: Budget,
        memory: Memory,
        trace: Trace,
        devices: Sequence[torch.device],
        meeting: Callable[[int, Memory], Meeting],
        transport: Callable[..., Puts] = Puts,
        view: Callable[..., View] = View,
    ) -> None:
        method, self.plan, self.clock, self.budget, self.memory = plan.method, plan, clock, budget, memory
        self.task, self.model, self.rule, self.seed, self.trace = plan.task, plan.model, plan.rule, plan.seed, trace
        self.workers, self.synchronous, self.identical = method.workers, method.synchronous, method.identical
        self.replicas: list[Replica] = []
        self._samples, self._updates = memory.integers(1), memory.integers(1)
        self.observer, self.crossed = Observer(), nothing
        self.writers = method.threads + 1  # one counter each, and one for whoever carries messages
        self.transport = transport(method.exchange_rule(), self.writers, memory)
        self.transport.exchange.begin(len(trace.layers), self.workers, memory)
        self.meeting = meeting(self.workers, memory)
        self.lost: dict[int, str] = {}  # worker: why its process is gone, and the mass that went with it
        self.seen, self.gone = memory.floats(method.threads), memory.integers(self.workers)
        self._devices, self._view = devices, view
        self._randoms = [source(worker, self.seed) for worker in range(self.workers)]
        self._streams = plan.task.streams(self.workers, budget.batch_size, self.seed, plan.shuffle)
        self._drawn = memory.integers(self.workers)  # batches that each worker has drawn from a stream of its own
        self.counting = memory.lock

    def watched_by(self, observer: Observer, crossed: Callable[[], None] = nothing) -> None:
        """Before there are views: who is told of their passes, and what is called after each batch or round."""
        self.observer, self.crossed = observer, crossed

    @property
    def samples(self) -> int:
        """Samples trained so far."""
        return self._samples[0]

    @property
    def updates(self) -> int:
        """Updates made so far: batches, or rounds of identical replicas."""
        return self._updates[0]

    # -- data --------------------------------------------------------------------------------------------------------
    def _batch(self, worker: int, index: int, samples: int, left: int = 0) -> Batch:
        """With identical shares batch k is the same rows whoever takes it; else each worker has rows of its own."""
        if len(self._streams) == 1:
            rows = self._streams[0].rows(index)
        else:
            rows = self._streams[worker].rows(self._drawn[worker])
            self._drawn[worker] += 1
        self.clock.program.step = index
        data = self.task.batch(rows, self.device(worker), self.seed, index)
        return Batch(index, samples, data, left, self.rule.lr * self.plan.schedule(samples))

    def device(self, worker: int) -> torch.device:
        """Where a worker's replica and data lie."""
        return self._devices[worker % len(self._devices)]

    def batches(self, worker: int) -> Iterator[Batch]:
        """The worker's batches, until the budget is spent or the run is stopped."""
        while (taken := self.budget.take(self.clock)) is not None:
            yield self._batch(worker, self.budget.index(taken), taken * self.budget.batch_size)
        self.meeting.leave()

    def rounds(self, worker: int, steps: int | Steps = 1) -> Iterator[Batch]:
        """As `batches`, but in rounds: in each, every worker gets ``steps`` batches or none, so that nobody who waits
        for the others at the end of a round (``batch.last``) waits in vain.

        steps: how many, or how many after so many samples.  Where the samples are spent, the last round is shorter.
        """
        size = self.budget.batch_size
        in_round = steps if callable(steps) else lambda samples: steps
        while (taken := self.meeting.next_round(worker, self.budget, in_round)) is not None:
            first, count = taken
            for k in range(count):
                step = first + k * self.workers  # the first batch of all workers' k-th step
                yield self._batch(worker, step + worker, step * size, left=count - 1 - k)
            if self.identical and self.meeting.ends_round():
                self._count(self.workers)
        self.meeting.leave()

    def begin_all_reduce(self, worker: int, tensors: Sequence[Tensor]) -> Reduction:
        """An all-reduce in the background, to be waited for later: ``begin_all_reduce(i, tensors).wait()`` is
        `all_reduce`.  The tensors must stay as they are until then."""
        return self.meeting.begin_all_reduce(worker, tensors)

    def all_reduce(self, worker: int, tensors: Sequence[MaybeTensor]) -> list[MaybeTensor]:
        """The mean of each tensor over all workers; a None counts as zeros, and stays None where all are."""
        return self.meeting.all_reduce(worker, tensors)

    def wait_until(self, true: Callable[[], bool]) -> None:
        """Wait until something is true that the workers' batches make true, or until none is left or under way.

        For programs that take no batches themselves.
        """

        def over() -> bool:
            with self.counting:
                return self.budget.is_spent(self.clock) and self.samples == self.budget.taken * self.budget.batch_size

        self.meeting.wait_until(lambda: true() or over())

    def written(self, view: View) -> None:
        """A view's batch is written."""
        self.seen[view.program.index] = self.clock.now()
        if view.layers[0].index > 0:  # of a part of the model: the batch counts when its first layers are written, too
            return
        if self.identical:  # all workers' batches are counted when the round is over
            view.replica.wrote()
        else:
            self._count(1, view.replica)
            self.meeting.written()

    def _count(self, batches: int, replica: Replica | None = None) -> None:
        with self.counting:
            if replica is not None:
                replica.wrote()
            self._samples[0] += batches * self.budget.batch_size
            self._updates[0] += 1
        self.crossed()

    def hear(self, worker: int, samples: int, updates: int, batches: int) -> None:
        """A worker on another machine has trained so many more samples and updates; it has written ``batches``."""
        with self.counting:
            self._samples[0] += samples
            self._updates[0] += updates
        self.replicas[worker].hear(batches)

    # -- weights -----------------------------------------------------------------------------------------------------
    def replica(self, worker: int = 0) -> Replica:
        """A replica with the run's initial weights, the same for all."""
        model = copy.deepcopy(self.model)
        replica = Replica(model, worker, self.writers, self.plan.layers, self.device(worker), self.memory)
        for layer in replica.layers:
            layer.state = self.rule.begin(layer, self.memory)
        self.transport.exchange.join(replica, self.memory)
        self.replicas.append(replica)
        return replica

    def zeros_like(self, replica: Replica) -> list[Tensor]:
        """Zeros, a tensor for each layer's storage, for what a method keeps beside the weights, such as a momentum.

        They are saved with the run, so ask for them where the replicas are made, not in a program's body.
        """
        return [self.memory.zeros(flat.shape, flat.dtype, flat.device) for flat in replica.flats]

    def copy_of(self, replica: Replica) -> list[Tensor]:
        """As `zeros_like`, with the replica's initial weights."""
        copies = self.zeros_like(replica)
        for copied, flat in zip(copies, replica.flats):
            if self.memory.fresh:
                copied.copy_(flat)
        return copies

    def own_state(self, replica: Replica) -> list[Any]:
        """An optimiser's state for each layer, as the replica has one: for programs that do not share it.  It is saved
        with the run, too."""
        return [self.rule.begin(layer, self.memory) for layer in replica.layers]

    def lr(self, batch: Batch) -> float:
        """The learning rate that a batch is written with."""
        return batch.lr

    def view(
        self,
        replica: Replica,
        on_layer: Callable[[View, Layer, Grads], None],
        update: str = "layer",
        weights: str = "live",
    ) -> View:
        """A view over a replica; ``on_layer`` is what happens when a layer's gradients are to be written."""
        told = on_layer, self.written, self.observer
        return self._view(replica, self.task.loss, *told, update, weights, self.plan.micro_batches)

    def random(self, worker: int) -> random.Random:
        """The worker's own source of random numbers (choice of peers, lost messages)."""
        return self._randoms[worker]

    def write(self, view: View, layer: Layer, grads: Grads, scale: float = 1.0, state: Any = None) -> None:
        """Write a layer's gradients into the view's replica, now, without a lock.

        scale: of the learning rate.  state: the optimiser's, where the program has its own (`own_state`).
        """
        assert view.batch is not None
        self.rule.step(layer, grads, view.batch.lr * scale, state)
        layer.writes[view.program.index] += 1

    def overwrite(self, layer: Layer, flat: Tensor) -> None:
        """Replace a layer's weights by others, laid out like ``layer.flat``; a write like any other."""
        layer.flat.copy_(flat)
        layer.writes[self.clock.program.index] += 1

    def add(self, layer: Layer, flat: Tensor) -> None:
        """Add something to a layer's weights, without a lock: steps that are written meanwhile are kept."""
        layer.flat.add_(flat)
        layer.writes[self.clock.program.index] += 1

    def take(self, worker: int) -> None:
        """Merge what waits for a worker into its replica, where the method's exchange rule lets messages wait."""
        self.transport.take(self.replicas[worker], self.clock.program.index)

    def mass(self, worker: int, layer: Layer) -> float:
        """Push-sum weight of a layer of a worker's replica."""
        return self.transport.exchange.ledger.mass(layer.index, worker)

    def push(self, worker: int, to: int, source: int) -> Push:
        """Send half of a worker's mass with its weights to one peer, and have the same of another: call ``merge()`` of
        what this returns.  Every worker must do so; with `put` nobody waits."""
        around = self.transport.exchange, self.replicas[worker]
        return self.meeting.push(*around, to, source, self.clock.program.index)

    def put(self, worker: int, peer: int, layer: Layer) -> None:
        """Put a layer of one worker's replica into another's, one-sided, as the method's exchange rule says."""
        writer: int = self.clock.here.program.index
        if self.gone[peer]:
            self.transport.skipped[writer] += 1
            return
        self.transport.put(self.replicas[worker], self.replicas[peer], layer.index, writer, self._randoms[worker])
