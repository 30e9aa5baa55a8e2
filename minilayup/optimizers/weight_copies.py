"""Copies of the weights in an optimizer's state, such as master weights, which must follow the merges of gossip.

An optimizer that writes its copy to the parameter would undo every change that it has not made itself. A run therefore
stores the *difference* between each copy and the weights, and adds the current weights to it before each step.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import KeyPath, tree_leaves_with_path, tree_map_with_path

TOLERANCE = 2 * torch.finfo(torch.bfloat16).eps  # The copy or the parameter may have been rounded.


def is_copy(value: Any, weights: Tensor) -> bool:
    """Return whether a value has the same elements as ``weights`` up to rounding, in any shape, dtype and device."""
    if not isinstance(value, Tensor) or value.is_sparse or value.numel() != weights.numel():
        return False
    return torch.allclose(value.to(weights).flatten(), weights.flatten(), rtol=TOLERANCE, atol=0)


def find_copies(state: dict[str, Any], weights: Tensor) -> set[KeyPath]:
    """Return the paths of the tensors in a parameter's state that are copies of ``weights``."""
    return {path for path, leaf in tree_leaves_with_path(state) if is_copy(leaf, weights)}


def shift_copies(state: dict[str, Any], copies: Collection[KeyPath], weights: Tensor, sign: int) -> dict[str, Any]:
    """Return a parameter's state with ``sign * weights`` added to the tensors at the given paths, out of place."""

    def shift(path: KeyPath, leaf: Any) -> Any:
        return leaf.add(weights.to(leaf).reshape(leaf.shape), alpha=sign) if path in copies else leaf

    return dict(tree_map_with_path(shift, state))
