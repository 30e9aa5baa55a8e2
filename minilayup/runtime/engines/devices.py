"""Which devices there are, and whether a run can use them."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Any

import torch

from ...errors import ArgumentError, check_type
from ..gpu.streams import is_gpu


def check_devices(
    devices: Sequence[str] | None,
    virtual: bool,
    threads: int = 1,
    workers: int | None = None,
    replicas: int | None = None,
) -> list[torch.device]:
    """The devices, if they are there and can be used together; worker w is to be on device w % how many there are.

    Args:
        devices: their names; the same one several times is allowed. None: the CPU.
        virtual: whether the virtual clock is used, which is for the CPU alone.
        threads: programs of the run on this machine.
        workers: of the run; a device for nobody is refused. None: not known yet.
        replicas: of the run, where workers share one; it cannot lie on several devices.

    Raises: `ArgumentError`.
    """
    check_type("devices", devices, (str, list, tuple, type(None)), "a list of names, such as ['cpu']")
    names = ["cpu"] if devices is None else [devices] if isinstance(devices, str) else list(devices)
    if not names:
        raise ArgumentError("devices=[] is empty: leave it out, or name at least one, such as 'cpu'")
    places = [_named(name) for name in names]
    if len({place.type for place in places}) > 1:
        raise ArgumentError(
            f"devices={names}: give devices of one kind. Between the CPU and a GPU a layer is copied by a program that "
            "waits for it, and a worker on the CPU is so much slower that the run would measure little else"
        )
    if places[0].type == "mps" and threads > 1:
        raise ArgumentError(
            "devices: on 'mps' two threads that compute at the same time end the whole process "
            "(https://github.com/pytorch/pytorch/issues/197805), and processes cannot share its tensors; "
            "use 'cpu', or a method with one program, such as SGD()"
        )
    for index, (name, place) in enumerate(zip(names, places)):
        if place.type != "meta":
            places[index] = _computing(name, place)  # "cuda" becomes "cuda:0"
        if virtual and place.type != "cpu":
            raise ArgumentError(
                f"devices: the virtual clock runs on CPU tensors, not on {name!r}; use engine='threads'"
            )
        if place.type == "meta":
            raise ArgumentError("devices: 'meta' tensors have no numbers to train; use 'cpu'")
    if workers is not None and len(places) > workers:
        raise ArgumentError(f"devices={names}: {len(places)} devices for {workers} worker(s); leave out the others")
    if replicas is not None and len(set(places)) > replicas:
        raise ArgumentError(
            f"devices={names}: the workers of this method share {replicas} replica(s), and each lies on one device; "
            "leave out the others"
        )
    return places


def gpus() -> list[str]:
    """The GPUs that PyTorch can compute on, such as ["cuda:0", "cuda:1"]; an empty list without any.

    One that is there but cannot compute (its driver or the card is too old for this build of PyTorch) is left out, and
    a warning says why.
    """
    kind = torch.accelerator.current_accelerator(check_available=True)
    if kind is None or not is_gpu(kind):
        return []
    found = []
    for name in (f"{kind.type}:{index}" for index in range(torch.accelerator.device_count())):
        try:
            found.append(str(_computing(name, torch.device(name))))
        except ArgumentError as error:
            warnings.warn(str(error), stacklevel=2)
    return found


def _computing(name: Any, place: torch.device) -> torch.device:
    """The device, with its number, once it has computed something: an old GPU gives memory and has no kernels."""
    try:
        one = torch.ones(1, device=place)
        (one + one).item()
        return one.device
    except (RuntimeError, AssertionError, NotImplementedError) as error:
        raise _unusable(name, error) from None


def _named(name: Any) -> torch.device:
    try:
        return torch.device(name)
    except (RuntimeError, TypeError) as error:
        raise _unusable(name, error) from None


def _unusable(name: Any, error: Exception) -> ArgumentError:
    reason = str(error).splitlines()[0]
    if "no kernel image" in reason:  # https://github.com/pytorch/pytorch/issues/190385
        reason = (
            "this build of PyTorch has no kernels for it. Cards before Turing need the build for CUDA 12.6, which ends "
            "with PyTorch 2.14: pip install torch==2.14.* --index-url https://download.pytorch.org/whl/cu126"
        )
    return ArgumentError(f"devices: {name!r} cannot be used on this machine ({reason}); 'cpu' can")
