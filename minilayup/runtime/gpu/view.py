"""A view on a GPU, where a pass is not computed but launched, see `minilayup.runtime.gpu.streams`."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from ...budget import Batch
from ...data.batches import map_tensors
from ...view import View
from .streams import SideStreams, Streams, synchronize, torch_of, wait_for, when_computed

__all__ = ["GPU", "GPUView", "Launches", "SideStreams", "synchronize"]


class Launches:
    """Batches whose loss nobody has looked at yet, for each program of a run.

    Whoever reads a loss waits for the GPU.  So a program asks for that of its last batch when it has launched the next
    one, which the GPU has to compute meanwhile.
    """

    def __init__(self) -> None:
        self._launched: dict[int, deque[tuple[GPUView, Batch, Callable[[], float]]]] = defaultdict(deque)

    def add(self, view: GPUView, batch: Batch, loss: Callable[[], float]) -> None:
        """Both passes of a batch are launched.  ``loss`` waits for them."""
        own = self._launched[view.program.index]
        own.append((view, batch, loss))
        if len(own) > 1:
            self._ask(own)

    def finish(self, program: int) -> None:
        """A program has had its last batch: ask for the losses that are left."""
        while own := self._launched[program]:
            self._ask(own)

    def _ask(self, launched: deque[tuple[GPUView, Batch, Callable[[], float]]]) -> None:
        view, batch, loss = launched.popleft()
        view.observer.known(view, batch, loss())


class OnGPUs:
    """What a run has on its GPUs.

    Attributes:
        streams: deals out streams.
        launches: batches whose loss is not known yet.
        sides: where the workers' puts are launched; a batch begins when those of the last one are done.

    Args:
        in_order: whether puts are to be computed in the order in which they are launched.
    """

    def __init__(self, in_order: bool = False) -> None:
        self.streams, self.launches = Streams(), Launches()
        self.sides = SideStreams(self.streams, in_order)


class GPUView(View):
    """A view with a stream of its own.

    Args:
        shared: with the other views of the run.  The others are those of `View`.
    """

    def __init__(self, shared: OnGPUs, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.device = self.replica.device
        self._torch, self._shared = torch_of(self.device), shared
        self.stream = shared.streams.new(self.device)

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Inside, a pass is launched: after what the program has launched, and before what it launches next."""
        program = self._torch.current_stream(self.device)
        self.stream.wait_stream(program)
        # Each operation of a backward pass runs on its forward operation's stream, the hooks too; but only in the
        # context of the stream where backward() is called may its gradients be used without waiting for them.
        # Otherwise all backward passes are launched by one thread of autograd's for each GPU, one after the other.
        with self._torch.stream(self.stream), torch.autograd.set_multithreading_enabled(False):
            yield
        program.wait_stream(self.stream)

    def wrap(self, kind: Callable[..., Callable[[Any], Tensor]]) -> None:
        with self.computing():  # DDP keeps the nodes that add up gradients, which belong to a stream
            super().wrap(kind)

    def forward(self, batch: Batch) -> Tensor:
        with self.computing():
            wait_for(self._shared.sides.of(self.replica.worker), self.device)
            return super().forward(replace(batch, data=map_tensors(self._here, batch.data)))

    def backward(self, loss: Any) -> None:
        with self.computing():
            super().backward(loss)

    def _here(self, tensor: Tensor) -> Tensor:
        tensor = tensor.to(self.device)
        tensor.record_stream(self.stream)  # its memory must not be used anew before we are done with it
        return tensor

    def know(self, batch: Batch) -> None:
        """Nobody knows the loss yet: see `_written`."""

    def _written(self) -> None:
        assert self.batch is not None
        self._shared.launches.add(self, self.batch, self._number())
        super()._written()

    def _number(self) -> Callable[[], float]:
        """The batch's loss, for when somebody asks."""
        # Copied into pinned memory, so that nobody waits before asking: the next batch can be launched meanwhile.
        copies = [torch.empty_like(part, device="cpu", pin_memory=True) for part in self._losses]
        for copy, part in zip(copies, self._losses):
            copy.copy_(part, non_blocking=True)
        there = when_computed(self.device)

        def known() -> float:
            there()
            return sum(copy.item() for copy in copies) / len(copies)

        return known

    def seconds(self) -> float:
        """When the stream is done, on the clock on the wall: the processor's time says nothing about the GPU's."""
        self.stream.synchronize()
        return time.perf_counter()


GPU = GPUView  # its name in notebooks that were handed out
