"""FLOP counts and model FLOPs utilization (MFU): the fraction of the hardware's peak rate that a run achieves.

MFU follows Chowdhery et al. 2022, arXiv 2204.02311, appendix B. Only matrix multiplications and convolutions count.
"""

import timeit
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from ..data.batches import to_device
from ..display.json_output import machine_info
from ..errors import ArgumentError, choose
from ..host.process_state import preserve_torch_state
from ..runtime import costs
from ..runtime.costs import Flops
from ..runtime.gpu.simulated import is_simulated
from ..runtime.gpu.streams import is_gpu, synchronize
from ..task import Task
from ..trainer.results.result import Result
from ..weights.copying import alias_on, copy_model

__all__ = ["Flops", "Peak", "Utilisation", "count_flops", "measured_peak", "utilisation"]

GPU_MATRIX_SIZE = 4096  # Enough to fill a large GPU, in 64 MB per matrix.


@dataclass(frozen=True)
class Peak:
    """The peak compute rate of the hardware.

    Attributes:
        rate: Floating-point operations per second.
        source: Origin of the number, such as a data sheet or a measurement.
    """

    rate: float
    source: str


def count_flops(task: Task, model: nn.Module, data: Any, layers: str | list[str] = "module") -> Flops:
    """Count the FLOPs of training on the batch ``data``. This uses the meta device, which computes only shapes.

    A model that needs values, as for ``.item()``, is run instead. On the CPU, that misses attention and ``nn.LSTM``.
    """
    meta = torch.device("meta")
    try:
        return costs.count_flops(task, copy_model(model, alias_on(meta)).to(meta), to_device(data, meta), layers)
    except Exception:  # An error that has nothing to do with the meta device is raised again by the real pass.
        return costs.count_flops(task, model, data, layers)


def measured_peak(
    threads: int = 1, size: int = 1024, repeats: int = 10, device: str = "cpu", numbers: str = "float32"
) -> Peak:
    """Measure a device's peak FLOP/s as the fastest of ``repeats`` products of [size, size] matrices.

    Args:
        threads: Number of intra-op threads, for the CPU.
        size: Rows of each matrix.
        repeats: Number of products.
        device: The device to measure.
        numbers: Number format: "float32", "tensorfloat32", "float16" or "bfloat16".
    """
    choose("numbers", numbers, ("float32", "tensorfloat32", "float16", "bfloat16"))
    matrix = torch.randn(size, size).to(device, getattr(torch, numbers.removeprefix("tensor")))
    matmul: Any = torch.backends.cuda.matmul
    precision = matmul.fp32_precision

    def multiply() -> None:
        matrix @ matrix
        synchronize([matrix.device])

    try:
        matmul.fp32_precision = "tf32" if numbers == "tensorfloat32" else precision
        with preserve_torch_state():
            torch.set_num_threads(threads)
            best = min(timeit.repeat(multiply, number=1, repeat=repeats))
    finally:
        matmul.fp32_precision = precision
    where = f"{threads} thread(s)" if device == "cpu" else device
    return Peak(2 * size**3 / best, f"measured: product of {size} x {size} {numbers} matrices, {where}")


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
        peak: Combined peak of the cores or GPUs available to the run. The default is measured now: on the CPU with
            the run's thread count capped at the core count, and on GPUs in TF32 if any part of the model may use it.
    """
    if result.unit != "s":
        raise ArgumentError("MFU needs wall-clock time, but this run used the virtual clock. Use engine='threads'.")

    devices = result.settings["devices"]
    batch_size = result.settings["batch_size"]
    flops = count_flops(task, task.model(), task.batch(torch.arange(batch_size), torch.device("cpu"), 0, 0))
    achieved = (flops.forward + flops.backward) * result.samples / batch_size / result.seconds

    if peak is None and is_gpu(torch.device(devices[0])):
        number_format = result.settings["autocast"] or ("tensorfloat32" if is_tf32_enabled(flops) else "float32")
        size = 256 if is_simulated(devices) else GPU_MATRIX_SIZE
        peaks = [measured_peak(size=size, device=device, numbers=number_format) for device in sorted(set(devices))]
        peak = Peak(rate=sum(gpu.rate for gpu in peaks), source=" + ".join(gpu.source for gpu in peaks))
    elif peak is None:
        peak = measured_peak(threads=min(result.threads, machine_info()["cores"]))
    if is_simulated(devices):
        peak = Peak(rate=peak.rate, source=f"{peak.source}; the run used simulated GPUs")
    return Utilisation(achieved, peak)
