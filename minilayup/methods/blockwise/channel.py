"""One-way connections between blocks, which move tensors between GPUs, count bytes and simulate the run's `Link`."""

import threading
from collections import deque
from collections.abc import Callable
from typing import Any

from torch import Tensor

from ...data.batches import map_tensors, tensors
from ...runtime.comm.links import Mailbox
from ...runtime.gpu.streams import TensorHandoff, is_gpu
from ...runtime.run import Run
from ...runtime.scheduling.budget import Batch


def hand_off[Item](run: Run, item: Item) -> Callable[[], Item]:
    """Return a function with which another block gets an item's tensors, on its device and in order on its stream."""
    if not is_gpu(run.device(0)):
        return lambda: item
    handoff = TensorHandoff(tensors(item))

    def receive() -> Item:
        moved = iter(handoff.take(run.device(run.clock.program.worker)))
        received: Item = map_tensors(lambda _: next(moved), item)
        return received

    return receive


class Channel(Mailbox):
    """A FIFO queue from one block's thread to another's. A message can be received once it has crossed the link.

    A message's tensors, which may be nested in tuples, lists and dicts, arrive on the receiver's device.

    Args:
        run: The current run.
        receiver: Index of the receiving block.
        capacity: Number of messages that may wait at the receiver before the sender pauses, which keeps a fast block
            from running ahead. Messages in transit do not count. With None, the sender never waits.
    """

    def __init__(self, run: Run, receiver: int, capacity: int | None = None) -> None:
        super().__init__(run.clock)
        self._run = run
        self._receiver = receiver
        self._capacity = capacity
        self._busy_until = 0.0  # End of the last transmission.

    def transmit(self, size: int) -> float:
        """Count ``size`` bytes, queue them on the link, and return the clock time at which they arrive."""
        self._run.transport.bytes[self._clock.program.index] += size
        network = self._run.network
        if network is None:
            return 0.0
        self._busy_until, arrival = network.send(self._clock.program.worker, self._receiver, size)
        return arrival

    @property
    def is_transmitting(self) -> bool:
        """Whether the last message is still waiting for or passing through a network interface."""
        return self._busy_until > self._clock.now()

    def send(self, item: Any, size: int) -> None:
        """Send a message of ``size`` bytes without waiting for it to arrive."""
        receive = hand_off(self._run, item)
        self._run.charge_send(size)
        if self._capacity:
            self._clock.sleep_until(self._busy_until)  # Messages must not pile up in front of a slow link either.
        with self._clock.lock:
            if self._capacity and self.has_arrived(self._capacity):
                self._clock.block(self)  # Only until the next `get`, so that the link does not run empty.
            self.put((self.transmit(size), receive))

    def get(self) -> Any:
        """Wait for the next message and return it."""
        receive = super().get()
        return receive()


class LatestValue:
    """A tensor that a block keeps sending to the block before it, which uses the latest version that has arrived.

    A version is not sent while the previous one is being transmitted, so that a slow link builds up no backlog.

    Args:
        run: The current run.
        shape: Shape of the float32 tensor.
        block: Index of the sending block.

    Attributes:
        value: The last version sent, which is checkpointed. Write the initial value to it before the threads start.
    """

    def __init__(self, run: Run, shape: tuple[int, ...], block: int) -> None:
        self.value = run.memory.zeros(shape, device=run.device(block))
        self._run = run
        self._link = Channel(run, block - 1)
        self._lock = threading.Lock()
        self._initial: TensorHandoff | None = None
        self._arrived: deque[tuple[int, TensorHandoff]] = deque(maxlen=2)  # With the indices of their batches.

    def put(self, batch: Batch, tensor: Tensor) -> None:
        """Send the version that was computed for a batch. Do not modify the tensor afterward."""
        self._copy_initial().take(None)  # The receiver's stream may still be making that copy.
        self.value.copy_(tensor)
        if self._link.is_transmitting:
            return
        handoff = TensorHandoff([tensor])
        self._run.charge_send(tensor.nbytes)

        def deliver() -> None:
            with self._lock:
                self._arrived.append((batch.index, handoff))

        clock = self._run.clock
        if (delay := self._link.transmit(tensor.nbytes) - clock.now()) > 0:
            clock.call_later(delay, deliver)
        else:
            deliver()

    def get(self, batch: Batch) -> Tensor:
        """Return the latest version from before a batch, on the calling block's device. This never blocks."""
        # A GPU sends a version before it has computed it. Using that of the same batch would stall the pipeline.
        with self._lock:
            earlier = [handoff for index, handoff in self._arrived if index != batch.index]
        handoff = earlier[-1] if earlier else self._copy_initial()
        tensor: Tensor = handoff.take(self._run.device(self._run.clock.program.worker))[0]
        return tensor

    def _copy_initial(self) -> TensorHandoff:
        """Copy ``value`` on first use, because a checkpoint is loaded only after construction."""
        with self._lock:
            if self._initial is None:
                self._initial = TensorHandoff([self.value.clone()])
            return self._initial
