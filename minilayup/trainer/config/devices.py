"""GPU discovery and validation of the ``devices=`` argument."""

import os
import shutil
import time
import warnings
from collections.abc import Sequence
from itertools import permutations
from typing import Any

import torch

from ...core.gpu import select_gpus
from ...errors import ArgumentError, check_type, warn
from ...methods.blockwise.base import BlockwiseMethod
from ...runtime.gpu.streams import check_arrival, is_gpu, select_device
from ...runtime.method import Method
from ...weights.model_checks import reject_mps

UNINSTALL = "pip uninstall -y torch torchvision"  # Otherwise pip keeps another build of the same version.
WHEELS = "https://download.pytorch.org/whl"


def check_devices(devices: Sequence[str] | None, virtual: bool, threads: int = 1) -> list[torch.device]:
    """Resolve device names and check that one run can use the devices together.

    Args:
        devices: Device names, or None for the CPU. A name may be repeated.
        virtual: Whether the run uses the virtual clock, which supports only the CPU.
        threads: Number of training threads on this node.

    Returns:
        The devices. Worker ``w`` uses the one at index ``w % len(devices)``.

    Raises:
        ArgumentError: If a device is unavailable or does not suit the run.
    """
    return [_resolve_device(device, virtual) for device in _parse_devices(devices, threads)]


def select_devices(
    devices: Sequence[str] | None, method: Method, engine: str, *, drop_extra: bool = False
) -> tuple[list[torch.device], list[torch.device]]:
    """Check the ``devices`` argument of a run, and choose those that this process uses.

    A torchrun rank uses one device and makes it the current one. It does not even test the others, because a single
    kernel would create a CUDA context of several hundred MB there.

    Args:
        devices: Device names, or None for the CPU.
        method: The training method.
        engine: Name of the engine.
        drop_extra: Whether devices that the method cannot use get a warning instead of an error.

    Returns:
        The devices of this process, and the devices of the whole run.
    """
    requested = _parse_devices(devices, method.threads)
    if engine in ("processes", "torchrun"):
        reject_mps(requested[0], f"engine={engine!r}")
    if engine != "torchrun":
        requested = [_resolve_device(device, engine == "virtual") for device in requested]

    if problem := _describe_unused_devices(requested, method):
        if not drop_extra:
            raise ArgumentError(f"{problem} Remove the extra devices.")
        warn(f"{problem} The extra devices are not used.")
        requested = requested[: method.max_devices]
    if engine != "torchrun":
        return requested, requested

    variable = os.environ.get("LOCAL_RANK", os.environ.get("RANK", ""))
    local_rank = int(variable) if variable.isdecimal() else 0  # The engine reports a missing or invalid rank.
    device = _resolve_device(requested[local_rank % len(requested)], virtual=False)
    select_device(device)
    return [device], requested


def check_gpu_copies(devices: Sequence[torch.device]) -> None:
    """Raise `SetupError` if a copy between two of the GPUs is corrupt, which some machines do not report."""
    for source, target in permutations(select_gpus(devices), 2):
        values = torch.arange(2**12) + time.time_ns()  # Reused memory must not hold these values already.
        check_arrival(values.to(source).to(target), values, f"Copies from {source} to {target}")


def _parse_devices(devices: Sequence[str] | None, threads: int) -> list[torch.device]:
    check_type("devices", devices, (str, list, tuple, type(None)), "a list of names, such as ['cpu']")
    if devices is None:
        devices = "cpu"
    names = [devices] if isinstance(devices, str) else list(devices)
    if not names:
        raise ArgumentError("devices=[] is empty. Omit it or name at least one device, such as 'cpu'.")

    parsed = [_parse_device(name) for name in names]
    if len({device.type for device in parsed}) > 1:
        raise ArgumentError(
            f"devices={names} mixes device types. Copies between the CPU and a GPU block the sending thread, and a "
            "CPU worker is slow enough to dominate any measurement. Pass devices of one type."
        )
    if threads > 1:
        reject_mps(parsed[0], f"{threads} threads")
    return parsed


def _resolve_device(device: torch.device, virtual: bool) -> torch.device:
    """Check that a device can train, and return it with its index: "cuda" becomes "cuda:0"."""
    name = str(device)
    if device.type != "meta":
        device = _probe_device(device)
    if virtual and device.type != "cpu":
        raise ArgumentError(f"devices: the virtual clock runs on CPU tensors, not on {name!r}. Use engine='threads'.")
    if device.type == "meta":
        raise ArgumentError("devices: 'meta' tensors hold no data and cannot be trained. Use 'cpu'.")
    return device


def _describe_unused_devices(devices: list[torch.device], method: Method) -> str | None:
    """Explain why a method cannot use all of the devices, or return None if it can."""
    names = list(map(str, devices))
    replicas = method.max_devices
    workers = max(method.workers, replicas)
    if isinstance(method, BlockwiseMethod) and len(devices) > method.blocks:
        return f"devices={names} lists {len(devices)} devices for {method.blocks} block(s)."
    if method.threads > replicas and len(set(devices)) > replicas:
        return (
            f"devices={names} lists too many devices. The threads of this method share {replicas} replica(s), and a "
            "replica cannot span devices."
        )
    if len(devices) > workers:
        return f"devices={names} lists {len(devices)} devices for {workers} worker(s)."
    return None


def gpus() -> list[str]:
    """Return the names of the usable GPUs, such as ``["cuda:0", "cuda:1"]``, or an empty list if there are none.

    A GPU that cannot run kernels, because the card or its driver is too old for this build of PyTorch, is skipped with
    a warning that gives the reason. Under torchrun the GPUs are not tested, so that a rank occupies only its own.
    Apple's "mps" is not listed, because it supports only single-threaded methods.
    """
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    if accelerator is None or not is_gpu(accelerator):
        return []

    names = [f"{accelerator.type}:{index}" for index in range(torch.accelerator.device_count())]
    if "RANK" in os.environ:
        return names

    usable = []
    for name in names:
        try:
            usable.append(str(_probe_device(torch.device(name))))
        except ArgumentError as error:
            warnings.warn(str(error), stacklevel=2)
    return usable


def _probe_device(device: torch.device) -> torch.device:
    """Run a test kernel on a device and return the device with its index filled in."""
    try:
        one = torch.ones(1, device=device)
        (one + one).item()  # an old GPU can allocate memory even if PyTorch has no kernels for it
        return one.device
    except (RuntimeError, AssertionError) as error:
        raise _make_device_error(str(device), error) from None


def _parse_device(name: Any) -> torch.device:
    try:
        return torch.device(name)
    except (RuntimeError, TypeError) as error:
        raise _make_device_error(name, error) from None


def describe_cpu_build() -> str:
    """Return how to get PyTorch's CUDA build if its CPU build is installed beside an NVIDIA driver, or else ""."""
    if torch.version.cuda or torch.version.hip or not shutil.which("nvidia-smi"):
        return ""
    return (
        "This machine has an NVIDIA driver, but PyTorch is the CPU build, which is pip's default on Windows. To use "
        f"the GPU, run `{UNINSTALL}`, then `pip install torch torchvision --index-url {WHEELS}/cu132`, "
        "and restart Python."
    )


def _make_device_error(name: Any, error: Exception) -> ArgumentError:
    reason = str(error).splitlines()[0]
    advice = describe_cpu_build() if str(name).startswith("cuda") else ""
    if "no kernel image" in reason:  # https://github.com/pytorch/pytorch/issues/190385
        reason = "this build of PyTorch has no kernels for it"
        advice = "PyTorch's builds for this Python need a GPU from Turing (GTX 16 series, T4) on. Select another GPU."
    fix = f"{advice} Or use 'cpu'." if advice else "Use 'cpu' instead."
    return ArgumentError(f"devices: {name!r} cannot be used on this machine ({reason}). {fix}")
