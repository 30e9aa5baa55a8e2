"""Loss scaling with the user's ``torch.amp.GradScaler``, for gradients that the backward pass already applies."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.amp import GradScaler

from ..data.batches import tensors
from ..errors import ArgumentError
from ..weights.gradients import LossScale
from ..weights.hooks import leaves
from ..weights.memory import Memory

_ACTIVE: dict[GradScaler, GradScalerAdapter] = {}  # The scalers of all open contexts.


class GradScalerAdapter(LossScale):
    """A `LossScale` that leaves the scale and its policy to a ``GradScaler``.

    Attributes:
        has_scaled: Whether ``scaler.scale`` has been called since the previous step.
    """

    def __init__(self, scaler: GradScaler) -> None:
        super().__init__(Memory())
        self.scaler = scaler
        self.has_scaled = False

    def open(self) -> None:
        """Start to observe ``scaler.scale``, which requires an installed `GradScalerGuard`."""
        if _ACTIVE.setdefault(self.scaler, self) is not self:
            raise ArgumentError("Another open context updates the same scaler=. Create a GradScaler for each context.")

    def close(self) -> None:
        """Undo `open`."""
        del _ACTIVE[self.scaler]

    def next(self) -> float:
        """Return the scale of the current step's gradients."""
        if not self.has_scaled:
            raise ArgumentError(
                "The context has a scaler=, but this step's loss was not scaled by it. "
                "Call scaler.scale(loss).backward()."
            )
        return self.scaler.get_scale()

    def on_overflow(self, scale: float) -> None:
        """Leave the scale unchanged until `end_step`."""

    def end_step(self, overflowed: bool, device: torch.device) -> None:
        """Call ``scaler.update()`` for a step whose gradients did or did not overflow."""
        # A GradScaler learns of an overflow only from an optimizer's gradients, so show it a placeholder.
        flag = torch.zeros((), dtype=torch.float32, device=device)
        flag.grad = torch.full_like(flag, torch.inf if overflowed else 0.0)
        self.scaler.unscale_(torch.optim.SGD([flag]))
        self.scaler.update()
        self.has_scaled = False


class GradScalerGuard:
    """A replacement for ``GradScaler.scale`` that rejects losses which a `layerwise` context would not unscale.

    Patching is necessary because a scaled loss looks like any other loss. Losses for other optimizers are scaled as
    usual, on every thread.

    Args:
        is_trained: Returns whether an active `layerwise` context without a scaler updates a parameter.
    """

    def __init__(self, is_trained: Callable[[Tensor], bool]) -> None:
        self._is_trained = is_trained
        self._original = GradScaler.__dict__["scale"]

    def __get__(self, scaler: GradScaler | None, owner: type | None = None) -> Any:
        """Bind the guard to a ``GradScaler`` instance, like an ordinary method."""
        return self if scaler is None else partial(self._scale, scaler)

    def _scale(self, scaler: GradScaler, outputs: Any) -> Any:
        parameters = (leaf for loss in tensors(outputs) for leaf in leaves(loss))
        if scaler.is_enabled() and any(map(self._is_trained, parameters)):
            raise ArgumentError(
                f"GradScaler would multiply this loss by {scaler.get_scale():g}, but each layer is updated during the "
                "backward pass, before the scaler can unscale its gradient. Pass it to the context as scaler=, and "
                "replace scaler.unscale_(), scaler.step() and scaler.update() by optimizer.step()."
            )
        if scaler in _ACTIVE:
            _ACTIVE[scaler].has_scaled = True
        return self._original(scaler, outputs)
