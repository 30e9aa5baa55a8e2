"""All-reduce between threads: every worker contributes tensors, waits for the others and receives the means.

The tensors pass between threads in a `TensorHandoff`, which matters only on GPUs. On the CPU, its ``take`` returns the
tensors as they are.
"""

from collections.abc import Sequence
from functools import reduce
from itertools import islice

import torch
from torch import Tensor

from .gpu import TensorHandoff
from .hooks import Grads
from .replica import Layer
from .threads import ThreadGroup
from .view import View


class AllReduce:
    """One all-reduce. Each worker calls `add` and then `get_means`. The last worker to call `add` does the work."""

    def __init__(self, threads: ThreadGroup, workers: int) -> None:
        self._threads = threads
        self._workers = workers
        self._inputs: dict[int, TensorHandoff] = {}
        self._devices: dict[int, torch.device | None] = {}
        self._means: TensorHandoff | None = None

    def add(self, worker: int, tensors: Sequence[Tensor | None]) -> bool:
        """Contribute a worker's tensors, and return whether it was the last. The caller holds the group's lock."""
        present = [tensor for tensor in tensors if tensor is not None]
        device = present[0].device if present else None
        self._devices[worker] = device
        self._inputs[worker] = TensorHandoff(tensors)
        if len(self._inputs) < self._workers:
            return False

        inputs = []
        for index in range(self._workers):  # In worker order, so that rounding does not depend on the order of arrival.
            handoff = self._inputs.pop(index)
            inputs.append(handoff.take(device))
        self._means = TensorHandoff(self._average(inputs))
        self._threads.wake(self)
        return True

    def get_means(self, worker: int) -> list[Tensor | None]:
        """Wait for all workers, and return the means on the device of this worker's tensors."""
        with self._threads.lock:
            while self._means is None:
                self._threads.block(self)
        return self._means.take(self._devices[worker])

    def _average(self, inputs: list[list[Tensor | None]]) -> list[Tensor | None]:
        means: list[Tensor | None] = []
        for tensors in zip(*inputs, strict=True):
            present = [tensor for tensor in tensors if tensor is not None]
            if present:
                total = reduce(torch.add, present)
                means.append(total / self._workers)  # None counts as zeros.
            else:
                means.append(None)
        return means


class Bucket:
    """A collection of the gradients of one backward pass, so that a single all-reduce can average them all."""

    def __init__(self, layers: Sequence[Layer]) -> None:
        self._layers = layers
        self._grads: dict[Layer, Grads] = {}

    def add(self, view: View, layer: Layer, grads: Grads) -> None:
        """Store a layer's gradients. This has the signature of an ``on_layer`` callback."""
        self._grads[layer] = grads

    def take(self) -> Grads:
        """Empty the bucket, and return one entry for each parameter of the model."""
        grads = []
        for layer in self._layers:
            grads += self._grads.pop(layer, [None] * len(layer.tensors))  # The batch may not have used the layer.
        return grads

    def split(self, grads: Grads) -> dict[Layer, Grads]:
        """Undo `take`: group a list with one entry for each parameter by layer."""
        remaining = iter(grads)
        by_layer = {}
        for layer in self._layers:
            by_layer[layer] = list(islice(remaining, len(layer.tensors)))
        return by_layer
