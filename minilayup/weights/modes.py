"""Training and evaluation mode. A module may override ``train()``, as to freeze layers, and return nothing from it."""

from annotationlib import Format
from inspect import getfullargspec

from torch import nn

SET_BY_TRAIN = "_minilayup_mode_set_by_train"  # An attribute of a module, so that copies of the model keep it.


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
    """Call ``model.train()`` as a plain loop does, but keep the submodules that the user put into evaluation mode.

    A module that overrides ``train()`` records the submodules that it has left in that mode. Otherwise the next run
    would take their mode for the user's choice, and ``train()`` could not release them.
    """
    modes = get_modes(model)
    owners = [module for module in modes if type(module).train is not nn.Module.train]
    for owner in owners:
        names = vars(owner).pop(SET_BY_TRAIN, ())
        modes |= {module: True for name, module in owner.named_modules() if name in names}
    call_train(model)
    for owner in owners:
        if names := tuple(name for name, module in owner.named_modules() if not module.training):
            vars(owner)[SET_BY_TRAIN] = names
    set_modes({module: was_training and module.training for module, was_training in modes.items()})
