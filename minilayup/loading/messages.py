"""Batches and errors as bytes, for the way from a loading process to a training thread."""

import io
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from multiprocessing.reduction import ForkingPickler
from operator import attrgetter
from types import ModuleType
from typing import Any

import torch
from torch import Tensor
from torch._utils import ExceptionWrapper
from torch.multiprocessing.reductions import reduce_storage, reduce_tensor
from torch.storage import UntypedStorage
from torch.utils.data._utils.pin_memory import pin_memory

from ..data.samples import to_leaf
from ..host.code_pickler import CodePickler, is_found_by_name
from ..host.shared_payload import PayloadUnpickler, refer_to

# Copying a smaller tensor is faster than sharing it, and does not keep a file descriptor open while the batch lives.
SHARE_ABOVE_BYTES = 2**17


@dataclass
class Classes:
    """The classes that `encode` replaces by keys, because the receiver of a batch may be unable to import them.

    Attributes:
        script: The running script or notebook. The key of one of its classes is the qualified name.
        copied: The classes that the loading processes have received as copies. Their keys are their IDs.
    """

    script: ModuleType
    copied: dict[int, type] = field(default_factory=dict)

    def look_up(self, key: int | str) -> Any:
        """Return the class with this key."""
        return self.copied[key] if isinstance(key, int) else attrgetter(key)(self.script)


def encode(value: Any, keys: Mapping[int, int]) -> bytes:
    """Pickle a value, with its large tensors in shared memory. That is freed only if `decode` is called once.

    Args:
        value: A batch or an `ExceptionWrapper`.
        keys: The keys of the `Classes.copied`, by the IDs of this process's copies.
    """
    file = io.BytesIO()
    _MessagePickler(file, keys).dump(value)
    return file.getvalue()


def decode(message: bytes, look_up: Callable[[int | str], Any], is_pinned: bool = False) -> Any:
    """Unpickle the result of `encode`. With ``is_pinned``, copy it to pinned memory as a ``DataLoader`` does."""
    value = PayloadUnpickler(io.BytesIO(message), look_up).load()
    return pin_memory(value) if is_pinned else value


def unwrap(value: Any) -> Any:
    """Return a decoded value, or raise the exception that it holds, with the original traceback in its message."""
    if isinstance(value, ExceptionWrapper):
        value.reraise()
    return value


class _MessagePickler(CodePickler):
    def __init__(self, file: io.BytesIO, keys: Mapping[int, int]) -> None:
        self.dispatch_table = {**ForkingPickler(file).dispatch_table, **CodePickler.dispatch_table}
        super().__init__(file)  # reads the dispatch table
        self._keys = keys

    def reducer_override(self, obj: Any) -> Any:
        if id(obj) in self._keys:
            return refer_to(self._keys[id(obj)])
        if isinstance(obj, type) and obj.__module__ in ("__main__", "__mp_main__") and is_found_by_name(obj):
            return refer_to(obj.__qualname__)
        if isinstance(obj, UntypedStorage) and obj.device.type == "cpu" and obj.nbytes():
            return _reduce_storage(obj)
        if type(obj) is Tensor and obj.is_cpu and obj.layout == torch.strided and not obj.is_nested:
            return _reduce_tensor(obj)
        return super().reducer_override(obj)


def _reduce_tensor(tensor: Tensor) -> tuple[Any, ...]:
    """Pickle a tensor as torch.multiprocessing does, which would drop its attributes and a lazy conjugation."""
    values = tensor.resolve_conj().resolve_neg()
    storage = values.untyped_storage()
    if storage.nbytes() > max(values.nbytes, SHARE_ABOVE_BYTES) and not storage.is_shared():
        values = values.clone()  # It may be a small slice of the whole dataset.
    return *reduce_tensor(to_leaf(values)), vars(tensor) or None, None, None, _set_attributes


def _set_attributes(tensor: Tensor, attributes: dict[str, Any]) -> None:
    vars(tensor).update(attributes)


def _reduce_storage(storage: UntypedStorage) -> tuple[Any, ...]:
    if storage.nbytes() <= SHARE_ABOVE_BYTES:
        data = torch.empty(0, dtype=torch.uint8, device="cpu").set_(storage)
        return _open_bytes, (bytearray(data.clone().numpy().data),)
    if not storage.is_shared():  # Moving it would let a collate_fn that reuses a buffer overwrite earlier batches.
        storage = UntypedStorage._new_shared(storage.nbytes()).copy_(storage)
    return tuple(reduce_storage(storage))


def _open_bytes(data: bytearray) -> UntypedStorage:
    # The clone has PyTorch's usual alignment, on which the rounding of some kernels depends.
    return torch.frombuffer(data, dtype=torch.uint8).clone().untyped_storage()
