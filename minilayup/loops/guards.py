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
from torch.nn.utils import clip_grad_value_
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from ..host.process_state import SharedContext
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
            _intercept(clip_grad_value_, self._clip_value),
            patch.object(GradScaler, "scale", GradScalerGuard(self._lacks_scaler)),
            register_optimizer_step_pre_hook(self._on_step),
        ):
            yield

    def _find_any(self, parameters: Iterable[Tensor]) -> LoopChecks | None:
        return next(filter(None, map(self._find_checks, parameters)), None)

    def _lacks_scaler(self, parameter: Tensor) -> bool:
        checks = self._find_checks(parameter)
        return checks is not None and not checks.has_scaler

    def _group_by_owner(self, parameters: list[Tensor]) -> dict[LoopChecks | None, list[Tensor]]:
        groups: dict[LoopChecks | None, list[Tensor]] = {}
        for parameter in parameters:
            if parameter.requires_grad:
                groups.setdefault(self._find_checks(parameter), []).append(parameter)
        return groups

    def _clip(self, original: Callable[..., None], parameters: Any, max_norm: float, *args: Any, **kwargs: Any) -> None:
        parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        groups = self._group_by_owner(parameters)
        for checks in filter(None, groups):
            if max_norm == checks.max_grad_norm and len(groups) == 1:
                return checks.on_clipping(parameters)  # Clipping twice would round differently.
            checks.check_norm_clipping(groups[checks], max_norm)
        original(parameters, max_norm, *args, **kwargs)

    def _clip_value(
        self, original: Callable[..., None], parameters: Any, clip_value: float, *args: Any, **kwargs: Any
    ) -> None:
        parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        groups = self._group_by_owner(parameters)
        for checks in filter(None, groups):
            checks.check_value_clipping(groups[checks], clip_value)
        # PyTorch fails if there is no gradient at all, as after an update that the context has skipped for an overflow.
        if not any(groups) or any(parameter.grad is not None for parameter in parameters):
            original(parameters, clip_value, *args, **kwargs)

    def _on_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        owner = self._find_any(get_parameters(optimizer))
        for checks in filter(None, {owner, *self._contexts}):
            checks.on_any_step(optimizer, is_for_model=checks is owner)


@contextmanager
def _intercept(decorated: Any, replacement: Callable[..., None]) -> Iterator[None]:
    """Make a decorated function call ``replacement(original, ...)``, however the loop has imported it.

    ``clip_grad_value_`` passes its parameters to no other function that could be patched.
    """
    original = decorated.__wrapped__
    [cell] = (cell for cell in decorated.__closure__ if cell.cell_contents is original)
    cell.cell_contents = partial(replacement, original)
    try:
        yield
    finally:
        cell.cell_contents = original
