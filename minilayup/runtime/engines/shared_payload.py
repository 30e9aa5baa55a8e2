"""Pickling for child processes that passes any number of tensors through shared memory.

PyTorch uses one file descriptor per shared storage, and Python can pass only about 250 to a new process. A deep model,
or a Dataset that holds a list of tensors, can need more. The largest storages are therefore shared individually, and
the rest are packed into one buffer.
"""

from __future__ import annotations

import io
import math
import pickle
from collections import OrderedDict
from collections.abc import Callable
from multiprocessing.reduction import ForkingPickler
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrize import _inject_new_class, _inject_property, is_parametrized
from torch.storage import TypedStorage, UntypedStorage

from ...memory import ALIGNMENT

MAX_SEPARATE_STORAGES = 100  # these are shared individually, without a copy into the packed buffer


class SharedPayload:
    """A pickled object whose tensors are in shared memory. The receiving process calls `open` to rebuild it.

    Args:
        obj: The object to send. If it cannot be pickled, pickle's exception propagates.
    """

    def __init__(self, obj: Any) -> None:
        file = io.BytesIO()
        pickler = PayloadPickler(file)
        pickler.dump(obj)
        self._pickled = file.getvalue()
        self._gpu_tensors = pickler.gpu_tensors

        storages = pickler.storages
        largest_first = sorted(storages, key=lambda key: storages[key].nbytes(), reverse=True)
        self._separate = {key: storages[key] for key in largest_first[:MAX_SEPARATE_STORAGES]}

        self._spans: dict[int, slice] = {}
        offset = 0
        for key in largest_first[MAX_SEPARATE_STORAGES:]:
            size = storages[key].nbytes()
            self._spans[key] = slice(offset, offset + size)
            offset += math.ceil(size / ALIGNMENT) * ALIGNMENT

        self._packed = torch.zeros(offset, dtype=torch.uint8).share_memory_()
        for key, span in self._spans.items():
            self._packed[span] = torch.empty(0, dtype=torch.uint8).set_(storages[key])

    def open(self) -> Any:
        """Unpickle the object. Its tensors share memory across all processes that open the payload."""
        return PayloadUnpickler(io.BytesIO(self._pickled), self._look_up).load()

    def _look_up(self, key: int) -> Any:
        if key in self._gpu_tensors:
            return self._gpu_tensors[key]
        if key in self._separate:
            return self._separate[key]
        buffer = self._packed.numpy()[self._spans[key]]
        if buffer.size == 0:
            return UntypedStorage(0)
        return torch.frombuffer(buffer, dtype=torch.uint8).untyped_storage()


def pickle_without_tensors(obj: Any) -> bytes:
    """Pickle an object as `SharedPayload` does, but discard the tensor data. Pickle's exceptions propagate."""
    file = io.BytesIO()
    PayloadPickler(file).dump(obj)
    return file.getvalue()


class PayloadPickler(ForkingPickler):
    """A pickler that collects CPU storages and GPU tensors instead of serializing them.

    Attributes:
        storages: The collected CPU storages, by the key that replaces them in the pickle.
        gpu_tensors: The collected GPU tensors, by the key that replaces them in the pickle.
    """

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        # Without torch.multiprocessing's reducers, tensors are pickled through their storages, as in torch.save.
        self.dispatch_table = {
            cls: reducer for cls, reducer in self.dispatch_table.items() if cls not in (Tensor, nn.Parameter)
        }
        self.storages: dict[int, UntypedStorage] = {}
        self.gpu_tensors: dict[int, Tensor] = {}

    def reducer_override(self, obj: Any) -> Any:
        """Pickle parametrized modules (``weight_norm``, ``spectral_norm``), whose generated classes refuse pickling."""
        if isinstance(obj, nn.Module) and is_parametrized(obj):
            original_class = type(obj).__bases__[0]
            names = list(obj.parametrizations)  # type: ignore[arg-type]
            # The load hooks are local functions, which cannot be pickled. Workers never load a state dict.
            state = {**obj.__dict__, "_load_state_dict_pre_hooks": OrderedDict()}
            return _rebuild_parametrized, (original_class, names), state
        return NotImplemented

    def persistent_id(self, obj: Any) -> tuple[int, torch.dtype | None] | None:
        """Set tensor data aside and return the ID that replaces it in the pickle.

        Returns:
            ``(key, dtype)`` for a storage, ``(key, None)`` for a GPU tensor, or None for an object to pickle normally.
            The key indexes ``self.storages`` or ``self.gpu_tensors``.
        """
        if isinstance(obj, Tensor) and obj.device.type not in ("cpu", "meta"):
            self.gpu_tensors[id(obj)] = obj
            return id(obj), None
        if isinstance(obj, TypedStorage):
            storage = obj._untyped_storage
            self.storages[storage._cdata] = storage
            return storage._cdata, obj.dtype
        return None


def _rebuild_parametrized(cls: type[nn.Module], names: list[str]) -> nn.Module:
    """Create an uninitialized module of class ``cls`` with a property for each parametrized tensor in ``names``."""
    module = cls.__new__(cls)
    _inject_new_class(module)
    for name in names:
        _inject_property(module, name)
    return module


class PayloadUnpickler(pickle.Unpickler):
    """An unpickler that reinserts the storages and GPU tensors that `PayloadPickler` replaced with keys."""

    def __init__(self, file: io.BytesIO, look_up: Callable[[int], Any]) -> None:
        super().__init__(file)
        self._look_up = look_up

    def persistent_load(self, persistent_id: tuple[int, torch.dtype | None]) -> Any:
        """Return the storage or GPU tensor that an ID from `PayloadPickler.persistent_id` refers to."""
        key, dtype = persistent_id
        obj = self._look_up(key)
        return obj if dtype is None else TypedStorage(wrap_storage=obj, dtype=dtype, _internal=True)
