"""Descriptions of hyperparameters without memory addresses, so that ranks can compare them."""

import hashlib
import inspect
import re
from collections.abc import Mapping
from functools import partial
from typing import Any

from torch import Tensor

MAX_DEPTH = 8  # Ends reference cycles.


def describe(value: Any, depth: int = 0) -> str:
    """Return a ``repr`` that is the same in every process. Tensors and functions are only summarized."""
    if depth > MAX_DEPTH:
        return "..."
    nested = partial(describe, depth=depth + 1)
    if isinstance(value, Tensor):
        return f"tensor({list(value.shape)}, sum={value.sum().item():.4g})"
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{nested(key)}: {nested(item)}" for key, item in value.items()) + "}"
    if isinstance(value, (list, tuple)):
        return "(" + ", ".join(map(nested, value)) + ")"
    if isinstance(value, (set, frozenset)):
        return nested(sorted(map(nested, value)))
    if isinstance(value, partial):
        return nested((value.func, value.args, value.keywords))
    if inspect.isfunction(value):
        scope = inspect.getclosurevars(value)
        variables = [item for _, item in sorted({**scope.globals, **scope.nonlocals}.items())]
        inputs = [*value.__code__.co_consts, *(value.__defaults__ or ()), *variables]
        return value.__name__ + nested([item for item in inputs if isinstance(item, (int, float))])

    text = repr(value)
    if text == object.__repr__(value):
        return type(value).__name__ + nested(getattr(value, "__dict__", {}))
    return re.sub(r" at 0x[0-9a-fA-F]+", "", text)


def fingerprint(value: Any) -> str:
    """Return a short hash of a description that is too long to display."""
    return hashlib.sha256(describe(value).encode()).hexdigest()[:8]
