"""The model state of each thread of a run. The averaged model gets that of the lowest surviving worker.

A thread's state is in the view of its latest forward pass. A thread that moves between views, as in PD-ASGD or a
pipeline, takes its state along, so that it counts every batch as a plain loop does.
"""

import threading
from collections import Counter
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn

from ...core.gpu import synchronize
from ...weights.replica import Replica
from ..scheduling.clocks import VirtualClock
from ..scheduling.threads import Clock, Program
from .changes import Copier, ModelCopy, Path, find_changes, transfer
from .encoding import Record, apply_record, encode

PASS_TIMEOUT = 60.0  # Seconds that a reader waits for the end of a forward pass, which may be hung.

Saved = dict[int, dict[str, Record | None]]  # By worker, then by `ModelStates` key. None is the initial state.


class ThreadState:
    """The model state of one thread, for the whole model or for one of its blocks.

    Args:
        initial: The model before training.
        is_virtual: Whether the thread can be suspended in a forward pass, so that a reader cannot wait for its end.

    Attributes:
        held: A copy of the state between two forward passes, or None as long as it is the initial one.
        view: The model of the view that has run the latest forward pass.
        lock: Lock that is held during a forward pass, whose temporary changes must not be read.
    """

    def __init__(self, initial: ModelCopy, is_virtual: bool) -> None:
        self.held: ModelCopy | None = None
        self.view: ModelCopy | None = None
        self.lock = threading.RLock()
        self._initial = initial
        self._is_virtual = is_virtual
        self._moves = False  # Whether the thread has used several views.
        self._passes = 0
        self._watched: set[Path] = set()  # The attributes that forward passes have changed.

    def run_forward(self, view: ModelCopy, compute: Callable[[], Tensor], is_read: bool) -> Tensor:
        """Run a forward pass on a view, and record its changes if another view, or with ``is_read`` a reader, may ask.

        Most models change nothing, so they are compared in pass 1 and when read, and with several views also in
        passes 2, 4, 8 and so on.
        """
        with self.lock:
            previous, self.view = self.view, view
            self._moves |= previous is not None and previous is not view
            self._passes += 1
            is_thorough = self._passes.bit_count() == 1
            if not (is_read and self._is_virtual) and not self._moves and self._passes > 1:
                return compute()
            if not (is_thorough or self._is_virtual or self.held):
                return compute()

            watched = None if is_thorough else self._watched
            if previous is None and self.held:  # The state comes from a checkpoint.
                self._watched.update(change.path[:2] for change in find_changes(self._initial, self.held))
            if previous is not view and self.held:
                Copier(self.held, view).apply(find_changes(view, self.held, self._watched.__contains__, watched))
            if self._moves:  # What a backward pass has changed stays with its view.
                self._record(self._is_unwatched, watched)
            loss = compute()
            self._watched.update(self._record(bool, watched))
            return loss

    def read(self) -> ModelCopy | None:
        """Return the state after the latest complete forward pass, or None if it is the initial one."""
        if self.view is None:
            return self.held
        is_locked = self.lock.acquire(blocking=False)
        if not is_locked and not self._is_virtual and (self.held or find_changes(self._initial, self.view)):
            is_locked = self.lock.acquire(timeout=PASS_TIMEOUT)
        if is_locked:
            try:
                synchronize([self.view.device])
                self._record(self._is_unwatched if self._moves else bool, None)
                synchronize([self.view.device])
            finally:
                self.lock.release()
        return self.held

    def _is_unwatched(self, path: Path) -> bool:
        return path not in self._watched

    def _record(self, select: Callable[[Path], bool], watched: set[Path] | None) -> list[Path]:
        """Copy the view's changes to `held`, and return the changed attributes."""
        assert self.view is not None
        changes = find_changes(self.held or self._initial, self.view, select, watched)
        if changes:
            self.held = self.held or self._initial.duplicate(self.view.device)
            Copier(self.view, self.held).apply(changes)
        return [change.path[:2] for change in changes]


class TrackedLoss:
    """The loss function of one view, which gives the view the calling thread's state. Call `attach` first."""

    def __init__(self, states: ModelStates, replica: Replica, loss: Callable[[nn.Module, Any], Tensor]) -> None:
        self._states = states
        self._layer = replica.layers[0].index
        self._device = replica.device
        self._is_first = replica.worker == 0
        self._loss = loss

    def attach(self, model: nn.Module, resized: Sequence[str]) -> None:
        """Take note of the view's model, and give it its own copy of the buffers that it will resize in place."""
        self._view = ModelCopy(model, self._device)
        for name in resized:
            owner, _, key = name.rpartition(".")
            model.get_submodule(owner)._buffers[key] = model.get_buffer(name).clone()

    def __call__(self, model: nn.Module, data: Any) -> Tensor:
        state = self._states.get_own(self._layer)
        return state.run_forward(
            self._view, lambda: self._loss(model, data), self._is_first and len(self._states.positions) > 1
        )


class ModelStates:
    """The `ThreadState` objects of a run.

    A worker's states have keys such as "0 4", for its first thread and the block of the model that starts at layer 4.

    Args:
        model: The model before training.
        clock: The run's clock.

    Attributes:
        positions: For each thread's index, its worker and its position among that worker's threads.
        device: The device for loaded states. The engine sets it.
        run_example: Function that returns the example for `apply_record`. The engine sets it.
    """

    device: torch.device
    run_example: Callable[[], ModelCopy]

    def __init__(self, model: nn.Module, clock: Clock) -> None:
        self._model = model
        self._clock = clock
        self._example: ModelCopy | None = None
        self._workers: dict[int, dict[str, ThreadState]] = {}
        self._by_thread: dict[tuple[int, int], ThreadState] = {}
        self.positions: dict[int, tuple[int, int]] = {}
        self._is_lost: Sequence[int] = ()
        self._sent: dict[ThreadState, ModelCopy] = {}

    @cached_property
    def initial(self) -> ModelCopy:
        """The model before training."""
        return ModelCopy(self._model)

    def assign(self, programs: Sequence[Program], is_lost: Sequence[int]) -> None:
        """Find the worker of each thread, given the run's flag for each worker that says whether it is lost."""
        self._is_lost = is_lost
        counts: Counter[int] = Counter()
        for program in programs:
            worker = program.worker % len(is_lost)
            self.positions[program.index] = worker, counts[worker]
            counts[worker] += 1

    def get_own(self, layer: int) -> ThreadState:
        """Return the calling thread's state for the block of the model that starts at a layer."""
        key = self._clock.program.index, layer
        if key not in self._by_thread:
            worker, position = self.positions.get(key[0], (0, key[0]))  # A benchmark does not call `assign`.
            self._by_thread[key] = self._get(worker, f"{position} {layer}")
        return self._by_thread[key]

    def _get(self, worker: int, key: str) -> ThreadState:
        state = ThreadState(self.initial, isinstance(self._clock, VirtualClock))
        return self._workers.setdefault(worker, {}).setdefault(key, state)

    def get_survivor(self) -> int | None:
        """Return the lowest worker that is not lost and has run a forward pass, if this process knows of one."""
        return min((worker for worker in list(self._workers) if not self._is_lost[worker]), default=None)

    def apply_to(self, model: nn.Module) -> nn.Module:
        """Give a new copy of the initial model the state of the lowest surviving worker, and return it."""
        states = self._workers.get(self.get_survivor(), {}).copy()  # type: ignore[arg-type]
        first_by_block = {key.split()[1]: key for key in sorted(states, key=lambda key: -int(key.split()[0]))}
        if changed := list(filter(None, (states[key].read() for key in first_by_block.values()))):
            target = ModelCopy(model)
            for held in changed:
                transfer(self.initial, held, target)
        return model

    def finish(self) -> None:
        """Record the final states, and release the views."""
        for state in self._by_thread.values():
            state.read()
            state.view = None

    def save(self, worker: int | None = None, is_update: bool = False) -> Saved:
        """Return the states of one or all workers as plain values and tensors.

        With ``is_update``, they hold only what has changed since the previous such call, so a log is sent just once.
        """
        workers = [each for each in list(self._workers) if worker in (None, each) and not self._is_lost[each]]
        return {w: {key: self._encode(s, is_update) for key, s in self._workers[w].copy().items()} for w in workers}

    def _encode(self, state: ThreadState, is_update: bool) -> Record | None:
        if (held := state.read()) is None:
            return None
        if not is_update:
            return encode(find_changes(self.initial, held), held)
        if state not in self._sent:
            self._sent[state] = self.initial.duplicate(held.device)
        changes = find_changes(self._sent[state], held)
        record = encode(changes, held)
        Copier(held, self._sent[state]).apply(changes)
        return record

    def load(self, saved: Saved, is_update: bool = False) -> None:
        """Adopt the result of `save`. Without ``is_update``, it replaces the states of the workers that it has."""
        for worker, records in saved.items():
            if not is_update:
                self._workers.pop(worker, None)
            for key, record in records.items():
                state = self._get(worker, key)
                if record is not None:
                    state.held = state.held or self.initial.duplicate(self.device)
                    apply_record(record, state.held, self._get_example)

    def _get_example(self) -> ModelCopy:
        # Ranks load the result at different times, and a loss may contain a collective. So they use their own state.
        trained = (state.held for state in self._by_thread.values() if state.held)
        self._example = self._example or next(trained, None) or self.run_example()
        return self._example
