"""The model's side of a bucket in ``update="step"``: the parameters that the loop trains, and their masks.

A *mask* is a weight that the loop has set to ``-inf`` or ``finfo.min``. No merge can carry one, because adding two of
them overflows. The bucket therefore keeps an ordinary value in its place, which the parameter does not adopt.

On exit, all ranks get the masks of every rank. Only ``update="step"`` supports masks.
"""

import torch
from torch import Tensor

from ..weights.replica import Layer
from .bindings import Binding


class LoopWeights:
    """The parameters of one bucket. Creating it removes their masks from the bucket.

    Args:
        bucket: The copy of these parameters.
        baselines: The transport's baseline of each bucket.

    Attributes:
        bindings: Each parameter with its place in the bucket.
        may_have_masks: False once the latest `inspect` has found only ordinary weights.
        trained_norm: The norm after the latest update, without merges that the update has not used.
    """

    def __init__(self, bucket: Layer, baselines: dict[Layer, Tensor]) -> None:
        self.bindings = list(map(Binding, bucket.names, bucket.parameters, bucket.tensors))
        self._bucket = bucket
        self._baselines = baselines
        self._mask: Tensor | None = None
        self._set_mask(_overflows(bucket.flat))
        bucket.flat.copy_(self._fill(bucket.flat, 0))
        self.may_have_masks = True
        self.trained_norm = compute_norm([bucket.flat])

    @property
    def is_copy_finite(self) -> bool:
        """Whether the weights that `adopt` writes are finite."""
        return bool(self._fill(self._bucket.flat, 0).isfinite().all())

    def get_data(self) -> list[Tensor]:
        """Return the parameters' data. A parameter that the loop has resized or converted counts as unchanged."""
        return [
            item.parameter.data if item.is_compatible else self._bucket.unflatten(self._baseline)[index].clone()
            for index, item in enumerate(self.bindings)
        ]

    def read(self) -> list[Tensor]:
        """Return the weights to publish, in which a mask counts as unchanged."""
        return self.get_data() if self._mask is None else self._bucket.unflatten(self.flatten())

    def flatten(self) -> Tensor:
        """Return the result of `read` as one tensor."""
        flat = self._join(self.get_data())
        return flat if self._mask is None else self._fill(flat, self._baseline.nan_to_num(0, 0, 0))

    def adopt(self) -> None:
        """Give the parameters the bucket's weights, except for their masks."""
        data = self.get_data()
        values = self._bucket.tensors
        if self._mask is not None:
            values = self._bucket.unflatten(self._fill(self._bucket.flat, self._join(data)))
        torch._foreach_copy_(data, values)

    def inspect(self, norm: Tensor, is_update: bool) -> Tensor:
        """Find the masks, and return the norm of the other weights.

        Args:
            norm: The norm of `get_data`.
            is_update: Whether an optimizer has just applied the parameters' gradients.
        """
        trained_norm = norm
        self.may_have_masks = not norm <= torch.finfo(self._bucket.flat.dtype).max / 2
        if not self.may_have_masks:
            self._mask = None
        else:
            weights = self._join(self.get_data())
            grads = [item.parameter.grad if is_update and item.is_compatible else None for item in self.bindings]
            grad = self._join(grads)
            # An infinite gradient also leaves -inf, here or on a peer. That must spread as any explosion does.
            is_set = (weights.real < 0) & grad.isfinite() & ~_overflows(self._baseline)
            is_large = _overflows(weights)
            self._set_mask(self._fill(is_large & is_set, is_large | weights.isnan()))
            weights = self.flatten()
            norm = compute_norm([weights])
            # A NaN without a gradient, as in an unused row of an embedding, has not reached the loss.
            trained_norm = compute_norm([weights.where(weights.isfinite() | (grad != 0), 0)])
        if is_update:
            self.trained_norm = trained_norm
        return norm

    @property
    def _baseline(self) -> Tensor:
        return self._baselines[self._bucket]

    def _set_mask(self, mask: Tensor) -> None:
        self._mask = mask if mask.any() else None

    def _fill(self, flat: Tensor, values: Tensor | float) -> Tensor:
        """Return a tensor in the bucket's layout, with other values in the places of the masks."""
        return flat if self._mask is None else torch.where(self._mask, values, flat)

    def _join(self, tensors: list[Tensor] | list[Tensor | None]) -> Tensor:
        flat = torch.zeros_like(self._bucket.flat)
        for place, tensor in zip(self._bucket.unflatten(flat), tensors):
            if tensor is not None:
                place.copy_(tensor.detach().to_dense())
        return flat


def compute_norm(tensors: list[Tensor]) -> Tensor:
    """Return the L2 norm of a bucket's tensors."""
    dtype = torch.float32 if tensors[0].dtype == torch.float16 else None  # Ordinary norms would overflow float16.
    norm: Tensor = torch.stack(torch._foreach_norm(tensors, 2, dtype)).norm()
    return norm


def _overflows(flat: Tensor) -> Tensor:
    """Return which weights overflow when two of them are added. That includes ``finfo.min`` after weight decay."""
    return (flat + flat).isinf()
