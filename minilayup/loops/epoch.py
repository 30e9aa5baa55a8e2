"""The iterator of `minilayup.layup.enumerate`, which calls ``on_step`` once for each step of DDP."""

import threading
from collections.abc import Callable, Iterator
from typing import Any

from tqdm import tqdm

from ..errors import ArgumentError
from .context import Update
from .epoch_batches import EpochBatches
from .epoch_checks import AccumulationCheck

EARLY_ON_STEP = (
    "A wrapper around the result of context.enumerate fetches batches ahead, so on_step runs before its step has been "
    "trained. Wrap the loader instead, as in context.enumerate(Prefetcher(loader), on_step=...)."
)


class Epoch:
    """One rank's progress through a call of `minilayup.layup.enumerate`.

    Args:
        batches: This rank's batches.
        check: The check of the loop's gradients.
        count_steps: Returns the number of optimizer steps that this rank has made.
        on_step: The loop's function for each step of DDP, or None.
        bar: A progress bar that follows DDP's steps, or None.
    """

    def __init__(
        self,
        batches: EpochBatches,
        check: AccumulationCheck,
        count_steps: Callable[[], int],
        on_step: Callable[[], object] | None,
        bar: tqdm | None,
    ) -> None:
        self._batches = batches
        self._check = check
        self._count_steps = count_steps
        self._on_step = on_step
        self._bar = bar
        self._accumulation = batches.accumulation
        self._done = batches.start  # The index up to which on_step has been called.
        self._reached = 0  # The end of the batches, once a rank has had all of its own.
        self._latest = (batches.start, 0)  # The end of the latest batch's step, and the count of steps before it.
        self._thread = threading.current_thread()
        self._fetching_thread = self._thread
        self._is_closed = False

    def iterate(self, before_start: Callable[[], None]) -> Iterator[tuple[int, Any]]:
        """Return the loop's iterator, which calls a function before it loads the first batch."""
        return SizedIterator(self._enumerate(before_start), self._batches)

    def _enumerate(self, before_start: Callable[[], None]) -> Iterator[tuple[int, Any]]:
        if self._has_ended():
            return
        before_start()
        self._check.observe_backward()
        for index, batch in self._batches.load(self._finish_steps_before, self._count_steps):
            self._latest = (index - index % self._accumulation + self._accumulation, self._count_steps())
            yield index, batch
            if self._has_ended():
                return
            if self._fetching_thread is self._thread:  # Another thread asks for batches in the middle of a step.
                self._check.after_batch(index)
        self._finish_steps_before(self._batches.end)
        self._advance(self.trained_position)
        self._reached = self._batches.end
        # A prefetcher still holds the last batch, unlike a loop that has skipped the first.
        if self._check.looks_ahead:
            self._check.observe_backward()
        if self._bar is not None:
            self._bar.close()

    def _has_ended(self) -> bool:
        """Record which thread asks for a batch, and return whether that is a prefetching one that comes too late."""
        if threading.current_thread() is not self._thread:
            self._fetching_thread = threading.current_thread()
        elif self._is_closed:
            raise ArgumentError(
                "This iterator has ended with its context, or when a later context.enumerate began. Iterate one at a "
                "time. To combine two loaders, pass one object that yields both batches."
            )
        return self._is_closed

    @property
    def position(self) -> int:
        """The index up to which ``on_step`` has been called, or the end once the loop has had all its batches."""
        return max(self._done, self._reached)

    @property
    def trained_position(self) -> int:
        """The end of the steps that are done. The latest batch's is, if the loop has stepped an optimizer since."""
        end, steps = self._latest
        return max(self._done, min(end, self._batches.end) if self._count_steps() > steps else 0)

    def before_update(self, update: Update) -> None:
        """Reject an update that has the wrong gradients, or for whose step ``on_step`` has already run."""
        is_prefetched = self._fetching_thread not in (self._thread, threading.current_thread())
        has_made_last_call = self._done == self._reached == self._batches.end
        is_after_last_call = has_made_last_call and self._check.looks_ahead and self._check.has_gradients
        if self._on_step is not None and (is_prefetched or is_after_last_call):
            raise ArgumentError(EARLY_ON_STEP)
        self._check.before_update(update)

    def finish(self, trained_position: int, position: int) -> None:
        """Catch up with the rank that has come farthest, and keep the rest of the epoch for a later call."""
        self._advance(trained_position)
        self._reached = position
        self.close(self.position)

    def close(self, position: int | None = None) -> None:
        """End the iterator, and remove all hooks. Without a position, the epoch cannot be continued."""
        self._is_closed = True
        self._check.close()
        self._batches.close(position)

    def _finish_steps_before(self, index: int) -> None:
        self._advance(index - index % self._accumulation)

    def _advance(self, position: int) -> None:
        """Call ``on_step`` for each step of DDP that begins before a position."""
        while self._done < position:
            rest = self._done % self._accumulation  # Not zero if this rank's batches have ended within a step.
            self._done = min(self._done - rest + self._accumulation, position)
            if self._bar is not None:
                self._bar.update(self._done - self._bar.n)
            if self._on_step is not None and not rest:
                self._on_step()


class SizedIterator(Iterator[tuple[int, Any]]):
    """An iterator with the length that it has with DDP, which loggers ask for. A rank may get more or fewer items."""

    def __init__(self, items: Iterator[tuple[int, Any]], batches: EpochBatches) -> None:
        self._items = items
        self._batches = batches

    def __next__(self) -> tuple[int, Any]:
        return next(self._items)

    def __len__(self) -> int:
        return len(self._batches)
