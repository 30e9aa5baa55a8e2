"""What another process is sent: anything, with its tensors in shared memory.

Python hands a process about 250 open files, and torch shares each storage as one.  A model can have more, and so has a
Dataset that keeps its rows as a list of tensors.  So the largest are shared as torch does it, and the rest lie in one.
"""

from __future__ import annotations

import io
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

LARGEST = 100  # storages that are shared each by itself, and need not be copied for it


class Parcel:
    """Something to be sent; ``open()`` there makes it anew.

    Raises: what pickle raises for what cannot be sent.
    """

    def __init__(self, what: Any) -> None:
        file = io.BytesIO()
        packer = Packer(file)
        packer.dump(what)
        self._packed, self._on_gpus = file.getvalue(), packer.on_gpus
        by_size = sorted(packer.storages.items(), key=lambda item: -item[1].nbytes())
        self._large, small = dict(by_size[:LARGEST]), by_size[LARGEST:]
        self._places: dict[int, tuple[int, int]] = {}
        end = 0
        for key, storage in small:
            self._places[key] = end, storage.nbytes()
            end += -(-storage.nbytes() // ALIGNMENT) * ALIGNMENT
        self._together = torch.zeros(end, dtype=torch.uint8).share_memory_()
        for key, storage in small:
            start, size = self._places[key]
            self._together[start : start + size] = torch.empty(0, dtype=torch.uint8).set_(storage)

    def open(self) -> Any:
        """What was packed.  Its tensors lie in the memory that all share."""
        return Opener(io.BytesIO(self._packed), self._find).load()

    def _find(self, key: int) -> Any:
        if key in self._on_gpus:
            return self._on_gpus[key]
        if key in self._large:
            return self._large[key]
        start, size = self._places[key]
        piece = self._together.numpy()[start : start + size]
        return torch.frombuffer(piece, dtype=torch.uint8).untyped_storage() if size else UntypedStorage(0)


def pickled(what: Any) -> bytes:
    """The same without its tensors.

    Raises: what pickle raises for what cannot be sent.
    """
    file = io.BytesIO()
    Packer(file).dump(what)
    return file.getvalue()


class Packer(ForkingPickler):
    """Leaves storages out, and tensors on GPUs, and remembers them."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        # Tensors then are pickled as torch saves them, by their storages, and not as it sends them.
        self.dispatch_table = {k: v for k, v in self.dispatch_table.items() if k not in (Tensor, nn.Parameter)}
        self.storages: dict[int, UntypedStorage] = {}
        self.on_gpus: dict[int, Tensor] = {}

    def reducer_override(self, thing: Any) -> Any:
        """torch pickles no module with parametrized weights (weight_norm, spectral_norm, …), whose class is its own."""
        if isinstance(thing, nn.Module) and is_parametrized(thing):
            weights = list(thing.parametrizations)  # type: ignore[arg-type]
            # Its hooks for loading are local functions, and no worker loads anything into it.
            state = {**thing.__dict__, "_load_state_dict_pre_hooks": OrderedDict()}
            return _parametrized, (type(thing).__bases__[0], weights), state
        return NotImplemented

    def persistent_id(self, thing: Any) -> tuple[int, torch.dtype | None] | None:
        """What stands in the place of such a thing."""
        if isinstance(thing, Tensor) and thing.device.type not in ("cpu", "meta"):
            self.on_gpus[id(thing)] = thing
            return id(thing), None
        if isinstance(thing, TypedStorage):
            self.storages[thing._untyped_storage._cdata] = thing._untyped_storage
            return thing._untyped_storage._cdata, thing.dtype
        return None


def _parametrized(kind: type[nn.Module], weights: list[str]) -> nn.Module:
    """An empty module of this kind, with properties for the weights that are computed from others."""
    module = kind.__new__(kind)
    _inject_new_class(module)
    for name in weights:
        _inject_property(module, name)
    return module


class Opener(pickle.Unpickler):
    """Puts them back."""

    def __init__(self, file: io.BytesIO, find: Callable[[int], Any]) -> None:
        super().__init__(file)
        self._find = find

    def persistent_load(self, which: tuple[int, torch.dtype | None]) -> Any:
        """See `Packer.persistent_id`."""
        key, dtype = which
        found = self._find(key)
        return found if dtype is None else TypedStorage(wrap_storage=found, dtype=dtype, _internal=True)
