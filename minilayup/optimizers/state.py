"""Storage of ``optimizer.state[parameter]`` in a run's `Memory`, which is checkpointed and shared between processes."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from ..errors import ArgumentError
from ..weights.memory import Memory

# Checkpoints store positions in this tuple, counted from 1. A bool is also an int, so it comes first.
TYPES: tuple[Any, ...] = (Tensor, dict, list, tuple, bool, int, float, type(None), str, torch.dtype)


@dataclass(frozen=True)
class TensorLayout:
    """The description of a state tensor, without its data."""

    shape: torch.Size
    stride: tuple[int, ...]
    dtype: torch.dtype
    device: torch.device


def get_layout(state: dict[str, Any]) -> Any:
    """Replace each tensor in a parameter's state by its `TensorLayout`. Sparse tensors become dense."""

    def convert(tensor: Tensor) -> TensorLayout:
        dense = (
            torch.empty(tensor.shape, device="meta") if tensor.is_sparse else torch.empty_like(tensor, device="meta")
        )
        return TensorLayout(tensor.shape, dense.stride(), tensor.dtype, tensor.device)

    return tree_map_only(Tensor, convert, state)


class StateEntry(NamedTuple):
    """The storage of one value in a parameter's state, or of the whole state.

    Attributes:
        key: Key or index of the value in its container.
        header: The value's type as a position in `TYPES`, or 0 while it is absent, and the value if it is a number.
            For the whole state, `Slot` keeps a flag in place of that number.
        data: The value if it is a tensor or a constant, such as a string.
        children: The entries of a dict, list or tuple.
    """

    key: Any
    header: list[float]
    data: Any
    children: tuple[StateEntry, ...]

    @classmethod
    def allocate(cls, layout: Any, memory: Memory, key: Any = "state") -> StateEntry:
        """Allocate an empty entry for a result of `get_layout`."""
        header = memory.floats(2)
        if isinstance(layout, TensorLayout):
            flat = memory.zeros((layout.shape.numel(),), layout.dtype, layout.device)
            return cls(key, header, flat.as_strided(layout.shape, layout.stride), ())
        if isinstance(layout, (dict, list, tuple)):
            return cls(key, header, None, tuple(cls.allocate(item, memory, name) for name, item in _items(layout)))
        if isinstance(layout, TYPES):
            return cls(key, header, layout, ())
        raise ArgumentError(
            f"The optimizer's state {key!r} has type {type(layout).__name__}, which cannot be shared or checkpointed. "
            "Use tensors and numbers."
        )

    @property
    def is_set(self) -> bool:
        """Whether a value has been written."""
        return self.header[0] != 0

    def read(self) -> Any:
        """Return the value. Its tensors are the stored ones, so the optimizer updates them in place."""
        kind = TYPES[int(self.header[0]) - 1]
        if kind is Tensor:
            return self.data
        if kind in (dict, list, tuple):
            items = {child.key: child.read() for child in self.children if child.is_set}
            return items if kind is dict else kind(items.values())
        if kind in (bool, int, float):
            return kind(self.header[1])
        return None if kind is type(None) else self.data

    def write(self, value: Any) -> None:
        """Store a value, copying only tensors that the optimizer has replaced."""
        if isinstance(value, Tensor):
            if value is not self.data:
                if not isinstance(self.data, Tensor) or value.shape != self.data.shape:
                    raise _layout_error(self.key)
                self.data.copy_(value.detach().to_dense())
        elif isinstance(value, (dict, list, tuple)):
            items = dict(_items(value))
            for child in self.children:
                if child.key in items:
                    child.write(items.pop(child.key))
                else:
                    child.header[0] = 0.0
            if items:
                raise _layout_error(next(iter(items)) if isinstance(value, dict) else self.key)
        elif isinstance(value, (int, float)):
            self.header[1] = float(value)
        elif value is not None and (type(value) is not type(self.data) or value != self.data):
            raise _layout_error(self.key)

        # The type is written last, so that another thread never reads half of the first state.
        for position, kind in enumerate(TYPES, start=1):
            if isinstance(value, kind):
                self.header[0] = float(position)
                break


def _items(container: Any) -> Iterable[tuple[Any, Any]]:
    return container.items() if isinstance(container, dict) else enumerate(container)


def _layout_error(key: Any) -> ArgumentError:
    return ArgumentError(
        f"The optimizer adds its state {key!r} late or changes its size or type, but state is allocated before "
        "training. Create all state in the first step, as numbers and tensors of a fixed shape."
    )


@dataclass(frozen=True)
class Filled:
    """A tensor in the shape of its parameter with a single value, such as Adagrad's initial sum."""

    value: Any
    dtype: torch.dtype


def pack_state(state: dict[str, Any], parameter: Tensor) -> dict[str, Any]:
    """Copy the state that a parameter has before training to the CPU, with constant tensors as `Filled`."""

    def pack(tensor: Tensor) -> Tensor | Filled:
        tensor = tensor.detach().to_dense()
        if tensor.shape == parameter.shape and tensor.dim() and tensor.numel():
            first = tensor[(0,) * tensor.dim()]
            if torch.equal(tensor, first.expand_as(tensor)):
                return Filled(first.item(), tensor.dtype)
        return tensor.to("cpu", copy=True)

    return dict(tree_map_only(Tensor, pack, state))


def unpack_state(state: dict[str, Any], parameter: Tensor, options: dict[str, Any]) -> dict[str, Any]:
    """Copy a result of `pack_state` to the device and the strides of a parameter whose group has ``options``."""

    def unpack(value: Tensor | Filled) -> Tensor:
        if isinstance(value, Filled):
            return torch.full_like(parameter, value.value, dtype=value.dtype)
        is_step = value is state.get("step")
        if is_step and not (options.get("fused") or options.get("capturable")):
            return value.clone()  # It stays on the CPU, as in Optimizer.load_state_dict().
        if value.shape == parameter.shape:
            return torch.empty_like(parameter, dtype=value.dtype).copy_(value)
        return value.to(parameter.device, copy=True)

    return dict(tree_map_only((Tensor, Filled), unpack, state))
