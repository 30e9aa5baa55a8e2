"""Batches and errors as bytes, for the way from a loading process to a training thread."""

import io
import pickle
from collections.abc import Sequence
from multiprocessing.reduction import ForkingPickler
from typing import Any

import torch
from torch._utils import ExceptionWrapper
from torch.storage import UntypedStorage
from torch.utils.data._utils.pin_memory import pin_memory

from ..host.code_pickler import CodePickler

# Copying a smaller tensor is faster than sharing it, and does not keep a file descriptor open while the batch lives.
SHARE_ABOVE_BYTES = 2**17


def encode(value: Any, classes: Sequence[type]) -> bytes:
    """Pickle a value, with its large tensors in shared memory. That is freed only if `decode` is called once.

    Args:
        value: A batch or an `ExceptionWrapper`.
        classes: Classes that cannot be imported, such as those of a notebook. The receiver has its own list of them.
    """
    file = io.BytesIO()
    _Pickler(file, classes).dump(value)
    return file.getvalue()


def decode(message: bytes, classes: Sequence[type], is_pinned: bool = False) -> Any:
    """Unpickle the result of `encode`. With ``is_pinned``, copy it to pinned memory as a ``DataLoader`` does."""
    value = _Unpickler(io.BytesIO(message), classes).load()
    return pin_memory(value) if is_pinned else value


def unwrap(value: Any) -> Any:
    """Return a decoded value, or raise the exception that it holds, with the original traceback in its message."""
    if isinstance(value, ExceptionWrapper):
        value.reraise()
    return value


class _Pickler(CodePickler):
    def __init__(self, file: io.BytesIO, classes: Sequence[type]) -> None:
        self.dispatch_table = {**ForkingPickler(file).dispatch_table, **CodePickler.dispatch_table}
        super().__init__(file)  # reads the dispatch table
        self._positions = {id(cls): position for position, cls in enumerate(classes)}

    def persistent_id(self, obj: Any) -> int | None:
        return self._positions.get(id(obj))

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, UntypedStorage) and obj.device.type == "cpu" and 0 < obj.nbytes() <= SHARE_ABOVE_BYTES:
            return _to_storage, (bytearray(torch.empty(0, dtype=torch.uint8, device="cpu").set_(obj).numpy().data),)
        return super().reducer_override(obj)


class _Unpickler(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, classes: Sequence[type]) -> None:
        super().__init__(file)
        self._classes = classes

    def persistent_load(self, position: int) -> type:
        return self._classes[position]


def _to_storage(data: bytearray) -> UntypedStorage:
    # The clone has PyTorch's usual alignment, on which the rounding of some kernels depends.
    return torch.frombuffer(data, dtype=torch.uint8).clone().untyped_storage()
