"""The outcomes of `minilayup doctor --gpu`, as terminal output and as a file for a bug report."""

import json
import os
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import get_args

import torch

from ...display.json_output import machine_info, replace_non_finite
from ...display.table import Table
from ...runtime.gpu.simulated import is_simulated
from ...trainer.config.devices import describe_cpu_build
from .checks import DDP_SPEED, PLAIN_LOOP_SPEED
from .outcome import Outcome, Status
from .redaction import redact
from .speed import select_workload

# The only environment variables that the file lists.
VARIABLES = """
    CUDA_VISIBLE_DEVICES CUDA_LAUNCH_BLOCKING CUDA_MODULE_LOADING PYTORCH_ALLOC_CONF PYTORCH_CUDA_ALLOC_CONF
    NVIDIA_TF32_OVERRIDE TORCH_ALLOW_TF32_CUBLAS_OVERRIDE NCCL_P2P_DISABLE NCCL_P2P_LEVEL NCCL_SHM_DISABLE
    OMP_NUM_THREADS OMP_PROC_BIND
""".split()


@dataclass
class Report:
    """The outcomes by check name, and the GPUs under test."""

    outcomes: dict[str, Outcome]
    devices: list[str] = field(default_factory=list)

    def select(self, status: Status) -> dict[str, Outcome]:
        """Return the outcomes that have a status, by check name."""
        return {name: outcome for name, outcome in self.outcomes.items() if outcome.status == status}

    def summarize(self) -> str:
        """Return a sentence with the number of checks of each status."""
        counts = ", ".join(f"{len(found)} {status}" for status in get_args(Status) if (found := self.select(status)))
        if is_simulated(self.devices):
            return f"{counts} on simulated GPUs, which say nothing about real hardware."
        if not self.devices:
            return f"{counts}. No GPU was tested. {describe_cpu_build()}".strip()
        return f"{counts} on {' and '.join(self.devices)}."

    def tabulate_speed(self) -> Table:
        """Tabulate each measured throughput and peak memory, and their ratios to the plain loop and to DDP."""
        measured = {name: outcome.values for name, outcome in self.outcomes.items() if "peak_bytes" in outcome.values}
        throughput = {name: values["samples_per_second"] for name, values in measured.items()}
        megabytes = {name: max(values["peak_bytes"].values()) / 1e6 for name, values in measured.items()}
        rows = []
        for name, values in measured.items():
            row = [name.removeprefix("speed-"), str(len(values["peak_bytes"]))]
            for quantity in (throughput, megabytes):
                references = [quantity.get(PLAIN_LOOP_SPEED), quantity.get(DDP_SPEED)]
                row.append(f"{quantity[name]:,.0f}")
                row += [f"{quantity[name] / reference:.2f}" if reference else "-" for reference in references]
            rows.append(row)

        workload = select_workload(self.devices)
        hardware = "simulated GPUs" if is_simulated(self.devices) else " and ".join(self.devices)
        return Table(
            f"Throughput and peak memory on {hardware}: {workload.model.__name__}, batches of {workload.batch_size}",
            columns=["run", "GPUs", "samples/s", "/ loop", "/ DDP", "peak MB", "MB / loop", "MB / DDP"],
            rows=rows,
            notes=[
                f"One run of {workload.steps} batches each, timed after the first third. Two workers, except for sgd "
                "and the loop. Memory counts the tensors of all processes on the fullest GPU, without CUDA contexts "
                "and without the memory that CUDA graphs reserve between replays."
            ],
        )

    def write(self, path: Path) -> None:
        """Write the report as JSON, without personal data."""
        table = self.tabulate_speed()
        content = {
            "summary": self.summarize(),
            "simulated": is_simulated(self.devices),
            "machine": {**machine_info(), "cuda": torch.version.cuda, "hip": torch.version.hip},
            "environment": {name: os.environ[name] for name in VARIABLES if name in os.environ},
            "speed": table.fitted(120).splitlines() if table.rows else [],
            "checks": {name: asdict(outcome) for name, outcome in self.outcomes.items()},
        }
        path.write_text(json.dumps(replace_non_finite(redact(content)), indent=1) + "\n", encoding="utf-8")
