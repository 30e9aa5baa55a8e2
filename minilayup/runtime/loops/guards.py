"""Observation of the PyTorch calls that lose their effect when the backward pass has already applied the gradients."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

from torch import Tensor
from torch.amp import GradScaler
from torch.nn import utils
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from ..engines.process_state import SharedContext
from .grad_scaler import GradScalerGuard
from .loop_checks import LoopChecks, get_parameters


class Guards(SharedContext):
    """An observer of loss scaling, clipping and optimizer steps, which all `layerwise` contexts share.

    A loop may make these calls deep inside a framework, so they are observed in the whole process. Calls for other
    models work as usual.

    Args:
        find_checks: Returns the checks of the `layerwise` context that trains a parameter, or None.
    """

    def __init__(self, find_checks: Callable[[Tensor], LoopChecks | None]) -> None:
        super().__init__(self._observe)
        self._find_checks = find_checks
        self._contexts: list[LoopChecks] = []

    @contextmanager
    def install(self, checks: LoopChecks) -> Iterator[None]:
        """Observe the calls for as long as a `layerwise` context with these checks is open."""
        with self:
            self._contexts.append(checks)
            yield
            self._contexts.remove(checks)

    @contextmanager
    def _observe(self) -> Iterator[None]:
        # clip_grad_norm_ looks this function up on each call, however the loop has imported it.
        clip = partial(self._clip, utils.clip_grads_with_norm_)
        with (
            patch.object(utils.clip_grad, "_clip_grads_with_norm_", clip),
            patch.object(utils, "clip_grads_with_norm_", clip),
            patch.object(GradScaler, "scale", GradScalerGuard(self._lacks_scaler)),
            register_optimizer_step_pre_hook(self._on_step),
        ):
            yield

    def _find_any(self, parameters: Iterable[Tensor]) -> LoopChecks | None:
        return next(filter(None, map(self._find_checks, parameters)), None)

    def _lacks_scaler(self, parameter: Tensor) -> bool:
        checks = self._find_checks(parameter)
        return checks is not None and not checks.has_scaler

    def _clip(self, original: Callable[..., None], parameters: Any, max_norm: float, *args: Any, **kwargs: Any) -> None:
        parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        owners = {parameter: self._find_checks(parameter) for parameter in parameters if parameter.requires_grad}
        for checks in filter(None, dict.fromkeys(owners.values())):
            if max_norm == checks.max_grad_norm and set(owners.values()) == {checks}:
                return checks.on_clipping(parameters)  # Clipping twice would round differently.
            if not checks.can_clip([parameter for parameter, owner in owners.items() if owner is checks]):
                checks.on_other_clipping(max_norm)
        original(parameters, max_norm, *args, **kwargs)

    def _on_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        owner = self._find_any(get_parameters(optimizer))
        for checks in filter(None, {owner, *self._contexts}):
            checks.on_any_step(optimizer, is_for_model=checks is owner)
