"""The output of a sampler for one epoch, in a compact form that the ranks can exchange."""

import io
import pickle
from array import array
from collections.abc import Iterable
from dataclasses import dataclass
from types import BuiltinFunctionType, FunctionType, SimpleNamespace
from typing import Any

import numpy
import torch
from torch import Tensor

from ..errors import ArgumentError


@dataclass
class BatchList:
    """A sequence of batches of sample indices, each of which is pickled. An integer takes five bytes instead of 40.

    Attributes:
        data: The pickles.
        offsets: Where each pickle begins in ``data``, and where the last one ends.
        globals: The classes and functions of this rank's own batches, by name. Unpickling can call no others.
    """

    data: memoryview
    offsets: memoryview
    globals: dict[str, Any]

    @classmethod
    def collect(cls, batches: Iterable[Any]) -> BatchList:
        """Store everything that a sampler yields."""
        data = bytearray()
        offsets = array("q", [0])
        pickler = _BatchPickler(data)
        for batch in batches:
            pickler.dump(batch)
            pickler.clear_memo()
            offsets.append(len(data))
        return cls(memoryview(data), memoryview(offsets), pickler.globals)

    def decode_peer(self, data: bytes, offsets: bytes) -> BatchList:
        """Return another rank's list, given the bytes of its ``data`` and ``offsets``."""
        return BatchList(memoryview(data), memoryview(offsets).cast("q"), self.globals)

    def __len__(self) -> int:
        return len(self.offsets) - 1

    def __getitem__(self, index: int) -> Any:
        data = self.data[self.offsets[index] : self.offsets[index + 1]]
        return _BatchUnpickler(data, self.globals).load()


class _BatchPickler(pickle.Pickler):
    def __init__(self, data: bytearray) -> None:
        super().__init__(SimpleNamespace(write=data.extend), protocol=4)
        self.globals: dict[str, Any] = {}

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, numpy.integer):  # NumPy's own method is several times slower.
            return type(value), (int(value),)
        if isinstance(value, Tensor):  # A slice of a permutation would include the whole permutation.
            return _make_tensor, (value.tolist(), str(value.dtype).removeprefix("torch."))
        if isinstance(value, (type, FunctionType, BuiltinFunctionType)) and value is not _find_global:
            name = f"{value.__module__}.{value.__qualname__}"
            if self.globals.setdefault(name, value) is not value:
                raise ArgumentError(f"The sampler yields several objects named {name}. Yield plain indices instead.")
            return _find_global, (name,)
        return NotImplemented


class _BatchUnpickler(pickle.Unpickler):
    def __init__(self, data: memoryview, known: dict[str, Any]) -> None:
        super().__init__(io.BytesIO(data))
        self._known = known

    def find_class(self, module: str, name: str) -> Any:
        return lambda name: _find_global(name, self._known)  # A `_BatchPickler` refers to no other function directly.


def _find_global(name: str, known: dict[str, Any]) -> Any:
    if name not in known:
        raise ArgumentError(f"Only another rank's sampler yields {name}. Make all samplers yield the same types.")
    return known[name]


def _make_tensor(values: Any, dtype: str) -> Tensor:
    return torch.tensor(values, dtype=getattr(torch, dtype), device="cpu")
