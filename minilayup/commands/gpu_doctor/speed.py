"""Throughput and peak GPU memory, measured with the plain loop and the ResNet-18 workload of `minilayup bench`."""

import gc
import json
import os
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from ...experiments.benchmarks.plain_loop import WORKLOADS, TimedWorkload, time_plain_loop, train_workload
from ...methods import Method
from ...runtime.gpu.simulated import is_simulated
from ...runtime.gpu.streams import get_device_module
from .outcome import Outcome, check_complete

WORKLOAD = replace(WORKLOADS["resnet18"], batch_size=64, steps=72)
SIMULATED_WORKLOAD = replace(WORKLOADS["cnn"], batch_size=8, steps=18)  # ResNet-18 would take minutes on the CPU.
PARTS = 3  # The first third of a run is its warm-up, in which DDP, NCCL and peer access set themselves up.


def select_workload(devices: list[str]) -> TimedWorkload:
    """Return the model and the run length for these devices."""
    return SIMULATED_WORKLOAD if is_simulated(devices) else WORKLOAD


def measure_plain_loop(devices: list[str]) -> Outcome:
    """Measure a standard PyTorch loop on one GPU."""
    workload = select_workload(devices)
    task = workload.make_task()
    warm_up = workload.steps // PARTS
    steps = workload.steps - warm_up
    before = _reset_peaks(devices)
    time_plain_loop(task, replace(workload, steps=warm_up), threads=1, device=devices[0])
    seconds = time_plain_loop(task, replace(workload, steps=steps), threads=1, device=devices[0])
    return _summarize(steps * workload.batch_size / seconds, before, [_read_peaks(devices)])


def measure_method(devices: list[str], *, method: Method, **options: Any) -> Outcome:
    """Measure a `train` call. Its peak memory on a GPU is the sum of the peaks of all its processes."""
    workload = select_workload(devices)
    task = workload.make_task()
    before = _reset_peaks(devices)
    with tempfile.TemporaryDirectory() as folder:
        task = replace(task, loss=PeakRecordingLoss(task.loss, devices, Path(folder)))
        result = train_workload(task, workload, method=method, devices=devices, evaluations=PARTS, **options)
        check_complete(result)
        peaks = [json.loads(path.read_text(encoding="utf-8")) for path in Path(folder).iterdir()]

    warm = next(point for point in result.points if point.samples)
    throughput = (result.samples - warm.samples) / (result.seconds - warm.seconds)
    outcome = _summarize(throughput, before, [_read_peaks(devices), *peaks])
    outcome.values.update(warm_up_samples_per_second=warm.samples / warm.seconds, worker_processes=len(peaks))
    return outcome


@dataclass
class PeakRecordingLoss:
    """A loss function that writes a worker process's peak memory to a file, because each has its own allocator."""

    loss: Callable[[nn.Module, Any], Tensor]
    devices: list[str]
    folder: Path
    parent: int = field(default_factory=os.getpid)
    calls: int = 0

    def __call__(self, model: nn.Module, batch: Any) -> Tensor:
        if os.getpid() != self.parent:
            self.calls += 1
            if self.calls.bit_count() == 1:  # Only at powers of two, so that it barely affects the throughput.
                (self.folder / str(os.getpid())).write_text(json.dumps(_read_peaks(self.devices)), encoding="utf-8")
        return self.loss(model, batch)


def _reset_peaks(devices: list[str]) -> dict[str, int]:
    """Start a new memory measurement, and return the bytes that earlier checks have left on each GPU."""
    gpu = get_device_module(torch.device(devices[0]))
    gpu.init()  # `reset_peak_memory_stats` rejects devices until the backend is initialized.
    gc.collect()
    gpu.empty_cache()
    for device in devices:
        gpu.reset_peak_memory_stats(device)
    return {device: gpu.memory_allocated(device) for device in devices}


def _read_peaks(devices: list[str]) -> dict[str, int]:
    return {device: get_device_module(torch.device(device)).max_memory_allocated(device) for device in devices}


def _summarize(throughput: float, before: dict[str, int], processes: list[dict[str, int]]) -> Outcome:
    peaks = {device: sum(process[device] for process in processes) - before[device] for device in before}
    memory = " + ".join(f"{peak / 1e6:,.0f}" for peak in peaks.values())
    values = {"samples_per_second": throughput, "peak_bytes": peaks}
    return Outcome("measured", f"{throughput:,.0f} samples/s, peak memory {memory} MB", values)
