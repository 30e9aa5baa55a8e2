"""A survey of the objects that a dataset holds, made by pickling it."""

import ctypes
import hashlib
import socket
from multiprocessing.queues import Queue, SimpleQueue
from multiprocessing.sharedctypes import SynchronizedBase
from multiprocessing.synchronize import Condition, SemLock
from typing import Any

import numpy as np

from ..data.samples import Rows
from ..host.shared_payload import PayloadPickler
from ..host.spawning import hide_main_module
from .prefetcher import Prefetcher
from .seeding import Generator


class Inspector(PayloadPickler):
    """A pickler that collects what needs special treatment in other processes. It does not read tensors or arrays.

    Attributes:
        error: Why the dataset cannot be pickled, or None.
        generators: The random generators of the dataset, by their IDs.
        digest: A hash of the pickle.
    """

    def __init__(self, rows: Rows) -> None:
        file = _Hasher()
        super().__init__(file)  # type: ignore[arg-type]
        self.error: Exception | None = None
        self.generators: dict[int, Generator] = {}
        try:
            with hide_main_module(True):  # The script's code counts too, with the global variables that it uses.
                self.dump(rows)
        except Exception as error:
            self.error = error
        self.digest = file.hash.digest()

    def persistent_id(self, obj: Any) -> Any:
        if isinstance(obj, np.ndarray) and not obj.dtype.hasobject:  # It may map a file that exceeds the memory.
            return 0
        if isinstance(obj, Prefetcher):  # The dataset is in use.
            return 0
        if isinstance(obj, Generator.__value__):
            self.generators[id(obj)] = obj
            return 0
        if isinstance(obj, socket.socket):
            raise TypeError("processes cannot share a socket")
        if _is_shared_by_inheritance(obj):
            self.inherited[id(obj)] = obj
        return super().persistent_id(obj)


def _is_shared_by_inheritance(obj: Any) -> bool:
    """Return whether an object is one of those that `multiprocessing` passes only to a starting process."""
    if isinstance(obj, (SemLock, Condition, Queue, SimpleQueue, SynchronizedBase)):
        return True
    return isinstance(obj, (ctypes.Array, ctypes.Structure, ctypes._SimpleCData)) and hasattr(obj, "_wrapper")


class _Hasher:
    def __init__(self) -> None:
        self.hash = hashlib.sha256()
        self.write = self.hash.update
