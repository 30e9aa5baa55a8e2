"""The description of the drivers and GPUs. These calls can hang or crash too, so they run as checks."""

import shutil
import subprocess
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from ...host.spawning import SHARED_MEMORY
from ...runtime.gpu.streams import get_device_name
from ...trainer.config.devices import gpus
from ..doctor import check_cores, check_gpu, check_memory
from .outcome import Outcome

# The default output of nvidia-smi would list the command lines of other programs.
DRIVER_QUERY = "--query-gpu=index,name,driver_version,compute_mode,memory.total,memory.used,utilization.gpu"


def query_driver() -> Outcome:
    """Ask the NVIDIA driver for its version and its GPUs. This also works where PyTorch cannot use them."""
    program = shutil.which("nvidia-smi")
    if program is None:
        return Outcome("skipped", "nvidia-smi is not installed")
    answer = subprocess.run([program, DRIVER_QUERY, "--format=csv"], capture_output=True, text=True)
    if answer.returncode:
        return Outcome("skipped", f"nvidia-smi failed: {(answer.stdout + answer.stderr).strip()}")
    lines = answer.stdout.splitlines()
    return Outcome("measured", "; ".join(lines[1:]), {"nvidia-smi": lines})


def find_devices() -> Outcome:
    """Run a kernel on each GPU. The value "usable" lists those on which it works."""
    usable = gpus()
    finding = check_gpu()
    values = {"usable": usable}
    if finding.state == "problem":
        return Outcome("failed", str(finding), values)
    if not usable:
        return Outcome("skipped", str(finding), values)
    return Outcome("passed", finding.text, values)


def describe_system(devices: list[str]) -> Outcome:
    """Collect the properties of the GPUs, the versions of their libraries and the resources of the host."""
    values: dict[str, Any] = {device: {"name": get_device_name(device)} for device in devices}
    message = f"{check_cores().text} {check_memory().text}"
    if Path(SHARED_MEMORY).is_dir():
        values["free_shared_memory_bytes"] = shutil.disk_usage(SHARED_MEMORY).free
    if torch.device(devices[0]).type == "cuda":
        values["cudnn"] = torch.backends.cudnn.version()
        values["nccl"] = torch.cuda.nccl.version() if dist.is_available() and dist.is_nccl_available() else None
        values["compiled_for"] = torch.cuda.get_arch_list()
        values["float32_matmul_precision"] = torch.get_float32_matmul_precision()
        for device in devices:
            properties = torch.cuda.get_device_properties(device)
            peers = [peer for peer in devices if peer != device and torch.cuda.can_device_access_peer(device, peer)]
            values[device].update(
                capability=f"{properties.major}.{properties.minor}",
                memory_bytes=properties.total_memory,
                peer_access=peers,
            )
    return Outcome("measured", message, values)
