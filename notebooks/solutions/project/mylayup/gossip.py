"""Part 4: layer-wise gossip.

An exchange has two messages. The request carries the sender's weights. The peer moves halfway to them, and replies with
its change, which the sender subtracts. Both only add to their weights, so no update is lost.

Each message is a header with its kind and parameter index, followed by a tensor. One thread sends and one receives. The
receiving thread never blocks on a send, so two ranks cannot wait for each other.
"""

import queue
import random
import threading
from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import Tensor, nn

from .layerwise import LayerwiseTrainer
from .sync import broadcast_parameters

REQUEST, REPLY, STOP = range(3)
HEADER_TAG, TENSOR_TAG = range(2)


class GossipTrainer(LayerwiseTrainer):
    """A layer-wise trainer that averages each updated layer with a random peer, without waiting for it."""

    def __init__(self, model: nn.Module, loss_fn: Callable[..., Tensor], lr: float, momentum: float) -> None:
        broadcast_parameters(model)
        super().__init__(model, loss_fn, lr, momentum)
        self.group = dist.new_group(backend="gloo")
        # Barriers stay out of the threads' group. On GPUs, one in the default group could block their kernels.
        self.barrier_group = dist.new_group(backend="gloo")
        self.rank = dist.get_rank()
        self.peers = [rank for rank in range(dist.get_world_size()) if rank != self.rank]
        self.random = random.Random(self.rank)
        self.peer: int | None = None

        self.lock = threading.Condition()  # Guards the weights and `pending`.
        self.pending: dict[int, int] = {}  # The peer of each parameter's unfinished exchange.
        self.outbox: queue.SimpleQueue[tuple[int, int, int, Tensor | None]] = queue.SimpleQueue()
        loops = (self.send_loop, self.receive_loop) if self.peers else ()
        self.threads = [threading.Thread(target=loop, daemon=True) for loop in loops]
        for thread in self.threads:
            thread.start()

    def step(self, inputs: Tensor, targets: Tensor) -> None:
        """Train on one batch."""
        self.peer = self.random.choice(self.peers) if self.peers else None
        super().step(inputs, targets)

    def on_gradient(self, index: int, parameter: Tensor) -> None:
        """Update a parameter and start its exchange, unless the previous one is unfinished."""
        with self.lock:
            super().on_gradient(index, parameter)
            if self.peer is not None and index not in self.pending:
                self.pending[index] = self.peer
                self.outbox.put((self.peer, REQUEST, index, parameter.data.clone()))

    def on_request(self, peer: int, index: int, theirs: Tensor) -> None:
        """Move a parameter halfway to a peer's copy, and reply with the change."""
        weights = self.parameters[index].data
        with self.lock:
            midpoint = weights + (theirs - weights) / 2
            change = midpoint - weights  # The change after rounding, which conserves the sum in bfloat16 too.
            # Two crossed exchanges would swap the copies instead of averaging them, so the higher rank declines.
            if self.pending.get(index) == peer and self.rank > peer:
                change.zero_()
            weights += change
            self.outbox.put((peer, REPLY, index, change))

    def on_reply(self, index: int, change: Tensor) -> None:
        """Finish an exchange with the opposite of the peer's change."""
        with self.lock:
            self.parameters[index].data.sub_(change)
            del self.pending[index]
            self.lock.notify()

    def send_loop(self) -> None:
        """Send the queued messages, up to and including a stop message."""
        while True:
            peer, kind, index, tensor = self.outbox.get()
            dist.send(torch.tensor([kind, index]), peer, self.group, tag=HEADER_TAG)
            if kind == STOP:
                return
            dist.send(tensor.cpu(), peer, self.group, tag=TENSOR_TAG)

    def receive_loop(self) -> None:
        """Handle the messages of all peers until a stop message arrives."""
        header = torch.empty(2, dtype=torch.int64)
        while True:
            peer = dist.recv(header, None, self.group, tag=HEADER_TAG)
            kind, index = header.tolist()
            if kind == STOP:
                return
            tensor = torch.empty_like(self.parameters[index], device="cpu")
            dist.recv(tensor, peer, self.group, tag=TENSOR_TAG)
            tensor = tensor.to(self.parameters[index].device)
            if kind == REQUEST:
                self.on_request(peer, index, tensor)
            else:
                self.on_reply(index, tensor)

    def close(self) -> None:
        """Wait for all ranks and exchanges to finish, and remove the hooks and threads."""
        super().close()
        with self.lock:
            self.lock.wait_for(lambda: not self.pending)
        dist.barrier(self.barrier_group)  # Every request now has its reply, so no message is in transit.

        # Only a message ends a blocked recv, so each rank stops the receiving thread of the next one.
        self.outbox.put(((self.rank + 1) % dist.get_world_size(), STOP, 0, None))
        for thread in self.threads:
            thread.join()
        dist.barrier(self.barrier_group)  # Closing a connection would fail a recv that still waits on another rank.
        dist.destroy_process_group(self.group)
        dist.destroy_process_group(self.barrier_group)
