"""Where workers meet: which rounds they begin, means over all of them, and messages that their receiver waits for.

`Meeting`: the workers are programs of one process.  `GroupMeeting`: each is a process of its own, and means are taken
through ``torch.distributed``.  `RankMeeting`: on several machines, where no memory is shared either.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor

from ...budget import Budget
from ...gossip import Exchange
from ...memory import Memory
from ...replica import Replica
from ...threads import Clock
from ..gpu.streams import Handed
from .pending import Delivery, GroupDelivery, GroupReduction, Reduction, SharedDelivery, SharedReduction, size_of
from .push import Push

if TYPE_CHECKING:
    from ...transport import Link

ROUNDS = 16  # that machines agree on at a time, where nothing but the number of samples ends the run
LOOK_EVERY = 1e-3  # seconds, where a process waits for what others write into the common memory
DTYPES = (None, torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64, torch.complex128)
MaybeTensor = TypeVar("MaybeTensor", bound="Tensor | None")
Steps = Callable[[int], int]  # samples trained before a round -> steps that each worker makes in it


class Meeting:
    """Workers that share their memory and are programs of one process.

    Attributes:
        bytes: [worker], sent in all-reduces and messages.
    """

    def __init__(self, clock: Clock, link: Link | None, workers: int, memory: Memory) -> None:
        self._clock, self._link, self._workers, self._lock = clock, link, workers, memory.lock
        self._next = memory.integers(workers)  # the first batch of each worker's next round
        self._over = memory.integers(1)  # how often a worker has ended a round
        self._begun = [0] * workers  # all-reduces, by each worker
        self._open: dict[int, SharedReduction] = {}  # those that not all workers have begun, by their number
        self._boxes: defaultdict[tuple[int, int], deque[tuple[float, Handed]]] = defaultdict(deque)
        self.bytes = memory.integers(workers)

    def next_round(self, worker: int, budget: Budget, steps: Steps) -> tuple[int, int] | None:
        """The number of the first batch of the worker's next round, and its steps; None for all when the budget is
        spent.  Nobody waits here: who comes first takes the round for all."""
        first = self._next[worker]
        count = int(min(steps(first * budget.batch_size), max(1, budget.steps_left(first, self._workers))))
        if budget.take(self._clock, count * self._workers, first) is None:
            return None
        self._next[worker] = first + count * self._workers
        return first, count

    def ends_round(self) -> bool:
        """A worker has ended a round; whether it is to count it for all, because it is the last one."""
        with self._lock:
            self._over[0] += 1
            return self._over[0] % self._workers == 0

    def sent(self, worker: int, size: int) -> None:
        """Count a ring all-reduce of so many bytes: each worker sends 2 (n-1) of n parts."""
        self.bytes[worker] += 2 * (self._workers - 1) * size // self._workers

    def begin_all_reduce(self, worker: int, tensors: Sequence[Tensor | None]) -> Reduction:
        """A worker's n-th all-reduce is everyone's n-th.  The tensors must stay as they are until it is over."""
        self.sent(worker, size_of(tensors))
        with self._clock.lock:
            number = self._begun[worker]
            self._begun[worker] += 1
            reduction = self._open.setdefault(number, SharedReduction(self._clock, self._workers))
            if reduction.bring(worker, tensors, self._link):
                del self._open[number]
        return reduction

    def all_reduce(self, worker: int, tensors: Sequence[MaybeTensor]) -> list[MaybeTensor]:
        """The mean of each tensor over all workers, added up in the workers' order; a None counts as zeros, and stays
        None where all are."""
        return self.begin_all_reduce(worker, tensors).wait()  # type: ignore[return-value]

    def send_receive(self, worker: int, to: int, source: int, tensors: Sequence[Tensor]) -> Delivery:
        """Send copies of some tensors to one worker, and have such ones of another, who does the same."""
        size = size_of(tensors)
        self.bytes[worker] += size
        delay = 0.0 if self._link is None else self._link.latency + size / self._link.bandwidth
        with self._clock.lock:
            self._boxes[worker, to].append((self._clock.now() + delay, Handed([t.clone() for t in tensors])))
            self._clock.wake((worker, to))
            return SharedDelivery(self._clock, (source, worker), self._boxes[source, worker], tensors[0].device)

    def push(self, exchange: Exchange, mine: Replica, to: int, source: int, writer: int) -> Push:
        """See `minilayup.run.Run.push`."""
        return Push(exchange, self.send_receive, mine, to, source, writer)

    def wait_until(self, true: Callable[[], bool]) -> None:
        """Wait until something is true, which is looked at after each batch."""
        with self._clock.lock:
            while not true():
                self._clock.block(self)

    def written(self) -> None:
        """Somebody has written a batch."""
        with self._clock.lock:
            self._clock.wake(self)

    def leave(self) -> None:
        """A program has had its last batch."""
        self.written()


class GroupMeeting(Meeting):
    """Workers in processes of their own, which share the run's memory and are a ``torch.distributed`` group."""

    def __init__(self, clock: Clock, link: Link | None, workers: int, memory: Memory) -> None:
        super().__init__(clock, link, workers, memory)
        self._sent: dict[int, Any] = {}  # the last message to each worker

    def send_receive(self, worker: int, to: int, source: int, tensors: Sequence[Tensor]) -> Delivery:
        """As between programs."""
        self.bytes[worker] += size_of(tensors)
        delivery = GroupDelivery(source, tensors)
        if to in self._sent:
            self._sent[to].wait()
        end = torch.ones(1, dtype=torch.uint8)  # says that all is there
        self._sent[to] = dist.isend(torch.cat([*(t.cpu().view(torch.uint8) for t in tensors), end]), to)
        return delivery

    def wait_until(self, true: Callable[[], bool]) -> None:
        """As between programs, but looked at again and again: nobody is woken by another process."""
        while not true():
            self._clock.sleep(LOOK_EVERY)

    def leave(self) -> None:
        """Stay until all messages are delivered."""
        for sent in self._sent.values():
            sent.wait()

    def begin_all_reduce(self, worker: int, tensors: Sequence[Tensor | None]) -> Reduction:
        """As between programs; no tensor may be missing."""
        self.sent(worker, size_of(tensors))
        return GroupReduction([t for t in tensors if t is not None], self._workers)

    def all_reduce(self, worker: int, tensors: Sequence[MaybeTensor]) -> list[MaybeTensor]:
        """As between programs, but added up in the order of the ring."""
        givers = torch.tensor([int(t is not None) for t in tensors])
        dist.all_reduce(givers)
        if any(0 < count < self._workers for count in givers.tolist()):  # a layer that only some batches use
            tensors = _with_zeros(tensors)
        mean = iter(super().all_reduce(worker, tensors))
        return [tensor if tensor is None else next(mean) for tensor in tensors]


def _with_zeros(tensors: Sequence[Any]) -> list[Any]:
    """Zeros in the place of what other workers have and this one does not; all call this at once."""
    forms = torch.tensor([_form(tensor) for tensor in tensors])
    dist.all_reduce(forms, op=dist.ReduceOp.MAX)
    device = next(tensor.device for tensor in tensors if tensor is not None)
    return [
        torch.zeros(form[2 : 2 + form[1]], dtype=DTYPES[form[0]], device=device)
        if tensor is None and form[0]
        else tensor
        for tensor, form in zip(tensors, forms.tolist())
    ]


def _form(tensor: Tensor | None) -> list[int]:
    """What a tensor of zeros is made from: its place in `DTYPES`, its number of dimensions, and these."""
    if tensor is None:
        return [0] * 12
    return [DTYPES.index(tensor.dtype), tensor.dim(), *tensor.shape, *[0] * (10 - tensor.dim())]


class RankMeeting(GroupMeeting):
    """Workers on several machines: rank 0 takes the rounds and tells the others, several at once where it can."""

    def __init__(self, rank: int, clock: Clock, link: Link | None, workers: int, memory: Memory) -> None:
        super().__init__(clock, link, workers, memory)
        self._rank = rank
        self._granted: list[tuple[int, int]] = []

    def next_round(self, worker: int, budget: Budget, steps: Steps) -> tuple[int, int] | None:
        """As with common memory; others wait for rank 0 to decide."""
        self._clock.check()
        if not self._granted:
            rounds = torch.full((ROUNDS, 2), -1)
            if self._rank == 0:
                for k in range(ROUNDS if budget.seconds is None and budget.target is None else 1):
                    if (taken := super().next_round(worker, budget, steps)) is None:
                        break
                    rounds[k] = torch.tensor(taken)
            dist.broadcast(rounds, 0)
            self._granted = [(first, count) for first, count in rounds.tolist() if count > 0]
        return self._granted.pop(0) if self._granted else None

    def ends_round(self) -> bool:
        """Rank 0 counts for all."""
        return self._rank == 0
