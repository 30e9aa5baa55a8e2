"""Observation of the PyTorch calls that lose their effect when the backward pass has already applied the gradients.

A loop may scale its loss, clip gradients and step optimizers deep inside a framework, so these calls are observed in
the whole process while any `layerwise` context is open. Calls for other models work as usual.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor
from torch.amp import GradScaler
from torch.nn import utils
from torch.nn.utils import clip_grad_value_
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from ..data.batches import tensors
from ..errors import ArgumentError
from ..host.process_state import SharedContext
from ..weights.hooks import leaves
from .grad_scaler import ADAPTERS
from .loop_checks import LoopChecks

_OPEN: list[LoopChecks] = []  # The checks of each open `layerwise` context.


def install_guards(checks: LoopChecks, until: ExitStack) -> None:
    """Report the loop's calls to the checks of a context, until a stack is closed."""
    until.enter_context(_PATCHES)
    _OPEN.append(checks)
    until.callback(_OPEN.remove, checks)


def find_checks(parameter: Tensor) -> LoopChecks | None:
    """Return the checks of the `layerwise` context that trains a parameter, or None."""
    for checks in _OPEN.copy():  # Another thread may close its context.
        if parameter in checks.parameters:
            return checks
    return None


@contextmanager
def _patch_torch() -> Iterator[None]:
    # Compiled code would skip the checks. torch.compiler.disable would spend seconds on importing the compiler now.
    eager = torch._disable_dynamo  # type: ignore[attr-defined]
    # clip_grad_norm_ looks this function up on each call, however the loop has imported it.
    clip_norm = partial(eager(_clip_norm), utils.clip_grads_with_norm_)
    scale = GradScaler.scale
    with (
        patch.object(utils.clip_grad, "_clip_grads_with_norm_", clip_norm),
        patch.object(utils, "clip_grads_with_norm_", clip_norm),
        _intercept(clip_grad_value_, eager(_clip_value)),
        patch.object(GradScaler, "scale", eager(lambda scaler, outputs: _scale(scale, scaler, outputs))),
        register_optimizer_step_pre_hook(eager(_on_step)),
    ):
        yield


_PATCHES = SharedContext(_patch_torch)


def _group_by_checks(parameters: list[Tensor]) -> dict[LoopChecks | None, list[Tensor]]:
    groups: dict[LoopChecks | None, list[Tensor]] = {}
    for parameter in parameters:
        if parameter.requires_grad:
            groups.setdefault(find_checks(parameter), []).append(parameter)
    return groups


def _clip_norm(original: Callable[..., None], parameters: Any, max_norm: float, *args: Any, **kwargs: Any) -> None:
    parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
    groups = _group_by_checks(parameters)
    for checks in filter(None, groups):
        if max_norm == checks.max_grad_norm and len(groups) == 1:
            return checks.on_clipping(parameters)  # Clipping twice would round differently.
        checks.check_norm_clipping(groups[checks], max_norm)
    original(parameters, max_norm, *args, **kwargs)


def _clip_value(original: Callable[..., None], parameters: Any, clip_value: float, *args: Any, **kwargs: Any) -> None:
    parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
    groups = _group_by_checks(parameters)
    for checks in filter(None, groups):
        checks.check_value_clipping(groups[checks], clip_value)
    # PyTorch fails if there is no gradient at all, as after an update that the context has skipped for an overflow.
    if not any(groups) or any(parameter.grad is not None for parameter in parameters):
        original(parameters, clip_value, *args, **kwargs)


def _scale(original: Callable[..., Any], scaler: GradScaler, outputs: Any) -> Any:
    """Reject a loss that its context would not unscale. Once it is scaled, it looks like any other loss."""
    owners = (find_checks(leaf) for loss in tensors(outputs) for leaf in leaves(loss))
    if scaler.is_enabled() and any(checks and not checks.has_scaler for checks in owners):
        raise ArgumentError(
            f"GradScaler would multiply this loss by {scaler.get_scale():g}, but each layer is updated during the "
            "backward pass, before the scaler can unscale its gradient. Pass it to the context as scaler=, and "
            "replace scaler.unscale_(), scaler.step() and scaler.update() by optimizer.step()."
        )
    if scaler in ADAPTERS:
        ADAPTERS[scaler].has_scaled = True
    return original(scaler, outputs)


def _on_step(optimizer: Optimizer, args: Any, kwargs: Any) -> None:
    for checks in _OPEN.copy():
        checks.on_any_step(optimizer)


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
