"""Changes to a model's state as text and tensors, for checkpoints and other processes. Decoding runs no stored code.

The text is JSON. A number, string, bool or None stands for itself, and any other value is a list that starts with a
tag. Tensors of one shape and dtype are stacked, because a log can have millions. The tags are part of the checkpoint
format.

The text cannot hold a class or a function. They come from an *example*, a copy of the model that has run one batch.
"""

import json
from base64 import b64decode, b64encode
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from pathlib import PosixPath
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from ...core.gpu import is_gpu
from ...core.support.model_state.attributes import MISSING, Location, get_attributes, set_attribute
from ...core.support.model_state.tensors import is_plain_tensor
from ...errors import warn
from .changes import GENERATORS, RESOURCES, Change, ChangeCopier, ComparableCopy, PartName, has_attributes, list_hooks

Record = dict[str, Any]


def _index_by_name(*classes: type) -> dict[str, Any]:
    return {cls.__name__: cls for cls in classes}


_JSON_TYPES = {type(None), bool, int, float, str}
_TEXT_TYPES = _index_by_name(complex, Decimal, Fraction, torch.device, PosixPath, date, datetime)
_SEQUENCES = _index_by_name(list, tuple, set, frozenset, torch.Size, bytes, bytearray)
_MAPPINGS = _index_by_name(dict, OrderedDict, Counter)
_FACTORIES = _index_by_name(int, float, list, set, dict)


def encode(changes: list[Change], source: ComparableCopy) -> Record:
    """Convert the changes that were found in ``source`` to a dict of text and CPU tensors."""
    groups: dict[tuple[Any, ...], tuple[int, list[Tensor]]] = {}
    enclosing: set[int] = set()

    def convert(value: Any) -> Any:
        cls = type(value)
        if cls in _JSON_TYPES:
            return value
        if part := value if cls is PartName else source.keys.get(id(value)):
            return ["part", part.name]
        if is_plain_tensor(value):
            key = (value.shape, value.dtype, value.device, cls is not Tensor, value.requires_grad and value.is_leaf)
            index, tensors = groups.get(key) or groups.setdefault(key, (len(groups), []))
            tensors.append(value)
            return ["tensor", index]
        if id(value) in enclosing:  # A reference cycle, or an object that has occurred before.
            return ["other", _get_name(value)]
        enclosing.add(id(value))
        node = convert_object(value, cls, cls.__name__)
        if node[0] != "object":
            enclosing.remove(id(value))
        return node

    def convert_object(value: Any, cls: type, name: str) -> list[Any]:
        if isinstance(value, (np.ndarray, np.generic)) and value.dtype.kind not in "OV":
            return [
                "array",
                value.dtype.str,
                value.shape,
                b64encode(value.tobytes()).decode(),
                isinstance(value, np.generic),
            ]
        if _TEXT_TYPES.get(name) is cls:
            return ["text", name, str(value)]
        if cls is torch.dtype:
            return ["dtype", str(value).removeprefix("torch.")]
        if isinstance(value, dict):
            factory = getattr(value.default_factory, "__name__", None) if isinstance(value, defaultdict) else None
            return ["dict", name, [[convert(key), convert(item)] for key, item in list(value.items())], factory]
        if issubclass(cls, (deque, *_SEQUENCES.values())):
            return ["items", name, list(map(convert, list(value))), getattr(value, "maxlen", None)]
        if isinstance(value, Enum):
            return ["enum", name, convert(value.value)]
        if cls in GENERATORS:
            return ["generator", name, convert(GENERATORS[cls][0](value))]
        if has_attributes(value):
            return ["object", name, {key: convert(item) for key, item in get_attributes(value).items()}]
        return ["other", _get_name(value)]

    rows = [
        [kind, list(map(convert, location)), len(list_hooks(value)) if kind == "hooks" else convert(value)]
        for kind, location, value in changes
    ]
    with torch.no_grad():
        stacks = [torch.stack(tensors).cpu() for _, tensors in groups.values()]
    # A tensor that was on the model's device follows the model to another one.
    flags = [[device == source.device or device.type != "cpu", *others] for _, _, device, *others in groups]
    return {"changes": json.dumps(rows), "tensors": stacks, "flags": flags, "device": str(source.device)}


def _get_name(value: Any) -> str:
    """Return the name of a function, or of another value's class."""
    return str(value.__name__ if callable(value) and hasattr(value, "__name__") else type(value).__name__)


def apply_record(record: Record, target: ComparableCopy, get_example: Callable[[], ComparableCopy]) -> None:
    """Make the changes of the result of `encode` to a copy of the model, and warn about those that cannot be made."""
    decoder = _Decoder(record, target, get_example)
    copier = ChangeCopier(target, target)
    changes = []  # The copier knows values by their id, so they must stay alive.
    for kind, keys, node in json.loads(record["changes"]):
        location = tuple(decoder.decode_key(key) for key in keys)
        if kind == "hooks":
            decoder.copy_hooks(location, node)
            continue
        value = decoder.decode(node, location)
        changed = location if kind in ("extend", "refill", "copy") else location[:-1]
        if value is MISSING or target.find(changed) is MISSING:
            decoder.lost.append(location)
        else:
            changes.append(Change(kind, location, value))
            copier.apply(changes[-1:])
    if decoder.lost:
        name = ".".join(decoder.lost[0][:2]).lstrip(".")
        warn(
            f"Training has changed the model's '{name}' in a way that cannot pass through a checkpoint or to another "
            "process, so that change is lost. Use tensors, numbers, strings and containers of them, or create the "
            "object in __init__."
        )


def _wrap_tensor(values: Tensor, is_parameter: bool, requires_grad: bool) -> Tensor:
    return nn.Parameter(values, requires_grad) if is_parameter else values.requires_grad_(requires_grad)


class _Decoder:
    """The reader of one record. ``lost`` collects the locations of the values that it cannot rebuild."""

    def __init__(self, record: Record, target: ComparableCopy, get_example: Callable[[], ComparableCopy]) -> None:
        self.lost: list[Location] = []
        self._target = target
        self._get_example = get_example
        self._source_device = record.get("device")
        self._tensors = []
        for stack, (is_on_device, *flags) in zip(record["tensors"], record["flags"]):
            tensors = stack.to(target.device if is_on_device else "cpu", copy=True).unbind()
            self._tensors.append(iter([_wrap_tensor(t.detach(), *flags) for t in tensors] if any(flags) else tensors))

    def decode_key(self, node: Any) -> Any:
        return PartName(node[1]) if isinstance(node, list) and node[0] == "part" else self.decode(node, ("",))

    def copy_hooks(self, location: Location, count: int) -> None:
        example = self._get_example()
        module = example.modules.get(location[0])
        if module is not None and len(list_hooks(module)) == count:
            ChangeCopier(example, self._target).apply([Change("hooks", location, module)])
        else:
            self.lost.append(location)

    def decode(self, node: Any, location: Location) -> Any:
        """Return the value of a node, or `MISSING`."""
        match node:
            case ["tensor", index]:
                return next(self._tensors[index])
            case ["part", name]:
                return self._target.parts.get(name, MISSING)
            case ["array", dtype, shape, data, is_scalar]:
                array = np.frombuffer(bytearray(b64decode(data)), dtype).reshape(shape)
                return array[()] if is_scalar else array
            case ["text", "device", text] if text == self._source_device or is_gpu(torch.device(text)):
                return self._target.device  # Like the tensors, it follows the model.
            case ["text", name, text]:
                return getattr(_TEXT_TYPES[name], "fromisoformat", _TEXT_TYPES[name])(text)
            case ["dtype", name]:
                return next(value for key, value in vars(torch).items() if key == name and type(value) is torch.dtype)
            case ["items", name, nodes, maxlen]:
                items = [self._decode_item(item, (*location, index)) for index, item in enumerate(nodes)]
                if name == "deque":
                    return deque(items, maxlen)
                return _SEQUENCES[name](items) if name in _SEQUENCES else self._imitate("items", name, items, location)
            case ["dict", name, pairs, factory]:
                entries = {}
                for key_node, item in pairs:  # Tensors must be read in the order in which they were written.
                    key = self._decode_item(key_node, location)
                    entries[key] = self._decode_item(item, (*location, key))
                if name == "defaultdict" and factory in _FACTORIES:
                    return defaultdict(_FACTORIES[factory], entries)
                return _MAPPINGS[name](entries) if name in _MAPPINGS else self._imitate("dict", name, entries, location)
            case ["object", name, nodes]:
                attributes = {key: self.decode(item, (*location, key)) for key, item in nodes.items()}
                return self._imitate("object", name, attributes, location)
            case ["enum" | "generator" as tag, name, state]:
                return self._imitate(tag, name, self.decode(state, location), location)
            case ["other", name]:
                example = self._find_example(name, location)
                if not callable(example) and not isinstance(example, (Tensor, *RESOURCES)):
                    self.lost.append(location)  # It has the value of the example's batch at best.
                return example
        return node

    def _decode_item(self, node: Any, location: Location) -> Any:
        if (value := self.decode(node, location)) is not MISSING:
            return value
        self.lost.append(location)
        return None

    def _imitate(self, tag: str, name: str, contents: Any, location: Location) -> Any:
        """Return a value with the decoded contents and the class that the example has at a location, or `MISSING`."""
        if (example := self._find_example(name, location)) is MISSING:
            return MISSING
        match tag:
            case "enum":
                return type(example)(contents)
            case "items":
                return getattr(example, "_make", type(example))(contents)
            case "generator":
                GENERATORS[type(example)][1](example, contents)
            case "dict":
                example.clear()
                for key, item in contents.items():
                    example[key] = item
            case "object":
                for key, value in contents.items():
                    if value is MISSING:
                        self.lost.append(location)
                    else:
                        set_attribute(example, key, value)
        return example

    def _find_example(self, name: str, location: Location) -> Any:
        """Return a copy of the example's value at a location, if it has this name. An item stands for later ones."""
        example = self._get_example()
        value = example.parts.get(location[0], MISSING)
        for key in location[1:]:
            owner, value = value, example.get(value, key)
            if value is MISSING and isinstance(owner, (list, deque, dict)) and owner:
                value = next(reversed(owner.values() if isinstance(owner, dict) else owner))
        if name not in (_get_name(value), type(value).__name__):
            return MISSING
        return ChangeCopier(example, self._target)(value)
