"""The attributes that belong to one thread, and follow it from view to view."""

import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from .attributes import Attribute, Kind, Location, ModelCopy, classify
from .changes import AttributeGroup, ChangeDetector, list_ids
from .copier import Copier
from .tensors import are_identical


class ViewState:
    """The model of one view. In this file, ``view`` always means such an object.

    Attributes:
        model_copy: The model.
        detector: The detector of its changes.
        owner: A weak reference to the `ThreadState` that has used the view last, or None.
    """

    def __init__(self, model_copy: ModelCopy) -> None:
        self.model_copy = model_copy
        self.detector = ChangeDetector(model_copy)
        self.owner: weakref.ref[ThreadState] | None = None


class ThreadState:
    """The attributes that one thread's forward passes have left, as they would in a plain loop.

    As long as the thread uses one view, its attributes are simply in that view. Once it moves between views, it saves
    them after each forward pass, and restores them in the next view. That needs only the attributes that change.

    Args:
        create_copy: Function that returns a copy of the model before training. It may share the parameters and buffers.

    Attributes:
        lock: Lock that is held during a forward pass, whose temporary changes must not be read.
        view: The view of the latest forward pass, or None.
        saved: A copy of the attributes between two forward passes, or None if none has been needed.
        is_saving: Whether every forward pass updates ``saved``.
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
        self._uncertain: set[Attribute] = set()  # Those that a forward pass may have changed.
        self._large: dict[int, AttributeGroup] = {}  # The group of each object that is too large to copy, by its id.
        self._large_locations: dict[int, Location] = {}  # A copy that shares such an object treats it as an original.
        self._known_views: weakref.WeakSet[ViewState] = weakref.WeakSet()

    def around_forward(self, view: ViewState) -> AbstractContextManager[Any]:
        """Return a context for a forward pass, which gives a view the thread's attributes."""
        # This needs no lock. Other threads change these values only to take over the view, which is in use here.
        keeps_view = view is self.view and not self.is_saving
        return self.lock if keeps_view else self._track_forward(view)

    def get_latest(self) -> ModelCopy | None:
        """Return the model that has the thread's attributes, or None if they are the initial ones."""
        view = self.view
        return self.saved if view is None or self.is_saving else view.model_copy

    @contextmanager
    def read(self) -> Iterator[ModelCopy | None]:
        """Yield the result of `get_latest` between two forward passes, with the latest changes of a backward pass."""
        with self.lock:
            if self.view is not None and self.is_saving:
                self._by_backward |= self.view.detector.find_changes()
                self._save(self.view, self._by_backward - self._by_forward)
            yield self.get_latest()

    def leave(self) -> None:
        """Stop using the current view, after saving what only that view has."""
        with self.lock:
            if self.view is not None and not self.is_saving:
                self._uncertain |= self.view.detector.find_changes()  # Either kind of pass may have made these.
                self._save_all(self.view)
            self.view = None
            self.is_saving = True

    # Forward passes. Each runs at the `yield` in `_compute_on`.

    @contextmanager
    def _track_forward(self, view: ViewState) -> Iterator[None]:
        owner = None if view.owner is None else view.owner()
        if owner is not None and owner is not self:
            self._take_over(view, owner)

        with self.lock:
            is_stateless = not (self._by_forward or self._by_backward or self._uncertain)
            if is_stateless and owner is self:
                yield from self._run_stateless(view)
            else:
                yield from self._run_stateful(view)

    def _run_stateful(self, view: ViewState) -> Iterator[None]:
        """Restore the attributes, run a pass, find out what it has changed, and save that."""
        self._by_backward |= view.detector.find_changes()
        if view is not self.view:
            self._move_to(view)
        yield from self._compute_on(view)
        self._by_forward |= view.detector.find_changes()
        view.detector.ignore_contents(self._by_forward)  # Further changes to them would tell nothing new.
        if self.is_saving or self._by_forward:
            self._save_all(view)

    def _run_stateless(self, view: ViewState) -> Iterator[None]:
        """Run a pass of a model that has changed nothing so far. It needs one comparison, and no copy."""
        yield from self._compute_on(view)
        if changes := view.detector.find_changes():
            self._uncertain |= changes  # The view's previous backward pass may have made them.
            self._save_all(view)

    def _compute_on(self, view: ViewState) -> Iterator[None]:
        self.view = None  # A reader gets the saved attributes meanwhile.
        yield
        self.view = view

    # Moving between views

    def _take_over(self, view: ViewState, owner: ThreadState) -> None:
        """Prepare to use a view in which another thread has left its attributes."""
        if owner.view is view:
            with owner.lock:
                if owner.view is view:  # The owner may have moved on while this thread waited.
                    owner.leave()
        self.leave()

        # Whatever the owner has changed must get this thread's value, which may be the initial one.
        self._by_forward |= owner._by_forward
        self._uncertain |= owner._uncertain
        if self.saved is None and owner.saved is not None:
            self.saved = self._create_copy()

    def _move_to(self, view: ViewState) -> None:
        """Leave the current view, and restore the saved attributes in another one."""
        if self.view is not None:
            self.leave()
        view.owner = weakref.ref(self)
        if view not in self._known_views:
            self._add_view(view)

        stays_with_view = self._by_backward - self._by_forward  # The next view needs its own backward pass's changes.
        attributes = (self._by_forward | self._uncertain) - stays_with_view
        if attributes and self.saved is not None:
            self._copy(self.saved, view.model_copy, attributes)
            view.detector.reset()

    def _add_view(self, view: ViewState) -> None:
        """Note the untracked attributes of a view that is new to the thread, and its large objects."""
        self._known_views.add(view)
        self._uncertain |= view.detector.untracked
        for group in view.detector.large:
            for value in group.objects:
                location = view.model_copy.locations.get(id(value), ())
                self._add_large(value, location, group)
                if self.saved is not None and location in self.saved.originals:  # It will take the view's place.
                    self._add_large(self.saved.originals[location], location, group)
        view.model_copy.locations.update(self._large_locations)

    def _add_large(self, value: Any, location: Location, group: AttributeGroup) -> None:
        self._large.update(dict.fromkeys(list_ids(value), group))
        self._large_locations[id(value)] = location

    def _save_all(self, view: ViewState) -> None:
        self._save(view, self._by_forward | self._by_backward | self._uncertain)

    def _save(self, view: ViewState, attributes: set[Attribute]) -> None:
        if not attributes:
            return
        if self.saved is None:
            self.saved = self._create_copy()
            self.saved.locations.update(self._large_locations)
            self._by_forward |= _compare_large_attributes(view, self.saved)
        self._copy(view.model_copy, self.saved, attributes)

    def _copy(self, source: ModelCopy, target: ModelCopy, attributes: set[Attribute]) -> None:
        copier = self.copier(source, target, self._is_shared if self._large else None)
        copier.copy_attributes(attributes)

    def _is_shared(self, value: Any) -> bool:
        """Return whether a value belongs to a large group that seems constant. If it does change, nothing is lost."""
        group = self._large.get(list_ids(value)[-1])
        return group is not None and group.attributes.isdisjoint(self._by_forward)


def _compare_large_attributes(view: ViewState, initial: ModelCopy) -> set[Attribute]:
    """Return the large attributes whose tensors or arrays differ from their initial values."""
    changed = set()
    for group in view.detector.large:
        for value in group.objects:
            location = view.model_copy.locations.get(id(value), ())
            initial_value = initial.originals.get(location)
            is_comparable = classify(value) in (Kind.TENSOR, Kind.ARRAY) and type(initial_value) is type(value)
            if is_comparable and not are_identical(value, initial_value):
                changed |= group.attributes
    return changed
