"""The model state of each thread of a run. The averaged model gets that of the lowest surviving worker.

A thread's state is in the view of its latest forward pass. A thread that moves between views, as in PD-ASGD or a
pipeline, takes its state along, so that it counts every batch as a plain loop does.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property, partial
from typing import Any, cast

import torch
from torch import Tensor, nn

from ...core.gpu import synchronize
from ...core.support.model_state.tracking import ThreadState, ViewState
from ...weights.hooks import is_own_hook
from ...weights.replica import Replica
from ..scheduling.clocks import VirtualClock
from ..scheduling.threads import Clock, Program
from .changes import HOOK_TABLES, ChangeCopier, ComparableCopy, DeviceCopier, find_changes
from .encoding import Record, apply_record, encode

PASS_TIMEOUT = 60.0  # Seconds that a reader waits for the end of a forward pass, which may be hung.

Key = tuple[int, int]  # A thread's position among those of its worker, and the first layer of its block of the model.
Saved = dict[int, dict[str, Record | None]]  # By worker, then by a `Key` such as "0 4". None is the initial state.


class _ViewCopier(DeviceCopier):
    """A copier between views, each of which keeps the hooks that the runtime has added to it."""

    def _fill(self, result: Any, container: Any) -> None:
        if self.source.locations.get(id(container), ("",))[-1] not in HOOK_TABLES:
            return super()._fill(result, container)
        own = {key: hook for key, hook in result.items() if is_own_hook(hook)}
        others = {key: self(hook) for key, hook in list(container.items()) if not is_own_hook(hook)}
        result.clear()
        result.update(own | others)


class ResumableThreadState(ThreadState):
    """The core's state of one thread, which can also come from a checkpoint and be read without waiting.

    Args:
        initial: The model before training.
        device: The device that the thread computes on.
        timeout: Seconds that a reader waits for the end of a forward pass.
    """

    copier = _ViewCopier
    saved: ComparableCopy | None

    def __init__(self, initial: ComparableCopy, device: torch.device, timeout: float) -> None:
        super().__init__(partial(initial.duplicate, device))
        self._initial = initial
        self._device = device
        self._timeout = timeout
        self._is_loaded = False

    def load(self, record: Record, get_example: Callable[[], ComparableCopy]) -> None:
        """Make the changes of a record to the saved state."""
        self.saved = self.saved or self._initial.duplicate(self._device)
        self._is_loaded = True
        apply_record(record, self.saved, get_example)

    def _move_to(self, view: ViewState) -> None:
        if self._is_loaded:
            self._is_loaded = False
            self._classify_loaded_changes(view)
        self._device = cast(ComparableCopy, view.model_copy).device
        super()._move_to(view)

    def _classify_loaded_changes(self, view: ViewState) -> None:
        """Note the attributes in a checkpoint, which does not say what kind of pass has changed them."""
        assert self.saved is not None
        large = set().union(*(group.attributes for group in view.detector.large))
        for change in find_changes(self._initial, self.saved):
            name, key = change.location[:2]
            if change.kind == "hooks":
                self._uncertain.update((name, table) for table in HOOK_TABLES)
            elif key == "_buffers" or (name, key) in large:  # Later passes would not reveal it.
                self._by_forward.add((name, key))
            else:
                self._uncertain.add((name, key))

    @contextmanager
    def read(self) -> Iterator[Any]:
        """Yield a model with the state after the latest complete forward pass, or None if it is the initial one."""
        saved = self.saved
        is_locked = self.lock.acquire(blocking=False)
        if not is_locked and self._timeout and (saved is not None or self._has_view_changed()):
            is_locked = self.lock.acquire(timeout=self._timeout)
        if not is_locked:
            yield saved
            return
        try:
            synchronize([self._device])
            with super().read() as model:
                yield model
            synchronize([self._device])
        finally:
            self.lock.release()

    def _has_view_changed(self) -> bool:
        view: Any = self.view
        return view is not None and bool(find_changes(self._initial, view.model_copy))


class TrackedLoss:
    """The loss function of one view, which gives the view the calling thread's state. Call `attach` first."""

    def __init__(self, states: ModelStates, replica: Replica, loss: Callable[[nn.Module, Any], Tensor]) -> None:
        self._states = states
        self._layer = replica.layers[0].index
        self._device = replica.device
        self._loss = loss

    def attach(self, model: nn.Module, resized: Sequence[str]) -> None:
        """Take note of the view's model, and give it its own copy of the buffers that it will resize in place."""
        copy = ComparableCopy(model, self._device)
        for name in resized:
            owner, _, key = name.rpartition(".")
            model.get_submodule(owner)._buffers[key] = model.get_buffer(name).clone()
        self._view = ViewState(copy)

    def __call__(self, model: nn.Module, data: Any) -> Tensor:
        state = self._states.get_own(self._layer, self._device)
        with state.around_forward(self._view):
            return self._loss(model, data)


class ModelStates:
    """The `ResumableThreadState` objects of a run.

    Args:
        model: The model before training.
        clock: The run's clock.

    Attributes:
        device: The device for loaded states. The engine sets it.
        run_example: Function that returns the example for `apply_record`. The engine sets it.
    """

    device: torch.device
    run_example: Callable[[], ComparableCopy]

    def __init__(self, model: nn.Module, clock: Clock) -> None:
        self._model = model
        self._clock = clock
        self._example: ComparableCopy | None = None
        self._workers: dict[int, dict[Key, ResumableThreadState]] = {}
        self._by_thread: dict[tuple[int, int], ResumableThreadState] = {}
        self._positions: dict[int, tuple[int, int]] = {}  # For each thread's index, its worker and its position there.
        self._is_lost: Sequence[int] = ()
        self._sent: dict[ResumableThreadState, ComparableCopy] = {}

    @cached_property
    def initial(self) -> ComparableCopy:
        """The model before training."""
        return ComparableCopy(self._model)

    def assign(self, programs: Sequence[Program], is_lost: Sequence[int]) -> None:
        """Find the worker of each thread, given the run's flag for each worker that says whether it is lost."""
        self._is_lost = is_lost
        counts: Counter[int] = Counter()
        for program in programs:
            worker = program.worker % len(is_lost)
            self._positions[program.index] = worker, counts[worker]
            counts[worker] += 1

    def get_own(self, layer: int, device: torch.device) -> ResumableThreadState:
        """Return the calling thread's state for the block of the model that starts at a layer."""
        thread = self._clock.program.index
        if (thread, layer) not in self._by_thread:
            worker, position = self._positions.get(thread, (0, thread))  # A benchmark does not call `assign`.
            state = self._by_thread[thread, layer] = self._get(worker, (position, layer), device)
            # An evaluation cannot wait for a thread that the virtual clock has suspended in a forward pass.
            state.is_saving = isinstance(self._clock, VirtualClock) and worker == 0 and len(self._positions) > 1
        return self._by_thread[thread, layer]

    def _get(self, worker: int, key: Key, device: torch.device) -> ResumableThreadState:
        state = ResumableThreadState(self.initial, device, 0 if isinstance(self._clock, VirtualClock) else PASS_TIMEOUT)
        return self._workers.setdefault(worker, {}).setdefault(key, state)

    def get_survivor(self) -> int | None:
        """Return the lowest worker that is not lost and has run a forward pass, if this process knows of one."""
        return min((worker for worker in list(self._workers) if not self._is_lost[worker]), default=None)

    def apply_to(self, model: nn.Module) -> nn.Module:
        """Give a new copy of the initial model the state of the lowest surviving worker, and return it."""
        states = self._workers.get(self.get_survivor(), {}).copy()  # type: ignore[arg-type]
        first_by_block = {layer: states[position, layer] for position, layer in sorted(states, reverse=True)}
        target = None
        for state in first_by_block.values():
            with state.read() as source:
                if source is not None and (changes := find_changes(self.initial, source)):
                    target = target or ComparableCopy(model)
                    ChangeCopier(source, target).apply(changes)
        return model

    def finish(self) -> None:
        """Save the final states, and release the views."""
        for state in self._by_thread.values():
            with state.read() as source:
                if source is not None and find_changes(self.initial, source):
                    state.leave()
                else:
                    state.view = state.saved = None

    def save(self, worker: int | None = None, is_update: bool = False) -> Saved:
        """Return the states of one or all workers as plain values and tensors.

        With ``is_update``, they hold only what has changed since the previous such call, so a log is sent just once.
        """
        saved: Saved = {}
        for index, states in self._workers.copy().items():
            if worker in (None, index) and not self._is_lost[index]:
                saved[index] = {f"{key[0]} {key[1]}": self._encode(states[key], is_update) for key in list(states)}
        return saved

    def _encode(self, state: ResumableThreadState, is_update: bool) -> Record | None:
        before = self._sent.get(state, self.initial) if is_update else self.initial
        with state.read() as source:
            if source is None or not (changes := find_changes(before, source)):
                return None
            record = encode(changes, source)
            if is_update:
                if state not in self._sent:
                    self._sent[state] = self.initial.duplicate(source.device)
                ChangeCopier(source, self._sent[state]).apply(changes)
            return record

    def load(self, saved: Saved, is_update: bool = False) -> None:
        """Adopt the result of `save`. Without ``is_update``, it replaces the states of the workers that it has."""
        for worker, records in saved.items():
            if not is_update:
                self._workers.pop(worker, None)
            for key, record in records.items():
                position, layer = map(int, key.split())
                state = self._get(worker, (position, layer), self.device)
                if record is not None:
                    state.load(record, self._get_example)

    def _get_example(self) -> ComparableCopy:
        # Ranks load the result at different times, and a loss may contain a collective. So they use their own state.
        trained = (state.saved for state in self._by_thread.values() if state.saved)
        self._example = self._example or next(trained, None) or self.run_example()
        return self._example
