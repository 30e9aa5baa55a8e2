"""The attributes that belong to one thread, and follow it from view to view."""

import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from torch import Tensor

from .attributes import Attribute, Kind, ModelCopy, classify
from .changes import ChangeDetector, has_same_values
from .copier import Copier


class ViewState:
    """The model of one view.

    Attributes:
        copy: The model.
        detector: The detector of its changes.
        owner: A weak reference to the `ThreadState` that has used the view last, or None.
    """

    def __init__(self, copy: ModelCopy) -> None:
        self.copy = copy
        self.detector = ChangeDetector(copy)
        self.owner: weakref.ref[ThreadState] | None = None


class ThreadState:
    """The attributes that one thread's forward passes have left, as they would in a plain loop.

    If the thread moves between views, it saves its attributes after each forward pass, and copies them to the next
    view. What only backward passes change stays with each view. The views share a large attribute, as they share the
    buffers, unless the first pass has changed it.

    Args:
        create_copy: Function that returns a copy of the model before training. It may share the parameters and buffers.

    Attributes:
        lock: Lock that is held during a forward pass, whose temporary changes must not be read.
        view: The view of the latest forward pass, or None.
        saved: A copy of the attributes between two forward passes, or None if none has been needed.
        is_saving: Whether every forward pass updates ``saved``. Otherwise, the attributes are only in ``view``.
    """

    copier = Copier

    def __init__(self, create_copy: Callable[[], ModelCopy]) -> None:
        self.lock = threading.RLock()
        self.view: ViewState | None = None
        self.saved: ModelCopy | None = None
        self.is_saving = False
        self._create_copy = create_copy
        self._by_forward: set[Attribute] = set()  # The attributes that forward passes have changed.
        self._by_backward: set[Attribute] = set()  # Those that have changed between a view's forward passes.
        self._uncertain: set[Attribute] = set()  # Those that may have changed unnoticed.
        self._large: set[Attribute] = set()

    def run_forward(self, view: ViewState, compute: Callable[[], Tensor]) -> Tensor:
        """Give a view the thread's attributes, and run a forward pass on it."""
        owner = None if view.owner is None else view.owner()
        if owner is not None and owner is not self:
            self._take_over(view, owner)

        with self.lock:
            if view is self.view and not self.is_saving:  # The usual case, with one view per thread.
                return compute()
            if owner is self and not (self._by_forward or self._by_backward or self._uncertain):
                return self._run_stateless(view, compute)

            self._by_backward |= view.detector.find_changes()
            if view is not self.view:
                self._move_to(view)
            loss = self._compute_on(view, compute)
            self._by_forward |= view.detector.find_changes()
            view.detector.ignore_contents(self._by_forward | self._large)
            if self.is_saving or self._by_forward:
                self._save(view)
            return loss

    @contextmanager
    def read(self) -> Iterator[ModelCopy | None]:
        """Wait for the end of a forward pass, and yield a model with the thread's attributes, or None."""
        with self.lock:
            if self.view is None:
                yield self.saved
            elif self.is_saving:
                self._save_backward_changes(self.view)
                yield self.saved
            else:
                yield self.view.copy

    def leave(self) -> None:
        """Stop using the current view, after saving what only that view has."""
        with self.lock:
            if self.view is not None and not self.is_saving:
                self._uncertain |= self.view.detector.find_changes()  # Either kind of pass may have made these.
                self._save(self.view)
            self.view = None
            self.is_saving = True

    def _compute_on(self, view: ViewState, compute: Callable[[], Tensor]) -> Tensor:
        self.view = None  # A reader gets the saved attributes meanwhile.
        loss = compute()
        self.view = view
        return loss

    def _run_stateless(self, view: ViewState, compute: Callable[[], Tensor]) -> Tensor:
        """Run a pass of a model that has changed nothing so far. It needs one comparison, and no copy."""
        loss = self._compute_on(view, compute)
        if changes := view.detector.find_changes():
            self._uncertain |= changes  # The view's previous backward pass may have made them.
            self._save(view)
        return loss

    def _take_over(self, view: ViewState, owner: ThreadState) -> None:
        """Prepare to use a view in which another thread has left its attributes."""
        if owner.view is view:
            with owner.lock:
                if owner.view is view:
                    owner.leave()
        self.leave()
        self._by_forward |= owner._by_forward
        self._uncertain |= owner._uncertain
        if self.saved is None and owner.saved is not None:
            self.saved = self._create_copy()

    def _move_to(self, view: ViewState) -> None:
        if self.view is not None:
            self.leave()
        view.owner = weakref.ref(self)
        self._uncertain |= view.detector.unreadable
        self._large.update(view.detector.large)

        attributes = self._by_forward | (self._uncertain - self._by_backward)
        if attributes and self.saved is not None:
            self.copier(self.saved, view.copy).copy_attributes(attributes, shared=self._large - self._by_forward)
            view.detector.find_changes()  # These changes are not the forward pass's.

    def _save(self, view: ViewState) -> None:
        attributes = self._by_forward | self._by_backward | self._uncertain
        if not attributes:
            return
        if self.saved is None:
            self.saved = self._create_copy()
            self._by_forward |= _compare_large_attributes(view, self.saved)
        self.copier(view.copy, self.saved).copy_attributes(attributes, shared=self._large - self._by_forward)

    def _save_backward_changes(self, view: ViewState) -> None:
        self._by_backward |= view.detector.find_changes()
        if attributes := self._by_backward - self._by_forward:
            self.saved = self.saved or self._create_copy()
            self.copier(view.copy, self.saved).copy_attributes(attributes, shared=self._large)


def _compare_large_attributes(view: ViewState, initial: ModelCopy) -> set[Attribute]:
    """Return the large attributes whose tensors or arrays differ from their initial values."""
    changed = set()
    for attribute, objects in view.detector.large.items():
        for value in objects:
            location = view.copy.locations.get(id(value), ())
            has_numbers = classify(value) in (Kind.TENSOR, Kind.ARRAY) and location in initial.originals
            if has_numbers and not has_same_values(value, initial.originals[location]):
                changed.add(attribute)
    return changed
