"""Synchronous communication: all-reduce, point-to-point messages and scheduling of training rounds.

In a round, every worker trains on the same number of batches. `Collectives` serves threads of one process,
`ProcessGroupCollectives` serves processes that share memory, and `MultiNodeCollectives` serves ranks that do not.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from ...errors import SetupError
from ...weights.memory import Memory, count_bytes
from ..gpu.streams import TensorHandoff
from ..scheduling.budget import Budget, find_next_evaluation
from ..scheduling.threads import Clock
from .links import Mailbox, Network
from .pending import Delivery, GroupReduction, Reduction, SharedReduction, receive_from_rank

STEPS_PER_BROADCAST = 16  # steps that ranks agree on in advance, which delays a request to stop
POLL_INTERVAL = 1e-3  # seconds between checks of a condition in shared memory
DTYPES = (
    None,
    *(torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64, torch.complex128),
    *(torch.bool, torch.uint8, torch.int8, torch.int32, torch.int64),
)
MAX_DIMS = 10  # the length to which tensor shapes are padded for sending

Steps = Callable[[int], int]  # maps the samples trained before a round to the steps per worker in that round


class Collectives:
    """Collective operations between workers that are threads of one process.

    Args:
        clock: The clock that threads wait on.
        network: The simulated network, or None for instant communication.
        workers: Number of workers.
        memory: Allocator for the counters.

    Attributes:
        bytes: Bytes that each worker has sent in all-reduces and point-to-point messages.
        network: The simulated network, or None.
    """

    def __init__(self, clock: Clock, network: Network | None, workers: int, memory: Memory) -> None:
        self._clock = clock
        self.network = network
        self._workers = workers
        self._lock = memory.lock

        # Checkpoints depend on the order of these allocations.
        self._next_batch = memory.integers(workers)  # index of the first batch of each worker's next round
        self._finished_rounds = memory.integers(1)  # summed over workers
        self.bytes = memory.integers(workers)

        self._started_reductions: Counter[tuple[int, int | None]] = Counter()  # by (worker, bucket)
        # By bucket and sequence number, until all workers have joined.
        self._open_reductions: dict[tuple[int | None, int], SharedReduction] = {}
        self._mailboxes: dict[tuple[int, int], Mailbox] = defaultdict(lambda: Mailbox(clock))  # by (sender, receiver)

    def next_round(self, worker: int, budget: Budget, steps: Steps) -> tuple[int, int] | None:
        """Reserve the batches of a worker's next training round, without blocking. The first caller reserves for all.

        Args:
            worker: The calling worker.
            budget: The budget to take batches from.
            steps: Maps the samples trained so far to the steps per worker in this round.

        Returns:
            The index of the round's first batch and the steps per worker, or None for every worker once the budget is
            spent.
        """
        first = self._next_batch[worker]
        steps_left = max(1, budget.steps_left(first, self._workers))
        count = int(min(steps(first * budget.batch_size), steps_left))
        if budget.take(self._clock, count * self._workers, first) is None:
            return None
        self._next_batch[worker] = first + count * self._workers
        return first, count

    def finish_round(self) -> bool:
        """Record that a worker has finished a training round.

        Returns:
            Whether it is the last worker to finish. That worker must add the round's samples to the run's total.
        """
        with self._lock:
            self._finished_rounds[0] += 1
            return self._finished_rounds[0] % self._workers == 0

    def count_all_reduce(self, worker: int, size: int) -> None:
        """Count a worker's traffic in a ring all-reduce of ``size`` bytes: ``2 (n - 1) / n * size`` for n workers."""
        self.bytes[worker] += 2 * (self._workers - 1) * size // self._workers

    def begin_all_reduce(self, worker: int, tensors: Sequence[Tensor | None], bucket: int | None = None) -> Reduction:
        """Start an asynchronous all-reduce and return its handle.

        Workers' calls for the same ``bucket`` are matched by their order. Do not modify the tensors until the
        all-reduce has completed.
        """
        self.count_all_reduce(worker, count_bytes(tensors))
        self._clock.launch_lock.take()
        with self._clock.lock:
            key = (bucket, self._started_reductions[worker, bucket])
            self._started_reductions[worker, bucket] += 1
            if key not in self._open_reductions:
                self._open_reductions[key] = SharedReduction(self._clock, self.network, self._workers)
            reduction = self._open_reductions[key]
            if reduction.add(worker, tensors):
                del self._open_reductions[key]
        return reduction

    def all_reduce[T: Tensor | None](self, worker: int, tensors: Sequence[T]) -> list[T]:
        """Return the mean of each tensor over all workers, summed in worker order.

        A None entry counts as zeros. The result is None where every worker passed None.
        """
        return self.begin_all_reduce(worker, tensors).wait()  # type: ignore[return-value]

    def send_receive(self, worker: int, to: int, source: int, tensors: Sequence[Tensor]) -> Delivery:
        """Send copies of tensors to one peer, and return a handle for receiving matching tensors from another.

        Args:
            worker: The calling worker.
            to: The worker to send to.
            source: The worker to receive from, which must make the corresponding call.
            tensors: The tensors to send.
        """
        size = count_bytes(tensors)
        self.bytes[worker] += size
        with self._clock.lock:
            arrival_time = self._clock.now() if self.network is None else self.network.send(worker, to, size)[1]
            copies = TensorHandoff([tensor.clone() for tensor in tensors])
            self._mailboxes[worker, to].put((arrival_time, copies))
            incoming = self._mailboxes[source, worker]
        return Delivery(is_ready=incoming.has_arrived, wait=lambda: incoming.get().take(tensors[0].device))

    def wait_until(self, true: Callable[[], bool]) -> None:
        """Block until the predicate ``true`` holds. It is checked after every completed batch."""
        with self._clock.lock:
            while not true():
                self._clock.block(self)

    def on_batch_done(self) -> None:
        """Wake the threads blocked in `wait_until`, so that they check their predicates again."""
        with self._clock.lock:
            self._clock.wake(self)

    def leave(self) -> None:
        """Notify waiting threads that the calling thread has finished its last batch."""
        self.on_batch_done()


class PollingCollectives(Collectives):
    """The waiting operations of a worker process. They are all that an asynchronous method needs."""

    def wait_until(self, true: Callable[[], bool]) -> None:
        """Poll until the predicate ``true`` holds, because other processes cannot wake this thread."""
        while not true():
            self._clock.sleep(POLL_INTERVAL)

    def begin_all_reduce(self, worker: int, tensors: Sequence[Tensor | None], bucket: int | None = None) -> Reduction:
        self._check_is_alone()
        return super().begin_all_reduce(worker, tensors, bucket)

    def send_receive(self, worker: int, to: int, source: int, tensors: Sequence[Tensor]) -> Delivery:
        self._check_is_alone()
        return super().send_receive(worker, to, source, tensors)

    def _check_is_alone(self) -> None:
        if self._workers > 1:
            raise SetupError(
                "The method uses a collective, such as run.all_reduce, but its processes have no process group. "
                "Set synchronous = True in the method's class."
            )


class ProcessGroupCollectives(PollingCollectives):
    """Collective operations through ``torch.distributed``, for worker processes that share the run's memory."""

    def __init__(self, clock: Clock, network: Network | None, workers: int, memory: Memory) -> None:
        super().__init__(clock, network, workers, memory)
        self._last_send: dict[int, Any] = {}  # work handle by receiving rank

    def send_receive(self, worker: int, to: int, source: int, tensors: Sequence[Tensor]) -> Delivery:
        """Send tensors to rank ``to``, and return a handle for receiving matching tensors from rank ``source``."""
        self.bytes[worker] += count_bytes(tensors)
        delivery = receive_from_rank(source, tensors)
        if to in self._last_send:
            self._last_send[to].wait()

        chunks = [tensor.cpu().view(torch.uint8) for tensor in tensors]
        end_marker = torch.ones(1, dtype=torch.uint8)  # lets the receiver detect a complete message
        self._last_send[to] = dist.isend(torch.cat([*chunks, end_marker]), to)
        return delivery

    def leave(self) -> None:
        """Block until all of this rank's outgoing messages have been delivered."""
        for work in self._last_send.values():
            work.wait()

    def begin_all_reduce(self, worker: int, tensors: Sequence[Tensor | None], bucket: int | None = None) -> Reduction:
        """Start an asynchronous all-reduce. None entries are dropped, so they must be the same on every rank."""
        if bucket is not None:
            raise SetupError(
                f"begin_all_reduce(bucket={bucket}) needs all workers in one process. Omit bucket=, and start the "
                "all-reduces in the same order on every worker."
            )
        self.count_all_reduce(worker, count_bytes(tensors))
        return GroupReduction([tensor for tensor in tensors if tensor is not None], self._workers)

    def all_reduce[T: Tensor | None](self, worker: int, tensors: Sequence[T]) -> list[T]:
        """Return the mean of each tensor over all ranks, summed in ring order.

        A None entry counts as zeros. The result is None where every rank passed None.
        """
        contributors = torch.tensor([int(tensor is not None) for tensor in tensors])
        dist.all_reduce(contributors)
        if any(0 < count < self._workers for count in contributors.tolist()):  # a layer that only some batches use
            tensors = _fill_missing_with_zeros(tensors)

        means = iter(super().all_reduce(worker, tensors))
        return [tensor if tensor is None else next(means) for tensor in tensors]


def _fill_missing_with_zeros(tensors: Sequence[Any]) -> list[Any]:
    """Replace None with zeros wherever another rank has a tensor. All ranks must call this together."""
    metadata = torch.tensor([_encode_metadata(tensor) for tensor in tensors])
    dist.all_reduce(metadata, op=dist.ReduceOp.MAX)
    gpus = (tensor.device for tensor in tensors if tensor is not None and not tensor.is_cpu)
    gpu = next(gpus, torch.accelerator.current_accelerator())

    filled = []
    for tensor, (dtype_index, is_cpu, ndim, *shape) in zip(tensors, metadata.tolist()):
        dtype = DTYPES[dtype_index]
        if tensor is None and dtype is not None:
            tensor = torch.zeros(shape[:ndim], dtype=dtype, device="cpu" if is_cpu else gpu)
        filled.append(tensor)
    return filled


def _encode_metadata(tensor: Tensor | None) -> list[int]:
    """Describe a tensor as ``[index in DTYPES, is_cpu, ndim, *shape]``, zero-padded. None is all zeros."""
    if tensor is None:
        return [0] * (3 + MAX_DIMS)
    padding = [0] * (MAX_DIMS - tensor.dim())
    return [DTYPES.index(tensor.dtype), tensor.is_cpu, tensor.dim(), *tensor.shape, *padding]


class MultiNodeCollectives(ProcessGroupCollectives):
    """Collective operations for ranks that share no memory. Rank 0 schedules training rounds and broadcasts them.

    It schedules no round beyond the next evaluation, which may stop the run. ``evaluate_every`` is `Plan.every`.
    """

    def __init__(
        self,
        rank: int,
        clock: Clock,
        network: Network | None,
        workers: int,
        memory: Memory,
        evaluate_every: int | list[int] = 1,
    ) -> None:
        super().__init__(clock, network, workers, memory)
        self._rank = rank
        self._evaluate_every = evaluate_every
        self._scheduled: list[tuple[int, int]] = []

    def next_round(self, worker: int, budget: Budget, steps: Steps) -> tuple[int, int] | None:
        """Return the next training round as (index of its first batch, step count), or None if no rounds remain.

        Rank 0 schedules the rounds, so this call may block until rank 0 broadcasts more of them.
        """
        self._clock.check()
        if not self._scheduled:
            self._scheduled = self._broadcast_rounds(worker, budget, steps)
        return self._scheduled.pop(0) if self._scheduled else None

    def _broadcast_rounds(self, worker: int, budget: Budget, steps: Steps) -> list[tuple[int, int]]:
        rounds = torch.full((STEPS_PER_BROADCAST, 2), -1)
        if self._rank == 0:
            samples = budget.taken * budget.batch_size
            next_evaluation = find_next_evaluation(self._evaluate_every, samples)
            horizon = min(next_evaluation, samples + STEPS_PER_BROADCAST * self._workers * budget.batch_size)
            for index in range(STEPS_PER_BROADCAST):
                reserved = super().next_round(worker, budget, steps)
                if reserved is None:
                    break
                rounds[index] = torch.tensor(reserved)
                if budget.seconds is not None or budget.taken * budget.batch_size >= horizon:
                    break

        dist.broadcast(rounds, 0)
        return [(first, count) for first, count in rounds.tolist() if count > 0]

    def finish_round(self) -> bool:
        """Return True, because each rank adds the samples of a finished round to its own copy of the total."""
        return True
