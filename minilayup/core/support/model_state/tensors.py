"""Comparing and copying the tensors in a model's attributes.

A *lazy clone* is a copy-on-write tensor. It shares the memory of its source until something writes to either, so it
costs almost nothing, and its address tells whether the source has been written to.
"""

from typing import Any

import torch
from torch import Tensor, UntypedStorage, nn


def is_plain_tensor(value: Any) -> bool:
    """Return whether a value is an ordinary dense tensor. One that a pass has stored inside ``vmap`` cannot be read."""
    if type(value) not in (Tensor, nn.Parameter) or torch._C._functorch.is_functorch_wrapped_tensor(value):
        return False
    return value.layout == torch.strided and not (value.is_quantized or value.is_meta or value.is_nested)


def is_view_of(tensor: Tensor, base: Tensor) -> bool:
    """Return whether a tensor lies within the memory of another."""
    if tensor.untyped_storage() is not base.untyped_storage() or tensor.dtype != base.dtype:
        return False
    start = tensor.storage_offset() - base.storage_offset()
    extent = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride()))
    return bool(0 <= start <= start + extent < base.numel())


def rebase(tensor: Tensor, base: Tensor, new_base: Tensor) -> Tensor:
    """Return the view of ``new_base`` that corresponds to a view of ``base``."""
    offset = tensor.storage_offset() - base.storage_offset() + new_base.storage_offset()
    view = new_base.as_strided(tensor.shape, tensor.stride(), offset)
    return view if tensor.requires_grad else view.detach()


def get_layout(tensor: Tensor) -> tuple[Any, ...]:
    """Return a tensor's shape, stride, offset and dtype, and the size of its storage."""
    return tensor.shape, tensor.stride(), tensor.storage_offset(), tensor.dtype, tensor.untyped_storage().nbytes()


def get_version(tensor: Tensor) -> int:
    """Return the counter that each in-place operation on a tensor increments."""
    return 0 if tensor.is_inference() else tensor._version


def are_identical(first: Any, second: Any) -> bool:
    """Return whether two tensors or two arrays are equal. Unlike with ``==``, a NaN equals itself."""
    if first.shape != second.shape or first.dtype != second.dtype:
        return False
    if not isinstance(first, Tensor):
        return bool(first.tobytes() == second.tobytes())
    if first.device != second.device:
        return False
    if first.dtype is torch.float32 and torch.equal(first, second):  # This is faster, and usually enough.
        return True
    return torch.equal(_get_bits(first), _get_bits(second))


def _get_bits(tensor: Tensor) -> Tensor:
    values = tensor.detach().resolve_conj().resolve_neg().contiguous()
    flat = values.as_strided([values.numel()], [1])  # A single element counts as contiguous with any stride.
    return flat.view(torch.int32 if tensor.itemsize % 4 == 0 else torch.uint8)


def try_lazy_clone(tensor: Tensor) -> Tensor | None:
    """Return a lazy clone of a dense tensor, which shares its whole storage, or None if its memory does not allow one.

    Neither the first clone of a storage nor the first write afterward is thread-safe.
    """
    if not tensor.untyped_storage().resizable():  # NumPy or a memory-mapped file refers to its address.
        return None
    try:
        return torch._lazy_clone(tensor.detach())
    except RuntimeError:  # The allocator does not support copy-on-write, as for shared or pinned memory.
        return None


def differs_from_lazy_clone(tensor: Tensor, clone: Tensor) -> bool:
    """Return whether a tensor has changed since it was cloned. This reads values only after a write."""
    get_address = torch._C._data_address  # type: ignore[attr-defined]  # data_ptr() would count as a write.
    return get_address(tensor) != get_address(clone) and not are_identical(tensor, clone)


def clone(tensor: Tensor, device: torch.device) -> Tensor:
    """Copy a tensor or a parameter to a device, without its graph."""
    return wrap_like(tensor, tensor.detach().to(device, copy=True))


def clone_storage(tensor: Tensor) -> UntypedStorage:
    """Copy a tensor's storage. A copy of an earlier copy is lazy, so a cache that stays constant costs nothing.

    The first copy must be real, because the tensor may belong to the user, and other threads may be using it.
    """
    storage: Any = tensor.untyped_storage()
    lazy = try_lazy_clone(tensor) if hasattr(storage, "is_copy") and tensor.is_cpu else None
    result: Any = storage.clone() if lazy is None else lazy.untyped_storage()
    result.is_copy = True
    return result  # type: ignore[no-any-return]


def wrap_like(tensor: Tensor, values: Tensor) -> Tensor:
    """Return a leaf tensor or a parameter like the given one, with other values."""
    if isinstance(tensor, nn.Parameter):
        return nn.Parameter(values, tensor.requires_grad)
    return values.requires_grad_(tensor.requires_grad and tensor.is_leaf)
