"""Loss scaling and gradient clipping, which are applied between the backward pass and the optimizer."""

import math
from collections.abc import Callable, Iterable, Sequence

import torch
from torch import Tensor

from ..errors import Diverged, number, warn
from .hooks import Grads
from .memory import Memory

# The defaults of torch.amp.GradScaler.
INITIAL_SCALE = 2.0**16
GROWTH_INTERVAL = 2000
# float16 spans 2^-24 to 2^16. A gradient that overflows at a still smaller scale is not finite at any scale.
MIN_SCALE = 2.0**-24


class LossScale:
    """The dynamic loss scale of one replica, with the policy of `torch.amp.GradScaler`.

    GradScaler itself allows only one batch in flight, and its state cannot be shared between processes.
    """

    def __init__(self, memory: Memory) -> None:
        self._lock = memory.lock
        self._scale = memory.floats(1)
        self._batches = memory.integers(1)  # Started since the scale last changed.
        self._overflows = memory.integers(1)
        if memory.fresh:
            self._scale[0] = INITIAL_SCALE

    @property
    def overflows(self) -> int:
        """The number of batches whose gradients have overflowed."""
        return self._overflows[0]

    def next(self) -> float:
        """Return the scale for a new batch. It doubles after `GROWTH_INTERVAL` batches without an overflow."""
        with self._lock:
            if self._batches[0] >= GROWTH_INTERVAL:
                self._scale[0] *= 2
                self._batches[0] = 0
            self._batches[0] += 1
            return self._scale[0]

    def on_overflow(self, scale: float) -> None:
        """Halve the scale that overflowed. Concurrent batches that overflow at the same scale halve it only once."""
        if scale <= MIN_SCALE:
            raise Diverged(
                f"The gradients are not finite even with a loss scale of {scale:g}. "
                "Check the loss function, or train without autocast='float16'."
            )
        with self._lock:
            self._scale[0] = min(self._scale[0], scale / 2)
            self._batches[0] = 0
            self._overflows[0] += 1


class GradientTransform:
    """Unscaling and clipping of the gradients of one batch at a time. By default, it changes nothing.

    Args:
        loss_scale: The replica's loss scale for float16, or None.
        max_norm: Limit on the L2 norm of all gradients in one call, or None.
        max_layer_norm: Limit on the L2 norm of each layer's gradients, or None. It is applied first.
        on_skip: Receiver of a warning when an update is skipped because the norm for ``max_norm`` is not finite.

    Attributes:
        scale: Factor by which the current batch's loss is multiplied.
        overflowed: Whether a gradient of the current batch was not finite.
        is_active: Whether any of the arguments is set.
    """

    def __init__(
        self,
        loss_scale: LossScale | None = None,
        max_norm: float | None = None,
        max_layer_norm: float | None = None,
        on_skip: Callable[[str], object] = warn,
    ) -> None:
        self._on_skip = on_skip
        self.loss_scale = loss_scale
        self.max_norm = max_norm
        self.max_layer_norm = max_layer_norm
        self.is_active = (loss_scale, max_norm, max_layer_norm) != (None, None, None)
        self.scale = 1.0
        self.overflowed = False

    def begin(self) -> None:
        """Start a new batch."""
        self.overflowed = False
        if self.loss_scale is not None:
            self.scale = self.loss_scale.next()

    def scale_loss(self, loss: Tensor) -> Tensor:
        """Multiply a loss by the batch's scale, so that small gradients do not underflow in float16."""
        return loss if self.loss_scale is None else loss.float() * self.scale

    def __call__(self, layers: Sequence[Grads]) -> None:
        """Unscale and clip, in place, the gradients of the layers that are updated together.

        After an overflow, these gradients and all further ones of the batch are replaced by None, which optimizers
        skip. Layers that the batch has already updated had finite gradients, and keep their update.
        """
        if not self.is_active:
            return
        by_layer = [dense_values(grads) for grads in layers]
        values = [tensor for tensors in by_layer for tensor in tensors]

        if self.loss_scale is not None and not self.overflowed and not unscale_(values, self.scale):
            self.overflowed = True
            self.loss_scale.on_overflow(self.scale)
        if self.overflowed:
            _discard(layers)
            return

        if self.max_layer_norm is not None:
            for tensors in by_layer:
                clip_(tensors, self.max_layer_norm)
        # Reading the norm waits for the GPU, which would be too slow for each layer's.
        if self.max_norm is not None and not math.isfinite(clip_(values, self.max_norm)):
            _discard(layers)
            self._on_skip(
                "The gradient norm is not finite, so max_grad_norm= skipped an update. It may skip further ones "
                "without a warning. Check the loss and the data, or lower the learning rate."
            )


def _discard(layers: Sequence[Grads]) -> None:
    for grads in layers:
        grads[:] = [None] * len(grads)


def dense_values(grads: Grads) -> list[Tensor]:
    """Return dense tensors that alias a layer's gradient values. Sparse entries of ``grads`` are coalesced first."""
    grads[:] = [grad.coalesce() if grad is not None and grad.is_sparse else grad for grad in grads]
    return [grad.values() if grad.is_sparse else grad for grad in grads if grad is not None]


def unscale_(grads: Iterable[Tensor], scale: float) -> bool:
    """Divide gradients by the loss scale in place, and return whether all are finite. This waits for the GPU."""
    real = [torch.view_as_real(grad) if grad.is_complex() else grad for grad in grads if grad.numel()]
    for group in _group_by_device(real):
        torch._foreach_div_(group, scale)
    return bool(torch.nn.utils.get_total_norm(real).isfinite())


def clip_(grads: list[Tensor], max_norm: float) -> Tensor:
    """Scale gradients in place and return their former norm, as `torch.nn.utils.clip_grad_norm_` does."""
    norm = torch.nn.utils.get_total_norm(grads)
    factor = (max_norm / (norm + 1e-6)).clamp(max=1.0)
    for group in _group_by_device(grads):
        torch._foreach_mul_(group, factor.to(group[0].device))
    return norm


def _group_by_device(tensors: list[Tensor]) -> Iterable[list[Tensor]]:
    groups: dict[torch.device, list[Tensor]] = {}
    for tensor in tensors:
        groups.setdefault(tensor.device, []).append(tensor)
    return groups.values()


def resolve_max_norm(name: str, value: float | None) -> float | None:
    """Return a gradient clipping threshold as a positive float, or None for no clipping."""
    return None if value is None else number(name, value, low=0, open_low=True)
