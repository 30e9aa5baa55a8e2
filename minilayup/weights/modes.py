"""Training and evaluation mode. A module may override ``train()``, as to freeze layers, and return nothing from it."""

from annotationlib import Format
from inspect import getfullargspec

from torch import nn

from ..errors import ArgumentError

MAX_LISTED = 5


def call_train(model: nn.Module) -> None:
    """Call ``model.train()``, unless the model uses that name for something else, such as ``train(loader)``."""
    arguments = getfullargspec(model.train, annotation_format=Format.STRING).args[1:]
    if not arguments:
        model.train()
    elif arguments[0] == "mode" or type(model).eval is nn.Module.eval:  # That eval() passes a mode too.
        model.train(True)


def get_modes(model: nn.Module) -> dict[nn.Module, bool]:
    """Return whether each module of a model is in training mode, with parents before their children."""
    return {module: module.training for module in model.modules()}


def set_modes(modes: dict[nn.Module, bool]) -> None:
    """Switch modules to the given modes through their methods, so that an override can undo its earlier changes."""
    for module, is_training in modes.items():
        if is_training and not module.training:
            call_train(module)
        elif module.training and not is_training:
            module.eval()
    for module, is_training in modes.items():  # An override may ignore its argument, and a module may have two parents.
        module.training = is_training


def enter_training_mode(model: nn.Module) -> None:
    """Call ``model.train()``, as a plain loop does.

    Raises:
        ArgumentError: If the model is in training mode, and the call switches a submodule to that mode. The user may
            have frozen it on purpose or forgotten the call, and the two cannot be told apart.
    """
    in_evaluation = {module: name for name, module in model.named_modules() if model.training and not module.training}
    call_train(model)
    switched = [module for module in in_evaluation if module.training]
    if not switched:
        return

    for module in switched:  # A factory may return the caller's own modules, and the next attempt must fail too.
        module.training = False
    inner = {child for module in switched for child in module.children()}
    names = [in_evaluation[module] for module in switched if module not in inner]
    raise ArgumentError(
        "The model is in training mode, but these submodules are in evaluation mode, without dropout or batch "
        f"statistics: {list_names(names)}. This happens when a pretrained model is wrapped. To train them, call "
        "model.train() before you pass or return the model. To keep them frozen, override train(self, mode=True), and "
        "call their eval() after super().train(mode)."
    )


def list_names(names: list[str]) -> str:
    """Format the first few of some module names for a message."""
    others = f" and {len(names) - MAX_LISTED} more" if len(names) > MAX_LISTED else ""
    return ", ".join(map(repr, names[:MAX_LISTED])) + others
