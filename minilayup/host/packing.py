"""Plain values and tensors as bytes, for messages between processes."""

import io
from typing import Any

import torch


def pack(value: Any) -> bytes:
    """Serialize plain Python values and tensors."""
    buffer = io.BytesIO()
    torch.save(value, buffer)
    return buffer.getvalue()


def unpack(packed: bytes) -> Any:
    """Deserialize the output of `pack` to the CPU without executing any code in it."""
    return torch.load(io.BytesIO(packed), weights_only=True, map_location="cpu")
