"""GPU discovery and validation of the ``devices=`` argument."""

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
    """Resolve device names and check that one run can use the devices together.

    Args:
        devices: Device names, or None for the CPU. A name may be repeated.
        virtual: Whether the run uses the virtual clock, which supports only the CPU.
        threads: Number of training threads on this node.
        workers: Number of workers, if known. Every device needs at least one.
        replicas: Number of replicas, if known. A replica that workers share cannot span devices.

    Returns:
        The devices. Worker ``w`` uses the one at index ``w % len(devices)``.

    Raises:
        ArgumentError: If a device is unavailable or does not suit the run.
    """
    check_type("devices", devices, (str, list, tuple, type(None)), "a list of names, such as ['cpu']")
    if devices is None:
        devices = "cpu"
    names = [devices] if isinstance(devices, str) else list(devices)
    if not names:
        raise ArgumentError("devices=[] is empty. Omit it or name at least one device, such as 'cpu'.")

    resolved = [_parse_device(name) for name in names]
    if len({device.type for device in resolved}) > 1:
        raise ArgumentError(
            f"devices={names} mixes device types. Copies between the CPU and a GPU block the sending thread, and a "
            "CPU worker is slow enough to dominate any measurement. Pass devices of one type."
        )
    if resolved[0].type == "mps" and threads > 1:
        raise ArgumentError(
            f"devices={names} does not support {threads} threads. Concurrent threads on 'mps' crash the process "
            "(https://github.com/pytorch/pytorch/issues/197805), and processes cannot share its tensors. "
            "Use 'cpu' or a single-threaded method such as SGD()."
        )

    for index, (name, device) in enumerate(zip(names, resolved)):
        if device.type != "meta":
            resolved[index] = _probe_device(name, device)  # "cuda" becomes "cuda:0"
        if virtual and device.type != "cpu":
            raise ArgumentError(
                f"devices: the virtual clock runs on CPU tensors, not on {name!r}. Use engine='threads'."
            )
        if device.type == "meta":
            raise ArgumentError("devices: 'meta' tensors hold no data and cannot be trained. Use 'cpu'.")

    if workers is not None and len(resolved) > workers:
        raise ArgumentError(
            f"devices={names} lists {len(resolved)} devices for {workers} worker(s). Remove the extra devices."
        )
    if replicas is not None and len(set(resolved)) > replicas:
        raise ArgumentError(
            f"devices={names} lists too many devices. The workers of this method share {replicas} replica(s), and a "
            "replica cannot span devices. Remove the extra devices."
        )
    return resolved


def gpus() -> list[str]:
    """Return the names of the usable GPUs, such as ``["cuda:0", "cuda:1"]``, or an empty list if there are none.

    A GPU that cannot run kernels, because the card or its driver is too old for this build of PyTorch, is skipped with
    a warning that gives the reason.
    """
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    if accelerator is None or not is_gpu(accelerator):
        return []

    usable = []
    for index in range(torch.accelerator.device_count()):
        name = f"{accelerator.type}:{index}"
        try:
            usable.append(str(_probe_device(name, torch.device(name))))
        except ArgumentError as error:
            warnings.warn(str(error), stacklevel=2)
    return usable


def _probe_device(name: Any, device: torch.device) -> torch.device:
    """Run a test kernel on a device and return the device with its index filled in."""
    try:
        one = torch.ones(1, device=device)
        (one + one).item()  # an old GPU can allocate memory even if PyTorch has no kernels for it
        return one.device
    except (RuntimeError, AssertionError, NotImplementedError) as error:
        raise _make_device_error(name, error) from None


def _parse_device(name: Any) -> torch.device:
    try:
        return torch.device(name)
    except (RuntimeError, TypeError) as error:
        raise _make_device_error(name, error) from None


def _make_device_error(name: Any, error: Exception) -> ArgumentError:
    reason = str(error).splitlines()[0]
    if "no kernel image" in reason:  # https://github.com/pytorch/pytorch/issues/190385
        reason = (
            "this build of PyTorch has no kernels for it. GPUs older than Turing need the CUDA 12.6 build, last "
            "offered for PyTorch 2.14: pip install torch==2.14.* --index-url https://download.pytorch.org/whl/cu126"
        )
    return ArgumentError(f"devices: {name!r} cannot be used on this machine ({reason}). Use 'cpu' instead.")
