"""Floating-point operations (FLOPs) of a model, and what share of the machine's peak a run has made of them: its MFU,
model FLOPs utilisation (Chowdhery et al. 2022, arXiv 2204.02311, appendix B).

Matrix products and convolutions are counted, nothing else; on a CPU not those inside of attention and of nn.LSTM, say.
"""

from __future__ import annotations

import re
import time
from dataclasses import dataclass
from typing import Any

import torch

from ..errors import ArgumentError, choose
from ..runtime.engines.costs import Flops, count_flops
from ..runtime.gpu.streams import is_gpu, name_of
from ..runtime.results.result import Result, machine
from ..task import Task
from ..threads import as_before

__all__ = ["Flops", "Peak", "Utilisation", "count_flops", "measured_peak", "stated_peak", "utilisation"]

# Peak FLOP/s of a GPU by number format, without sparsity, from NVIDIA's data sheets; the first name that fits.  Without
# an entry for tensorfloat32 a GPU computes in float32 whatever torch allows it.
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
    "V100-PCIE": {"float32": 14e12},
    "V100": {"float32": 15.7e12},
    "T4": {"float32": 8.1e12},
}


@dataclass(frozen=True)
class Peak:
    """The most operations a second that a machine can make, and where that number is from."""

    rate: float
    source: str


def measured_peak(threads: int = 1, size: int = 1024, repeats: int = 10) -> Peak:
    """What the processor reaches in the product of two square float32 matrices: the fastest of so many."""
    a, best = torch.randn(size, size), float("inf")
    with as_before():
        torch.set_num_threads(threads)
        for _ in range(repeats):
            start = time.perf_counter()
            a @ a
            best = min(best, time.perf_counter() - start)
    return Peak(2 * size**3 / best, f"measured: product of {size} x {size} float32 matrices, {threads} thread(s)")


def stated_peak(gpu: str, numbers: str = "float32") -> Peak:
    """The data sheet's peak of a GPU, by the name that torch gives it.

    Args:
        numbers: the format of what is multiplied: "float32", "tensorfloat32" or "bfloat16".

    Raises: `ArgumentError` for one that is not known here, and for a slice of a GPU (MIG), which has no data sheet.
    """
    if re.search(r"\bMIG\b", gpu):
        raise ArgumentError(f"{gpu!r} is a slice of a GPU, whose peak no data sheet has: give peak=Peak(rate, source)")
    for name, rates in DATA_SHEETS.items():
        if re.search(rf"\b{name}\b(?! (Ti|D|Laptop)\b)", gpu):  # an RTX 3090 Ti is another card than an RTX 3090
            if numbers == "tensorfloat32" and numbers not in rates:
                numbers = "float32"
            return Peak(rates[choose("numbers", numbers, rates)], f"data sheet: {name}, {numbers}, dense")
    raise ArgumentError(f"the peak of {gpu!r} is not known here: give peak=Peak(rate, source) from its data sheet")


def in_tensorfloat32(counted: Flops) -> bool:
    """Whether torch's flags, as they are now, let a GPU compute any counted part of a float32 model in TF32.

    TF32 keeps 10 of the 23 bits after the point, and is up to eight times as fast.  By default torch uses it for
    convolutions, and not for products of matrices.
    """
    flags: Any = torch.backends  # its types leave some out
    used = [flags.cuda.matmul, flags.cudnn.conv] if counted.convolutions else [flags.cuda.matmul]
    return any(flag.fp32_precision == "tf32" for flag in used)


@dataclass(frozen=True)
class Utilisation:
    """What a run has made of its machine: ``achieved`` operations a second, out of ``peak.rate``."""

    achieved: float
    peak: Peak

    @property
    def mfu(self) -> float:
        """Model FLOPs utilisation, 0 to 1."""
        return self.achieved / self.peak.rate

    def __str__(self) -> str:
        achieved, peak = self.achieved / 1e9, self.peak.rate / 1e9
        return f"MFU {self.mfu:.1%}: {achieved:,.1f} of {peak:,.1f} GFLOP/s ({self.peak.source})"


def utilisation(result: Result, task: Task, peak: Peak | None = None) -> Utilisation:
    """The model's operations in a finished run on real time, over what the machine could have made meanwhile.

    Args:
        peak: of all cores or GPUs that the run could use.  Default: on the CPU measured now, with a thread for each
            program as far as there are cores; on GPUs the sum of their data sheets' numbers, those for TF32 as soon as
            a part of the model may be computed in it (`in_tensorfloat32`).
    """
    if result.unit != "s":
        raise ArgumentError("a virtual second has no operations of a machine: give a run with engine='threads'")
    settings = result.settings
    devices, size = settings["devices"], settings["batch_size"]
    one = count_flops(task, task.model(), task.batch(torch.arange(size), torch.device("cpu"), 0, 0))
    if peak is None and is_gpu(torch.device(devices[0])):
        numbers = settings["autocast"] or ("tensorfloat32" if in_tensorfloat32(one) else "float32")
        peaks = [stated_peak(name_of(device), numbers) for device in sorted(set(devices))]
        peak = Peak(sum(own.rate for own in peaks), " + ".join(own.source for own in peaks))
    achieved = (one.forward + one.backward) * result.samples / size / result.seconds
    return Utilisation(achieved, peak or measured_peak(min(result.threads, machine()["cores"])))
