"""Noticing which attributes of a view's model a pass has changed, at a cost that is low enough for every batch."""

from dataclasses import dataclass, field
from typing import Any

from .attributes import LARGE_BYTES, MISSING, NOT_STATE, Attribute, Kind, ModelCopy, classify, is_empty_table, walk
from .snapshots import ContentSnapshot, Items

LARGE_ITEMS = 10_000  # More items than this take too long to compare for every batch.


@dataclass(eq=False)
class AttributeGroup:
    """Attributes that have objects in common, as when many modules refer to one configuration.

    Attributes:
        attributes: The attributes.
        objects: The objects inside them that can change, apart from the parts of the model.
        has_parts: Whether they refer to a module, parameter or buffer of the model, and so belong to one view.
    """

    attributes: set[Attribute]
    objects: list[Any] = field(default_factory=list)
    has_parts: bool = False


class ChangeDetector:
    """A detector of assignments to a model's attributes, and of changes to the objects that they had at the start.

    Attributes:
        large: The groups that are too large to compare or copy for every batch.
        untracked: The attributes that can change unnoticed. They include the large ones.
    """

    def __init__(self, copy: ModelCopy) -> None:
        self.large: list[AttributeGroup] = []
        self.untracked: set[Attribute] = set()
        self._copy = copy
        self._assigned = {name: dict(vars(module)) for name, module in copy.modules.items()}
        # A quick test for any assignment. Only then does the slower comparison with _assigned find the attributes.
        self._values = Items([vars(module).values() for module in copy.modules.values()])
        self._snapshots: dict[AttributeGroup, ContentSnapshot] = {}

        self._empty_tables = [value for attribute, value in copy.iter_values() if is_empty_table(attribute, value)]
        for group in _find_groups(copy):
            self._watch(group)

    def find_changes(self) -> set[Attribute]:
        """Return the attributes that have changed since the previous call."""
        changed = self._find_assignments() if self._values.have_changed() else set()
        for group, snapshot in self._snapshots.items():
            if snapshot.has_changed():
                snapshot.record()
                changed |= group.attributes

        if any(self._empty_tables):  # A pass has registered a hook, for example.
            changed |= self._watch_filled_tables()
        return changed

    def reset(self) -> None:
        """Forget the changes that have been made so far."""
        self.find_changes()

    def ignore_contents(self, attributes: set[Attribute]) -> None:
        """Stop looking inside some attributes, and inside the large ones. Assignments to them are still noticed."""
        for group in list(self._snapshots):
            if group.attributes <= attributes or group in self.large:
                del self._snapshots[group]

    def _watch(self, group: AttributeGroup) -> None:
        snapshot = ContentSnapshot(group.objects)
        self._snapshots[group] = snapshot
        exceeds_limit = snapshot.bytes > LARGE_BYTES or snapshot.items > LARGE_ITEMS
        is_large = exceeds_limit and not group.has_parts
        if is_large:
            self.large.append(group)
        elif snapshot.bytes:
            snapshot.include_values()
        if is_large or not snapshot.is_complete:
            self.untracked |= group.attributes

    def _watch_filled_tables(self) -> set[Attribute]:
        """Take a snapshot of each table that is no longer empty, and return those attributes."""
        filled = {id(table) for table in self._empty_tables if table}
        self._empty_tables = [table for table in self._empty_tables if id(table) not in filled]
        attributes = set()
        for attribute, value in self._copy.iter_values():
            if id(value) in filled:
                self._snapshots[AttributeGroup({attribute}, [value])] = ContentSnapshot([value])
                attributes.add(attribute)
        return attributes

    def _find_assignments(self) -> set[Attribute]:
        self._values.record()
        changed = set()
        for name, module in self._copy.modules.items():
            before = self._assigned[name]
            now = vars(module).copy()
            self._assigned[name] = now
            for key in before | now:
                if before.get(key, MISSING) is not now.get(key, MISSING) and key not in NOT_STATE:
                    changed.add((name, key))
        return changed


def _find_groups(copy: ModelCopy) -> list[AttributeGroup]:
    """Group the attributes that hold anything that can change."""
    groups: dict[int, AttributeGroup] = {}  # By the id of each object, and of each tensor's storage.
    known = set(copy.names)
    for attribute, value in copy.iter_values():
        if is_empty_table(attribute, value):
            continue
        group = AttributeGroup({attribute})
        for _, member in walk(value, known):
            if id(member) in copy.names:
                group.has_parts = True
            elif classify(member) not in (Kind.GROUP, Kind.REFERENCE):
                if id(member) not in known:
                    known.add(id(member))
                    group.objects.append(member)
                for key in list_ids(member):
                    group = _merge(group, groups.setdefault(key, group), groups)
    return list(dict.fromkeys(groups.values()))


def _merge(group: AttributeGroup, other: AttributeGroup, groups: dict[int, AttributeGroup]) -> AttributeGroup:
    """Move the contents of a group into another one, and return that."""
    if group is not other:
        other.attributes |= group.attributes
        other.objects += group.objects
        other.has_parts |= group.has_parts
        for member in group.objects:
            groups.update(dict.fromkeys(list_ids(member), other))
    return other


def list_ids(value: Any) -> list[int]:
    """Return the ``id`` of an object, and for a tensor also that of its storage, which its slices share."""
    if classify(value) is Kind.TENSOR:
        return [id(value), id(value.untyped_storage())]
    return [id(value)]
