"""Pickling for child processes that passes any number of tensors through shared memory.

PyTorch uses one file descriptor per shared storage, and Python can pass only about 250 to a new process. A deep model,
or a Dataset that holds a list of tensors, can need more. The largest storages are therefore shared individually, and
the rest are packed into one buffer.

Sharing a storage individually moves it into shared memory. A model's weights are always packed instead, which only
reads them, because they may be copy-on-write. Weights that are already in shared memory are not copied.
"""

import hashlib
import io
import os
import pickle
import sys
from collections.abc import Callable
from functools import cache, partial
from multiprocessing.reduction import ForkingPickler
from multiprocessing.util import Finalize
from types import SimpleNamespace
from typing import Any
from weakref import WeakKeyDictionary
lazy from _posixshmem import shm_unlink  # type: ignore[import-not-found]  # Available only on Linux and macOS.

import torch
from torch import Tensor, nn
from torch.storage import TypedStorage, UntypedStorage
from torch.utils.hooks import RemovableHandle

from ..errors import SetupError
from ..weights.memory import ALIGNMENT, align
from .code_pickler import CodePickler
from .torch_settings import get_torch_settings, set_torch_settings

MAX_SEPARATE_STORAGES = 100  # these are shared individually, without a copy into the packed buffer
MARKER = list(range(1, ALIGNMENT + 1))  # known bytes at the end of each block of a run's memory

# The keys of the parts of a packed buffer, which PyTorch does not know to be shared.
_PACKED: WeakKeyDictionary[UntypedStorage, int] = WeakKeyDictionary()
_OWNED_FILES: set[str] = set()  # See `ChildPickler`.


def identify_shared_memory(storage: UntypedStorage) -> object:
    """Return a plain value that is equal in all processes of this host that have a storage's memory.

    Returns None for private CPU memory. PyTorch does not identify GPU memory, so all storages on one GPU are equal.
    """
    if storage.device.type != "cpu":
        return str(storage.device)
    if not storage.is_shared():
        return _PACKED.get(storage)
    try:
        descriptor = storage._get_shared_fd()  # type: ignore[attr-defined]
    except RuntimeError:  # The sharing strategy is "file_system", as on macOS.
        _, name, _ = storage._share_filename_cpu_()
        return name
    if descriptor < 0:  # It is a mapped file, which has a name if the mapping is shared.
        return storage.filename
    status = os.fstat(descriptor)
    return status.st_dev, status.st_ino


def allocate_blocks(sizes: dict[str, int]) -> dict[str, Tensor]:
    """Allocate the blocks for `SharedMemory`, given the bytes per device, each with a marker for `verify_blocks`."""
    blocks = {}
    for device, size in sizes.items():
        blocks[device] = torch.zeros(size + len(MARKER), dtype=torch.uint8, device=device)
        blocks[device][size:].copy_(torch.tensor(MARKER, dtype=torch.uint8))
    return blocks


def verify_blocks(blocks: dict[str, Tensor]) -> None:
    """Check that a worker sees the parent's values. On WSL, CUDA IPC can yield wrong ones without an error."""
    for device, block in blocks.items():
        if block[-len(MARKER) :].cpu().tolist() != MARKER:
            raise SetupError(
                f"A worker process reads wrong values from shared memory on {device}, so processes cannot share "
                "tensors on this system. This is known on WSL (https://github.com/pytorch/pytorch/issues/112340). "
                "Use engine='threads' or engine='torchrun'."
            )


class SharedPayload:
    """A pickled object whose tensors are in shared memory. The receiving process calls `open` to rebuild it.

    Args:
        obj: The object to send. If it cannot be pickled, pickle's exception propagates.
        move_weights: Whether to treat the parameters and buffers of modules like other tensors, so that the sender
            shares them with the receivers, as in ``torch.multiprocessing``.
        pickler: A new pickler to use instead of a plain `PayloadPickler`.
    """

    def __init__(self, obj: Any, move_weights: bool = False, pickler: PayloadPickler | None = None) -> None:
        pickler = pickler or PayloadPickler(io.BytesIO())
        pickler.dump(obj)
        self._pickled = pickler.file.getvalue()
        self._inherited = pickler.inherited
        self.gpu_tensors = pickler.gpu_tensors
        self._next_hook_id = RemovableHandle.next_id
        self._settings = get_torch_settings()

        storages = pickler.storages
        copied = () if move_weights else pickler.weights
        shareable = {key: storage for key, storage in storages.items() if key not in copied or storage.is_shared()}
        self._separate = _choose_separate(shareable)

        self._spans: dict[int, slice] = {}
        offset = 0
        for key in storages.keys() - self._separate.keys():
            size = storages[key].nbytes()
            self._spans[key] = slice(offset, offset + size)
            offset += align(size)

        self._packed = _as_bytes(UntypedStorage._new_shared(max(offset, 1)))
        for key, span in self._spans.items():
            self._packed[span] = _as_bytes(storages[key])

    def open(self) -> Any:
        """Unpickle the object, and adopt the sender's PyTorch settings. All receivers share the tensors' memory."""
        # Modules store their hooks by ID, so a hook that this process registers could replace one of the sender's.
        RemovableHandle.next_id = max(RemovableHandle.next_id, self._next_hook_id)
        obj = PayloadUnpickler(io.BytesIO(self._pickled), cache(self._look_up)).load()
        set_torch_settings(self._settings)
        return obj

    def _look_up(self, key: int) -> Any:
        if key in self.gpu_tensors:
            return self.gpu_tensors[key]
        if key in self._inherited:
            return self._inherited[key]
        if key in self._separate:
            return self._separate[key]
        buffer = self._packed.numpy()[self._spans[key]]
        if buffer.size == 0:
            return UntypedStorage(0)
        storage = torch.frombuffer(buffer, dtype=torch.uint8).untyped_storage()
        _PACKED[storage] = key
        return storage


def _choose_separate(storages: dict[int, UntypedStorage]) -> dict[int, UntypedStorage]:
    """Return the storages to share individually: those that are shared already, and then the largest ones."""

    def rank(key: int) -> tuple[int, int]:
        size = storages[key].nbytes()
        return (0, size) if storages[key].is_shared() else (1, -size)  # A small one may be a counter that changes.

    return {key: storages[key] for key in sorted(storages, key=rank)[:MAX_SEPARATE_STORAGES]}


def hash_payload(obj: Any) -> bytes:
    """Return a hash of all that a `SharedPayload` of an object would copy, without allocating shared memory."""
    digest = hashlib.sha256()
    pickler = PayloadPickler(SimpleNamespace(write=digest.update))  # type: ignore[arg-type]
    pickler.dump(obj)
    separate = _choose_separate(pickler.storages)
    for key, storage in pickler.storages.items():
        if key in separate and storage.is_shared():
            digest.update(repr(identify_shared_memory(storage)).encode())
        else:
            digest.update(_as_bytes(storage).numpy().data)
    return digest.digest()


def _as_bytes(storage: UntypedStorage) -> Tensor:
    return torch.empty(0, dtype=torch.uint8).set_(storage)


class ChildPickler(ForkingPickler):
    """A pickler for the arguments of a child process, whose shared memory lasts only while this process uses it.

    Under the sharing strategy "file_system", PyTorch deletes a file when its count of references reaches 0. That never
    happens if a child is killed or exits with a reference, so the process that has created the file deletes it instead.
    Windows needs none of this, because it frees shared memory with its last handle.
    """

    def reducer_override(self, obj: Any) -> Any:
        """Take over the deletion of a storage's file, and then pickle the storage as usual."""
        if isinstance(obj, UntypedStorage) and torch.multiprocessing.get_sharing_strategy() == "file_system":
            name = obj._share_filename_cpu_()[1].decode()
            if name.startswith(f"/torch_{os.getpid()}_") and name not in _OWNED_FILES and sys.platform != "win32":
                _OWNED_FILES.add(name)
                obj._shared_incref()  # PyTorch aborts if it tries to delete a file that is gone.
                Finalize(obj, _delete_file, [name], exitpriority=-1)  # It never runs in a forked child.
        return NotImplemented


def _delete_file(name: str) -> None:
    _OWNED_FILES.remove(name)
    shm_unlink(name)


class PayloadPickler(CodePickler):
    """A pickler that collects CPU storages and GPU tensors instead of serializing them.

    It has no ``persistent_id``, which pickle would call for every number and string.

    Attributes:
        file: The file that receives the pickle.
        storages: The collected CPU storages, by the key that replaces them in the pickle.
        weights: The keys of the storages that hold parameters or buffers of modules.
        gpu_tensors: The collected GPU tensors, by the key that replaces them in the pickle.
        inherited: Objects that a subclass has collected, because they can be pickled only while a process starts.
    """

    def __init__(self, file: io.BytesIO) -> None:
        # Without torch.multiprocessing's reducers, tensors are pickled through their storages, as in torch.save.
        reducers = {**ForkingPickler(file).dispatch_table, **CodePickler.dispatch_table}
        self.dispatch_table = {cls: reducer for cls, reducer in reducers.items() if cls not in (Tensor, nn.Parameter)}
        super().__init__(file)  # reads the dispatch table
        self.file = file
        self.storages: dict[int, UntypedStorage] = {}
        self.weights: set[int] = set()
        self.gpu_tensors: dict[int, Tensor] = {}
        self.inherited: dict[int, Any] = {}

    def reducer_override(self, obj: Any) -> Any:
        """Set tensor data aside, record the storages of a module's weights, and otherwise do as `CodePickler` does."""
        if isinstance(obj, Tensor) and obj.device.type not in ("cpu", "meta"):
            self.gpu_tensors[id(obj)] = obj if obj.is_leaf else obj.detach()  # a hook may have stored an activation
            return refer_to(id(obj))
        if isinstance(obj, UntypedStorage):  # Newer dtypes, such as uint16, have no typed storage.
            obj = TypedStorage(wrap_storage=obj, dtype=torch.uint8, _internal=True)
        if isinstance(obj, TypedStorage):
            storage = obj._untyped_storage
            self.storages[storage._cdata] = storage
            return refer_to(storage._cdata, obj.dtype)
        if isinstance(obj, nn.Module):
            for tensor in (*obj._parameters.values(), *obj._buffers.values()):
                if tensor is not None and tensor.layout == torch.strided and not nn.parameter.is_lazy(tensor):
                    self.weights.add(tensor.untyped_storage()._cdata)
        return super().reducer_override(obj)


def refer_to(key: object, dtype: torch.dtype | None = None) -> tuple[Any, ...]:
    """Return a reduction that replaces an object by a key for `PayloadUnpickler`. A storage also has a ``dtype``."""
    return _resolve, (key, dtype)


def _resolve(key: object, dtype: torch.dtype | None, *, look_up: Callable[[Any], Any]) -> Any:
    obj = look_up(key)
    return obj if dtype is None else TypedStorage(wrap_storage=obj, dtype=dtype, _internal=True)


class PayloadUnpickler(pickle.Unpickler):
    """An unpickler that calls ``look_up(key)`` for each object that `refer_to` has replaced."""

    def __init__(self, file: io.BytesIO, look_up: Callable[[Any], Any]) -> None:
        super().__init__(file)
        self._look_up = look_up

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        return partial(_resolve, look_up=self._look_up) if found is _resolve else found
