"""Training and evaluation mode. A module may override ``train()``, as to freeze layers, and return nothing from it."""

from __future__ import annotations

from torch import nn


def get_modes(model: nn.Module) -> dict[nn.Module, bool]:
    """Return whether each module of a model is in training mode, with parents before their children."""
    return {module: module.training for module in model.modules()}


def set_modes(modes: dict[nn.Module, bool]) -> None:
    """Switch modules to the given modes with ``train()``, so that an override can undo what it did for the other."""
    for module, is_training in modes.items():
        if module.training != is_training:
            module.train(is_training)
    for module, is_training in modes.items():  # An override may ignore its argument, and a module may have two parents.
        module.training = is_training


def enter_training_mode(model: nn.Module) -> None:
    """Call ``model.train()`` as a plain loop does, but leave the submodules that are in evaluation mode in it."""
    modes = get_modes(model)
    model.train()
    set_modes({module: was_training and module.training for module, was_training in modes.items()})
