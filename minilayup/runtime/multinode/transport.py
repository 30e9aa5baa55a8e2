"""Puts between replicas on different machines: the sender leaves a copy of the layer to the `Mesh`, and never waits.

A message is on its way until the receiver has merged it and said so.  While the last one of a layer to a peer is still
on its way, a new one is not sent: it is counted as skipped, its mass stays.  Masses travel with the layers.
"""

from __future__ import annotations

import random

import torch
from torch import Tensor

from ...gossip import Exchange, Message
from ...memory import Memory
from ...replica import Layer, Replica
from ...threads import Clock
from ..comm.gpu_transport import GPUPuts
from ..gpu.streams import Handed, SideStreams, is_gpu, synchronize, when_computed
from .mesh import Mesh
from .sockets import ANSWER, LAST, PUT, Frame

MERGING = -1  # whose side streams merge what comes: no worker's, for which the mesh's thread would have to wait


class Wire(GPUPuts):
    """The puts of one rank, and the merging of what its peers put.

    Attributes:
        replica: this rank's own; to be set before a peer may put.
    """

    def __init__(
        self,
        mesh: Mesh,
        clock: Clock,
        sides: SideStreams,
        exchange: Exchange,
        writers: int,
        memory: Memory,
    ) -> None:
        super().__init__(clock, sides, None, exchange, writers, memory)
        self._mesh, self.replica = mesh, None
        self._under_way: dict[tuple[int, int], Message] = {}  # (peer, layer)
        self._copies: dict[tuple[int, int], Tensor] = {}  # on the CPU, of what is on its way
        self._ended: set[int] = set()  # peers that put no more
        mesh.on |= {
            PUT: self._receive_put,
            ANSWER: self._receive_answer,
            LAST: lambda peer, frame: self._ended.add(peer),
        }

    replica: Replica | None

    def put(self, mine: Replica, theirs: Replica, layer: int, writer: int, chance: random.Random) -> None:
        self.send(theirs.worker, layer, writer)

    def send(self, j: int, layer: int, writer: int) -> None:
        """Have one layer of this rank's replica sent to rank j, as the exchange rule says.  Never waits."""
        assert self.replica is not None
        with self.sides(self.replica.worker, self.replica.device):
            self._send(j, self.replica.layers[layer], writer)

    def _send(self, j: int, mine: Layer, writer: int) -> None:
        layer = mine.index
        message = None if (j, layer) in self._under_way else self.exchange.send(self._mesh.rank, j, mine)
        if message is None:
            self.skipped[writer] += 1
            return
        copy = self._copies.get((j, layer))
        if copy is None:
            pinned = is_gpu(mine.flat.device)  # so that nobody waits for the copy but the mesh's thread
            copy = self._copies[j, layer] = torch.empty_like(message.flat, device="cpu", pin_memory=pinned)
        copy.copy_(message.flat, non_blocking=True)  # the sender goes on writing its layer
        self._under_way[j, layer] = message._replace(flat=copy)
        self.bytes[writer] += copy.nbytes
        self._mesh.send(j, Frame(PUT, layer, message.mass, as_bytes(copy), when_computed(mine.flat.device)))
        if j in self._mesh.lost:
            self.forget(j)

    def finish(self) -> None:
        """This rank puts no more: wait until all it has sent is merged, say so, and wait for the others to say so."""
        self._mesh.wait(lambda: not self._under_way)
        self._mesh.send_all(Frame(LAST))
        self._mesh.wait(lambda: self._ended >= set(self._mesh.living) - {self._mesh.rank})
        assert self.replica is not None
        synchronize([self.replica.device])

    def forget(self, peer: int) -> None:
        """A peer is lost, and what was on its way to it."""
        assert self.replica is not None
        for key in list(self._under_way):
            if key[0] == peer and (message := self._under_way.pop(key, None)) is not None:
                self.lost[self._courier] += 1
                self.exchange.lost(self.replica.worker, peer, self.replica.layers[key[1]], message)

    def _receive_put(self, peer: int, frame: Frame) -> None:
        mine, brought = self._layer(frame), Handed([as_flat(frame, self._layer(frame))])
        answer: memoryview | bytes = b""
        with self.sides(MERGING, mine.flat.device):
            message = Message(brought.take(mine.flat.device)[0], frame.mass)
            reply = self.exchange.receive(peer, self._mesh.rank, mine, message)
            self._merged(mine, self._courier)
            if reply is not None:
                self.bytes[self._courier] += reply.flat.nbytes
                answer = as_bytes(reply.flat.cpu())
        self._mesh.send(peer, Frame(ANSWER, frame.number, data=answer))

    def _receive_answer(self, peer: int, frame: Frame) -> None:
        if len(frame.data):
            mine, brought = self._layer(frame), Handed([as_flat(frame, self._layer(frame))])
            with self.sides(MERGING, mine.flat.device):
                self.exchange.settle(self._mesh.rank, peer, mine, Message(brought.take(mine.flat.device)[0]))
                self._merged(mine, self._courier)
        self._under_way.pop((peer, frame.number), None)

    def _layer(self, frame: Frame) -> Layer:
        assert self.replica is not None
        return self.replica.layers[frame.number]


def as_bytes(flat: Tensor) -> memoryview:
    """The bytes of a tensor on the CPU, which must stay as it is until they are sent."""
    return flat.view(torch.uint8).numpy().data


def as_flat(frame: Frame, layer: Layer) -> Tensor:
    """What a frame carries, as a tensor on the layer's device, over the frame's own bytes where that is the CPU."""
    return torch.frombuffer(frame.data, dtype=layer.flat.dtype).to(layer.flat.device)
