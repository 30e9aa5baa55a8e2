"""FLOP counts and model FLOPs utilization (MFU): the fraction of the hardware's peak rate that a run achieves.

MFU follows Chowdhery et al. 2022, arXiv 2204.02311, appendix B. Only matrix multiplications and convolutions count. On
the CPU, those inside some operators, such as attention and ``nn.LSTM``, are missed.
"""

from __future__ import annotations

import re
import time
from dataclasses import dataclass
from typing import Any

import torch

from ..errors import ArgumentError, choose
from ..runtime.engines.costs import Flops, count_flops
from ..runtime.gpu.simulated import is_simulated
from ..runtime.gpu.streams import get_device_name, is_gpu
from ..runtime.results.result import Result
from ..runtime.results.serialization import machine_info
from ..runtime.threads import preserve_torch_state
from ..task import Task

__all__ = ["Flops", "Peak", "Utilisation", "count_flops", "measured_peak", "stated_peak", "utilisation"]

# Peak dense FLOP/s by number format, from NVIDIA's data sheets. The first matching name applies. GPUs without a
# tensorfloat32 entry compute in float32 regardless of PyTorch's TF32 settings.
DATA_SHEETS: dict[str, dict[str, float]] = {
    "B200": {"float32": 75e12, "tensorfloat32": 1100e12, "bfloat16": 2250e12},
    "H200 NVL": {"float32": 60e12, "tensorfloat32": 417.5e12, "bfloat16": 835.5e12},
    "H200": {"float32": 67e12, "tensorfloat32": 494.7e12, "bfloat16": 989e12},
    "H100 NVL": {"float32": 60e12, "tensorfloat32": 417.5e12, "bfloat16": 835.5e12},
    "H100 PCIe": {"float32": 51e12, "tensorfloat32": 378e12, "bfloat16": 756e12},
    "H100": {"float32": 67e12, "tensorfloat32": 494.7e12, "bfloat16": 989e12},
    "A100": {"float32": 19.5e12, "tensorfloat32": 156e12, "bfloat16": 312e12},
    "A40": {"float32": 37.4e12, "tensorfloat32": 74.8e12, "bfloat16": 149.7e12},
    "A10G": {"float32": 35e12, "tensorfloat32": 35e12, "bfloat16": 70e12},
    "A10": {"float32": 31.2e12, "tensorfloat32": 62.5e12, "bfloat16": 125e12},
    "L40S": {"float32": 91.6e12, "tensorfloat32": 183e12, "bfloat16": 362e12},
    "L40": {"float32": 90.5e12, "tensorfloat32": 90.5e12, "bfloat16": 181e12},
    "L4": {"float32": 30.3e12, "tensorfloat32": 60e12, "bfloat16": 121e12},
    "RTX A6000": {"float32": 38.7e12, "tensorfloat32": 77.4e12, "bfloat16": 154.8e12},
    "RTX 4090": {"float32": 82.6e12, "tensorfloat32": 82.6e12, "bfloat16": 165.2e12},
    "RTX 3090": {"float32": 35.6e12, "tensorfloat32": 35.6e12, "bfloat16": 71e12},
    "V100-PCIE": {"float32": 14e12, "float16": 112e12},
    "V100": {"float32": 15.7e12, "float16": 125e12},
    "T4": {"float32": 8.1e12, "float16": 65e12},
}


@dataclass(frozen=True)
class Peak:
    """The peak compute rate of the hardware.

    Attributes:
        rate: Floating-point operations per second.
        source: Origin of the number, such as a data sheet or a measurement.
    """

    rate: float
    source: str


def measured_peak(threads: int = 1, size: int = 1024, repeats: int = 10) -> Peak:
    """Measure the CPU's peak FLOP/s as the fastest of ``repeats`` products of float32 [size, size] matrices."""
    matrix = torch.randn(size, size)
    best = float("inf")
    with preserve_torch_state():
        torch.set_num_threads(threads)
        for _ in range(repeats):
            start = time.perf_counter()
            matrix @ matrix
            best = min(best, time.perf_counter() - start)
    return Peak(2 * size**3 / best, f"measured: product of {size} x {size} float32 matrices, {threads} thread(s)")


def stated_peak(gpu: str, numbers: str = "float32") -> Peak:
    """Look up a GPU's peak FLOP/s as stated in its data sheet.

    Args:
        gpu: Device name from `torch.cuda.get_device_name`.
        numbers: Number format: "float32", "tensorfloat32", "float16" or "bfloat16".

    Raises:
        ArgumentError: If the GPU is unknown, or is a Multi-Instance GPU (MIG) partition, which has no data sheet.
    """
    if re.search(r"\bMIG\b", gpu):
        raise ArgumentError(f"{gpu!r} is a GPU partition with no published peak FLOP/s. Pass peak=Peak(rate, source).")
    for name, rates in DATA_SHEETS.items():
        if re.search(rf"\b{name}\b(?! (Ti|D|Laptop)\b)", gpu):  # "RTX 3090" must not match "RTX 3090 Ti".
            if numbers == "tensorfloat32" and numbers not in rates:
                numbers = "float32"
            if "bfloat16" in rates:  # Tensor cores run both 16-bit formats at the same rate.
                rates = {**rates, "float16": rates["bfloat16"]}
            return Peak(rates[choose("numbers", numbers, rates)], f"data sheet: {name}, {numbers}, dense")
    raise ArgumentError(f"The peak FLOP/s of {gpu!r} is not known. Pass peak=Peak(rate, source) from its data sheet.")


def is_tf32_enabled(counted: Flops) -> bool:
    """Return whether PyTorch's current settings let a GPU run any counted operation of a float32 model in TF32.

    TF32 keeps 10 of float32's 23 mantissa bits and is up to eight times as fast. By default, PyTorch uses it for
    convolutions but not for matrix multiplications.
    """
    flags: Any = torch.backends  # The type stubs lack some of these attributes.
    used = [flags.cuda.matmul, flags.cudnn.conv] if counted.convolutions else [flags.cuda.matmul]
    return any(flag.fp32_precision == "tf32" for flag in used)


@dataclass(frozen=True)
class Utilisation:
    """The compute rate of a run compared with the hardware's peak.

    Attributes:
        achieved: Model FLOPs per second during the run.
        peak: Peak rate of the hardware.
    """

    achieved: float
    peak: Peak

    @property
    def mfu(self) -> float:
        """Model FLOPs utilization: the achieved fraction of the peak rate, from 0 to 1."""
        return self.achieved / self.peak.rate

    def __str__(self) -> str:
        achieved = self.achieved / 1e9
        peak = self.peak.rate / 1e9
        return f"MFU {self.mfu:.1%}: {achieved:,.1f} of {peak:,.1f} GFLOP/s ({self.peak.source})"


def utilisation(result: Result, task: Task, peak: Peak | None = None) -> Utilisation:
    """Compute the model FLOPs utilization (MFU) of a finished run.

    Args:
        result: A run that was timed in wall-clock seconds.
        task: The task that it trained.
        peak: Combined peak of the cores or GPUs available to the run. On the CPU, the default is measured now, with the
            run's thread count capped at the core count. On GPUs, it is the sum of the data sheet values, using TF32
            rates if any part of the model may run in TF32.
    """
    if result.unit != "s":
        raise ArgumentError("MFU needs wall-clock time, but this run used the virtual clock. Use engine='threads'.")

    devices = result.settings["devices"]
    batch_size = result.settings["batch_size"]
    flops = count_flops(task, task.model(), task.batch(torch.arange(batch_size), torch.device("cpu"), 0, 0))
    achieved = (flops.forward + flops.backward) * result.samples / batch_size / result.seconds

    if peak is None and is_gpu(torch.device(devices[0])):
        number_format = result.settings["autocast"] or ("tensorfloat32" if is_tf32_enabled(flops) else "float32")
        peaks = [stated_peak(get_device_name(device), number_format) for device in sorted(set(devices))]
        peak = Peak(rate=sum(gpu.rate for gpu in peaks), source=" + ".join(gpu.source for gpu in peaks))
    elif peak is None:
        peak = measured_peak(threads=min(result.threads, machine_info()["cores"]))
    if is_simulated(devices):
        peak = Peak(rate=peak.rate, source=f"{peak.source}; the run used simulated GPUs")
    return Utilisation(achieved, peak)
