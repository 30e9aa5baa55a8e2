"""Loss scaling with the user's ``torch.amp.GradScaler``, for gradients that the backward pass already applies."""

from contextlib import ExitStack

import torch
from torch.amp import GradScaler

from ..errors import ArgumentError
from ..weights.gradients import LossScale
from ..weights.memory import Memory

ADAPTERS: dict[GradScaler, GradScalerAdapter] = {}  # The scalers of all open contexts.


class GradScalerAdapter(LossScale):
    """A `LossScale` that leaves the scale and its policy to a ``GradScaler``.

    Attributes:
        has_scaled: Whether ``scaler.scale`` has been called since the previous step.
    """

    def __init__(self, scaler: GradScaler) -> None:
        super().__init__(Memory())
        self.scaler = scaler
        self.has_scaled = False

    def open(self, until: ExitStack) -> None:
        """Let `minilayup.loops.guards` report the calls of ``scaler.scale``, until a stack is closed."""
        if ADAPTERS.setdefault(self.scaler, self) is not self:
            raise ArgumentError("Another open context updates the same scaler=. Create a GradScaler for each context.")
        until.callback(ADAPTERS.pop, self.scaler)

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
