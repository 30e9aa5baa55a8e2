"""The state that lets an asynchronous pipeline keep its staleness across a checkpoint."""

from collections.abc import Iterator
from contextlib import contextmanager

from ...runtime.scheduling.budget import Batch
from ...weights.memory import Memory
from ...weights.replica import Layer


class StaleWeights:
    """The earlier versions of a block's weights that the first forward passes after a checkpoint read.

    In a full pipeline, batch t + staleness reads the weights from before the update of batch t. A checkpoint drains the
    pipeline, which applies that update early. Without these copies, frequent saving would make training synchronous.

    Args:
        layers: The block's layers.
        thread: Index of the thread that updates them.
        staleness: Number of updates between a batch's forward and backward passes.
        memory: Allocator for the copies.
    """

    def __init__(self, layers: list[Layer], thread: int, staleness: int, memory: Memory) -> None:
        self._layers = layers
        self._thread = thread
        self._staleness = staleness
        self._readers = memory.integers(staleness)  # Index of the batch that reads each copy, or 0 if it is unused.
        self._versions = [memory.integers(len(layers)) for _ in range(staleness)]
        self._flats = [[memory.zeros_like(layer.flat) for layer in layers] for _ in range(staleness)]

    def save(self, batch: Batch) -> None:
        """Copy the weights before the update of a batch that leaves the draining pipeline."""
        last_reader = batch.index + self._staleness
        first_reader = last_reader if batch.index else 1  # The batches that fill the pipeline all read version 0.
        for reader in range(first_reader, last_reader + 1):
            slot = reader % self._staleness
            self._readers[slot] = reader
            for index, layer in enumerate(self._layers):
                self._flats[slot][index].copy_(layer.flat)
                self._versions[slot][index] = layer.writes[self._thread]

    @contextmanager
    def restored(self, batch: Batch) -> Iterator[None]:
        """Temporarily load the weights that were saved for a batch's forward pass, if there are any."""
        is_saved = batch.index > 0 and batch.index in self._readers
        if is_saved:
            self._swap(batch.index % self._staleness)
        try:
            yield
        finally:
            if is_saved:
                self._swap(batch.index % self._staleness)

    def _swap(self, slot: int) -> None:
        versions = self._versions[slot]
        for index, (layer, saved) in enumerate(zip(self._layers, self._flats[slot])):
            current = layer.flat.clone()
            layer.flat.copy_(saved)
            saved.copy_(current)
            layer.writes[self._thread], versions[index] = versions[index], layer.writes[self._thread]
