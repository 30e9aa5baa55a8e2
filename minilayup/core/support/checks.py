"""Checks of the arguments and the result of `train`."""

import sys
import warnings
from collections.abc import Iterable, Sequence

import torch
from torch import nn

from ..replica import Replica
from ..threads import ThreadFunction


def check_argument(name: str, value: object, is_valid: bool, expected: str) -> None:
    """Raise a `ValueError` unless ``is_valid``. ``expected`` completes the sentence "Pass ..."."""
    if not is_valid:
        raise ValueError(f"{name}={value!r} is not allowed. Pass {expected}.")


def parse_devices(devices: Sequence[str | torch.device]) -> list[torch.device]:
    """Return the devices that ``devices`` names, which must exist and have one type."""
    check_argument("devices", devices, isinstance(devices, (list, tuple)), "a list, such as ['cuda:0', 'cuda:1']")
    try:
        parsed = [torch.empty(0, device=device).device for device in devices]  # Also turns "cuda" into "cuda:0".
    except (AssertionError, ImportError, RuntimeError, TypeError) as error:
        raise ValueError(f"devices={devices!r} is not available: {error}") from error

    types = {device.type for device in parsed}
    check_argument("devices", devices, len(types) == 1, "a list of devices of one type")
    return parsed


def check_model(model: nn.Module) -> None:
    """Check that a model has trainable parameters, and that they would train in the same way in a copy."""
    parameters = model.parameters() if isinstance(model, nn.Module) else ()
    trainable = [parameter for parameter in parameters if parameter.requires_grad and parameter.numel()]
    check_argument("model", model, bool(trainable), "an nn.Module instance with trainable parameters")

    addresses = {parameter.data_ptr() for parameter in trainable}
    if len(addresses) < len(trainable):
        raise ValueError("Two parameters share memory, but their copies would not. Tie them as a.weight = b.weight.")
    if any(parameter._post_accumulate_grad_hooks for parameter in trainable):
        raise ValueError("A post-accumulate-grad hook would run after the update. Use register_hook(), or lu.train.")


def check_inputs(loss: object, batches: object, method: object, on_batch: object) -> None:
    """Check the functions and the data that `train` has received."""
    is_criterion = str(getattr(loss, "__module__", "")).startswith("torch.nn")  # Such as F.cross_entropy.
    is_loss = callable(loss) and not is_criterion
    check_argument("loss", loss, is_loss, "a function (module, batch) that calls the module and returns the loss")
    check_argument("batches", batches, isinstance(batches, Iterable), "an iterable, such as a list or a DataLoader")
    check_argument("method", method, callable(method), "a function of a Run, such as layup")
    check_argument("on_batch", on_batch, on_batch is None or callable(on_batch), "a function (index, run)")


def check_numbers(workers: object, lr: object, momentum: object) -> None:
    """Check the numbers that `train` has received."""
    check_argument("workers", workers, isinstance(workers, int) and workers > 0, "a positive integer")
    check_argument("lr", lr, _is_between(lr, 0, sys.float_info.max), "a finite number, at least 0")
    check_argument("momentum", momentum, _is_between(momentum, 0, 1), "a number from 0 to 1")


def check_threads(
    functions: Sequence[ThreadFunction], replicas: Sequence[Replica], devices: list[torch.device]
) -> None:
    """Check the thread functions and the replicas that a method has created."""
    if not functions or not replicas:
        raise ValueError("The method must create replicas with run.replica(), and return one function per thread.")

    names = [str(device) for device in devices]
    used = {devices[replica.worker % len(devices)] for replica in replicas}
    are_all_used = used == set(devices)
    check_argument("devices", names, are_all_used, f"at most one per replica, so {len(replicas)} for this method")
    is_safe = devices[0].type != "mps" or len(functions) == 1
    check_argument("devices", names, is_safe, "['cpu'], because several threads on 'mps' crash the process")


def check_result(model: nn.Module, replicas: Sequence[Replica], num_batches: int, lr: float) -> None:
    """Report a run that has trained on no batches, has diverged, or has changed no weight of ``model``."""
    if num_batches == 0:
        raise ValueError("No batch was trained. Pass an unused iterator or a list, with at least one batch per worker.")
    if not all(map(_is_finite, replicas)):
        warnings.warn("Training diverged: some weights are not finite. Lower lr, or check the data.", stacklevel=3)
    if lr > 0 and all(_has_same_weights(replica.module, model) for replica in replicas):
        fix = "The loss must call the module that it receives, and the method must call view.backward()."
        warnings.warn(f"Training changed no weight. {fix}", stacklevel=3)


def _is_between(value: object, low: float, high: float) -> bool:
    return isinstance(value, (int, float)) and low <= value <= high


def _is_finite(replica: Replica) -> bool:
    return all(layer.flat.isfinite().all() for layer in replica.layers)


def _has_same_weights(trained: nn.Module, initial: nn.Module) -> bool:
    pairs = zip(trained.parameters(), initial.parameters())
    return all(torch.equal(after.cpu(), before.cpu()) for after, before in pairs)
