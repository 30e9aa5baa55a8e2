"""The objects that a model's attributes refer to, and how they correspond between copies of that model."""

import copyreg
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterator
from enum import Enum, auto
from functools import cached_property, lru_cache, partial
from logging import Logger
from numbers import Number
from pathlib import PurePath
from types import BuiltinFunctionType, MethodType, ModuleType, NoneType, SimpleNamespace
from typing import Any

import torch
from torch import Tensor, UntypedStorage, nn

from .tensors import is_plain_tensor, is_view_of

Attribute = tuple[str, str]  # The name of a module, and that of one of its attributes.
Location = tuple[Any, ...]  # An attribute, followed by the indices, keys and names that lead to an object inside it.

MISSING: Any = object()  # The value of an attribute that does not exist.
LARGE_BYTES = 2**20  # Larger tensors and arrays take too long to copy for every batch.

# Returns the names in the __slots__ of a class and its bases.
list_slots: Callable[[type], list[str]] = lru_cache(maxsize=1024)(copyreg._slotnames)  # type: ignore[attr-defined]

# Each view has its own parameters, and its own versions of these methods.
NOT_STATE = {"_parameters", "forward", "flatten_parameters", "_compiled_call_impl"}

# The dicts and sets that every module has, most of them for hooks. PyTorch never replaces them.
TABLES = [key for key, value in vars(nn.Module()).items() if isinstance(value, (dict, set)) and key not in NOT_STATE]


class Kind(Enum):
    """The kinds of object that an attribute can refer to."""

    CONSTANT = auto()  # A number or a string, for example, which all copies of a model share.
    REFERENCE = auto()  # A function or a weak reference. It cannot change, but may refer to one copy of the model.
    GROUP = auto()  # A tuple, a bound method or a partial. It cannot change, but its members can.
    CONTAINER = auto()  # A list, deque, set or dict.
    OBJECT = auto()  # An object that consists of its attributes, such as a dataclass.
    TENSOR = auto()
    ARRAY = auto()  # From NumPy.
    OPAQUE = auto()  # An object whose state Python cannot see, such as a file or a random generator.


def classify(value: Any) -> Kind:
    """Return the kind of a value."""
    cls: Any = type(value)
    kind = _classify_class(cls)
    if kind is Kind.TENSOR and not is_plain_tensor(value):
        return Kind.OPAQUE
    if kind is Kind.ARRAY and value.dtype.hasobject:
        return Kind.OPAQUE
    return kind


@lru_cache(maxsize=1024)
def _classify_class(cls: Any) -> Kind:
    if issubclass(cls, (NoneType, Number, str, bytes, range, Enum, PurePath)):
        return Kind.CONSTANT
    if issubclass(cls, (type, ModuleType, Logger, torch.dtype, torch.device, torch.Size)):
        return Kind.CONSTANT
    if issubclass(cls, (frozenset, weakref.ref, *weakref.ProxyTypes)):
        return Kind.REFERENCE
    if issubclass(cls, tuple) or cls in (frozendict, MethodType, partial):
        return Kind.GROUP
    if issubclass(cls, (list, deque, set, dict)):
        return Kind.CONTAINER
    if issubclass(cls, Tensor):
        return Kind.TENSOR
    if (cls.__module__, cls.__name__) == ("numpy", "ndarray"):
        return Kind.ARRAY

    bases = set(cls.__mro__) - {object, SimpleNamespace}
    is_written_in_c = any(isinstance(vars(base).get("__new__"), BuiltinFunctionType) for base in bases)
    if not is_written_in_c and (has_dict(cls) or list_slots(cls)):
        return Kind.OBJECT
    return Kind.REFERENCE if issubclass(cls, Callable) else Kind.OPAQUE  # type: ignore[arg-type]


def has_dict(cls: type) -> bool:
    """Return whether the instances of a class have a ``__dict__``. Unlike ``hasattr``, this runs none of its code."""
    return cls.__dictoffset__ != 0


def get_attributes(owner: Any) -> dict[str, Any]:
    """Return a new dict with an object's attributes, including those in ``__slots__``."""
    attributes = dict(vars(owner)) if has_dict(type(owner)) else {}
    for name in list_slots(type(owner)):
        if hasattr(owner, name):
            attributes[name] = getattr(owner, name)
    return attributes


def set_attribute(owner: Any, name: str, value: Any) -> None:
    """Set an attribute without calling the code of the object's class."""
    if name in list_slots(type(owner)):
        object.__setattr__(owner, name, value)
    else:
        vars(owner)[name] = value


def get_members(value: Any) -> dict[Any, Any]:
    """Return the values directly inside a value, under keys that are the same in every copy of the model."""
    kind = classify(value)
    if kind is Kind.OBJECT:
        return get_attributes(value)
    if kind is Kind.GROUP:
        return dict(enumerate(split_group(value)))
    if kind is not Kind.CONTAINER:
        return {}

    members: dict[Any, Any] = get_attributes(value)  # A subclass can have attributes too.
    if isinstance(value, dict):
        members.update(enumerate(list(dict.values(value))))
    elif not isinstance(value, set):  # Two copies of a set can differ in their order.
        members.update(enumerate(list(value)))
    return members


def split_group(group: Any) -> list[Any]:
    """Return the members of a `Kind.GROUP`."""
    if isinstance(group, MethodType):
        return [group.__func__, group.__self__]
    if isinstance(group, partial):
        return [group.func, group.args, group.keywords]
    return list(group.values() if isinstance(group, frozendict) else group)


def rebuild_group(group: Any, members: list[Any]) -> Any:
    """Return a `Kind.GROUP` like the given one, but with other members."""
    if isinstance(group, MethodType):
        return MethodType(*members)
    if isinstance(group, partial):
        function, args, keywords = members
        return partial(function, *args, **keywords)
    if isinstance(group, frozendict):
        return frozendict(zip(group, members))
    if hasattr(type(group), "n_fields"):  # A tuple that is written in C, such as the result of Tensor.max().
        return type(group)(members)
    return tuple.__new__(type(group), members)


class ModelCopy:
    """A copy of a model, with the objects that it had before any pass. Create it before the first pass.

    Attributes:
        model: The model.
        modules: The modules whose attributes are visible to Python, by name.
        parts: All modules, parameters and buffers, by name.
        names: The name of each part, by its ``id``.
        originals: The parts and the objects inside the attributes, by their location. That of
            ``model.encoder.cache[0]`` is ``("encoder", "cache", 0)``, and that of a part is its name.
        locations: The location of each original, by its ``id``.
        holders: The ids of the originals that contained another original.
        storages: The storages that the original tensors had, apart from the parts.
    """

    def __init__(self, model: nn.Module) -> None:
        self.model = model
        self.modules = {name: module for name, module in model.named_modules() if not _is_compiled(module)}
        self.parts: dict[str, Any] = dict([*model.named_modules(), *model.named_parameters(), *model.named_buffers()])
        self.names = {id(part): name for name, part in self.parts.items()}

        self.originals: dict[Location, Any] = {}
        self.locations: dict[int, Location] = {}
        self._has_all_tables = False
        self._find_originals()

        inside = [value for value in self.originals.values() if id(value) not in self.names]
        self.holders = {id(value) for value in inside if self._holds_original(value)}
        self.storages = {value.untyped_storage() for value in inside if classify(value) is Kind.TENSOR}

    def iter_values(self) -> Iterator[tuple[Attribute, Any]]:
        """Yield each attribute with its current value."""
        for name, module in self.modules.items():
            for key, value in sorted(vars(module).items()):
                if key not in NOT_STATE:
                    yield (name, key), value

    def add_empty_tables(self) -> None:
        """Count the tables that were empty among the originals. Only a model that exchanges state needs that."""
        if not self._has_all_tables:
            for attribute, value in self.iter_values():
                if attribute[1] in TABLES:
                    self._add_original(attribute, value)
            self._has_all_tables = True

    def find_base(self, tensor: Tensor) -> Tensor | None:
        """Return the original tensor of which a new tensor is a view, as ``weight.T`` is of ``weight``, or None."""
        if id(tensor) in self.locations:
            return None
        candidates = self._tensors_by_storage.get(tensor.untyped_storage(), [])
        return next((base for base in candidates if is_view_of(tensor, base)), None)

    def _find_originals(self) -> None:
        for name, part in self.parts.items():
            self._add_original((name,), part)
        for attribute, value in self.iter_values():
            if is_empty_table(attribute, value):  # There are so many that they wait for `add_empty_tables`.
                continue
            for keys, member in walk(value, known=self.locations):
                self._add_original(attribute + keys, member)

    def _add_original(self, location: Location, value: Any) -> None:
        if id(value) not in self.locations:  # Several attributes may refer to it.
            self.originals[location] = value
            self.locations[id(value)] = location

    def _holds_original(self, value: Any) -> bool:
        members = get_members(value).values()
        return any(id(member) in self.locations for member in members)

    @cached_property
    def _tensors_by_storage(self) -> dict[UntypedStorage, list[Tensor]]:
        tensors = defaultdict(list)
        for value in list(self.originals.values()):
            if is_plain_tensor(value):
                tensors[value.untyped_storage()].append(value)
        return tensors


def is_empty_table(attribute: Attribute, value: Any) -> bool:
    """Return whether an attribute is one of the `TABLES`, and has no entries."""
    return attribute[1] in TABLES and not value


def _is_compiled(module: nn.Module) -> bool:
    """Return whether a module comes from TorchScript, or is the wrapper that ``torch.compile`` returns."""
    return isinstance(module, torch.jit.ScriptModule) or "_orig_mod" in module._modules


def walk(value: Any, known: Container[int]) -> Iterator[tuple[Location, Any]]:
    """Yield a value and each object inside it, with the keys that lead there. Constants are left out.

    Args:
        value: The value to search.
        known: The ids of objects that are yielded, but not searched.
    """
    pending: list[tuple[Location, Any]] = [((), value)]
    seen = set()
    for keys, value in pending:  # The list grows until it has everything.
        if id(value) in seen or classify(value) is Kind.CONSTANT:
            continue
        seen.add(id(value))
        members = {} if id(value) in known else get_members(value)
        for key, member in members.items():
            if classify(member) is not Kind.CONSTANT:
                pending.append(((*keys, key), member))
        yield keys, value
