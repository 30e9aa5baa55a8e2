"""``torch.amp.GradScaler`` and layers that are written during the backward pass do not go together."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.amp import GradScaler

from ...data.batches import tensors
from ...errors import ArgumentError
from ..engines.preflight import leaves

CHANGING = threading.Lock()


class Scale:
    """Stands in for ``GradScaler.scale`` while a loop is open, and refuses losses of which a loop would learn.

    Nothing else could tell: a loss that was multiplied looks like any other.  Losses for other optimisers pass, in each
    thread.  The first loop puts it in place, and the last one gives torch its own back.

    Args:
        trained: whether an open loop writes a parameter.
    """

    def __init__(self, trained: Callable[[Tensor], bool]) -> None:
        self._trained, self._own, self._loops = trained, GradScaler.__dict__["scale"], 0

    def __get__(self, scaler: GradScaler | None, kind: type | None = None) -> Any:
        """As a function does, become a method of the scaler."""
        return self if scaler is None else lambda outputs: self._scale(scaler, outputs)

    def _scale(self, scaler: GradScaler, outputs: Any) -> Any:
        if scaler.is_enabled() and any(self._trained(leaf) for loss in tensors(outputs) for leaf in leaves(loss)):
            raise ArgumentError(
                f"GradScaler multiplies this loss by {scaler.get_scale():g}, and each layer is written in the backward "
                "pass, before anybody could divide its gradient again. Leave the scaler out, and compute in bfloat16, "
                "which needs none: torch.autocast(device, dtype=torch.bfloat16)"
            )
        return self._own(scaler, outputs)

    @staticmethod
    def begin(trained: Callable[[Tensor], bool]) -> None:
        """A loop begins."""
        with CHANGING:
            if not isinstance(GradScaler.__dict__["scale"], Scale):
                GradScaler.scale = Scale(trained)  # type: ignore[method-assign, assignment]
            GradScaler.__dict__["scale"]._loops += 1

    @staticmethod
    def end() -> None:
        """A loop has ended."""
        with CHANGING:
            scale = GradScaler.__dict__["scale"]
            scale._loops -= 1
            if scale._loops == 0:
                GradScaler.scale = scale._own  # type: ignore[method-assign]
