"""A guard against ``torch.amp.GradScaler``, which cannot unscale gradients that the backward pass already applies."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from torch import Tensor
from torch.amp import GradScaler

from ...data.batches import tensors
from ...errors import ArgumentError
from ..engines.preflight import leaves

_PATCH_LOCK = threading.Lock()


class GradScalerGuard:
    """A replacement for ``GradScaler.scale`` that rejects the losses of models inside `layerwise`.

    Patching is necessary because a scaled loss looks like any other loss. Losses for other optimizers are scaled as
    usual, on every thread.

    Args:
        is_trained: Returns whether an active `layerwise` context updates a parameter.
    """

    def __init__(self, is_trained: Callable[[Tensor], bool]) -> None:
        self._is_trained = is_trained
        self._original = GradScaler.__dict__["scale"]
        self._reference_count = 0

    def __get__(self, scaler: GradScaler | None, owner: type | None = None) -> Any:
        """Bind the guard to a ``GradScaler`` instance, like an ordinary method."""
        return self if scaler is None else partial(self._scale, scaler)

    def _scale(self, scaler: GradScaler, outputs: Any) -> Any:
        parameters = (leaf for loss in tensors(outputs) for leaf in leaves(loss))
        if scaler.is_enabled() and any(map(self._is_trained, parameters)):
            raise ArgumentError(
                f"GradScaler would multiply this loss by {scaler.get_scale():g}, but each layer is updated during the "
                "backward pass, before its gradient can be unscaled. Remove the scaler and use bfloat16, which needs "
                "no loss scaling: torch.autocast(device, dtype=torch.bfloat16)."
            )
        return self._original(scaler, outputs)

    @staticmethod
    def install(is_trained: Callable[[Tensor], bool]) -> None:
        """Patch ``GradScaler.scale`` unless it is already patched. Pair every call with `uninstall`."""
        with _PATCH_LOCK:
            if not isinstance(GradScaler.__dict__["scale"], GradScalerGuard):
                GradScaler.scale = GradScalerGuard(is_trained)  # type: ignore[method-assign, assignment]
            GradScaler.__dict__["scale"]._reference_count += 1

    @staticmethod
    def uninstall() -> None:
        """Undo one call of `install`. The last call restores the original ``GradScaler.scale``."""
        with _PATCH_LOCK:
            guard = GradScaler.__dict__["scale"]
            guard._reference_count -= 1
            if guard._reference_count == 0:
                GradScaler.scale = guard._original  # type: ignore[method-assign]
