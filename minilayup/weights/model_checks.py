"""Checks of a model and its device, for `minilayup.train` and the contexts for custom loops."""

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from ..errors import ArgumentError, warn
from .copying import is_compiled
from .modes import list_names


def reject_lazy_modules(model: nn.Module) -> None:
    """Raise `ArgumentError` if a model has parameters or buffers whose shapes are not known yet."""
    if any(is_lazy(tensor) for tensor in (*model.parameters(), *model.buffers())):
        raise ArgumentError("The model has uninitialized lazy modules. Run one batch through it first.")


def check_model(model: nn.Module) -> None:
    """Check that a model can be trained with layer-wise updates."""
    reject_lazy_modules(model)
    if not any(parameter.requires_grad for parameter in model.parameters()):
        raise ArgumentError("The model has no trainable parameters. It needs at least one with requires_grad=True.")

    for name, module in model.named_modules():
        if any(type(hook).__name__ == "WeightNorm" for hook in module._forward_pre_hooks.values()):
            raise ArgumentError(
                f"Module '{name}' uses the deprecated torch.nn.utils.weight_norm, whose weight is not a parameter. "
                "Use torch.nn.utils.parametrizations.weight_norm."
            )

    if is_compiled(model) or model._compiled_call_impl is not None:
        warn(
            "Applying torch.compile to the whole model delays all gradient hooks until the end of the backward pass, "
            "which prevents layer-wise updates. Compile the model's blocks separately instead."
        )


def warn_about_evaluation_mode(model: nn.Module) -> None:
    """Name the parts of a model that a custom loop trains in evaluation mode, unless that is evidently intended.

    It is intended for single norm layers, for frozen parts, and in modules that override ``train()``.
    """
    intended: set[nn.Module] = set()
    names: list[str] = []
    for name, module in model.named_modules():
        is_frozen = {parameter.requires_grad for parameter in module.parameters()} == {False}
        is_trusted = model.training and type(module).train is not nn.Module.train
        if is_frozen or is_trusted:
            intended.update(module.modules())
        is_inside = any(name.startswith(f"{outer}.") for outer in names)
        is_dropout = isinstance(module, nn.modules.dropout._DropoutNd)
        if not module.training and module not in intended and not is_inside and (module._modules or is_dropout):
            names.append(name)
    if names:
        warn(
            "These modules are in evaluation mode, so they train without dropout or batch statistics: "
            f"{list_names(names)}. This happens when a pretrained model is wrapped, as by get_peft_model(). Unless you "
            "called .eval() on purpose, call .train() on the whole model."
        )


def reject_mps(device: torch.device, feature: str) -> None:
    """Raise `ArgumentError` if ``device`` is an Apple GPU. ``feature`` names what needs another thread or process."""
    if device.type == "mps":
        raise ArgumentError(
            f"The device 'mps' does not support {feature}. Concurrent threads on it crash the process "
            "(https://github.com/pytorch/pytorch/issues/197805), and processes cannot share its tensors. "
            "Use 'cpu', or a single-threaded method such as SGD() with engine='threads'."
        )
