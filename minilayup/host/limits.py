"""The CPU cores and the memory that this process can use, which a container may limit."""

import os
import re
from pathlib import Path

import psutil

CGROUP_ROOT = Path("/sys/fs/cgroup")


def cores() -> list[int]:
    """Return the IDs of the CPU cores that this process may use."""
    if hasattr(os, "sched_getaffinity"):
        return sorted(os.sched_getaffinity(0))
    return list(range(os.cpu_count() or 1))


def count_usable_cores() -> int:
    """Return the number of cores that the CPU affinity and any CPU quota allow, and at least 1."""
    limits = [len(cores())]
    for line in read_cgroup_files("cpu.max"):
        # "200000 100000" grants 200,000 microseconds of CPU time per 100,000, which is two cores.
        quota, period = line.split()
        if quota != "max":
            limits.append(int(quota) // int(period))
    return max(1, min(limits))


def read_available_memory() -> int:
    """Return the available memory in bytes, capped by any container limit."""
    limits = [int(limit) for limit in read_cgroup_files("memory.max") if limit != "max"]
    return min([int(psutil.virtual_memory().available), *limits])


def read_cgroup_files(name: str) -> list[str]:
    """Read the resource limit file ``name`` of this process's cgroup and of its ancestors."""
    try:
        match = re.search(r"^0::/(.*)$", Path("/proc/self/cgroup").read_text(), re.MULTILINE)
    except OSError:  # Not Linux.
        return []
    group = CGROUP_ROOT / (match[1] if match else "")
    files = [path / name for path in (group, *group.parents) if path.is_relative_to(CGROUP_ROOT)]
    return [file.read_text().strip() for file in files if file.is_file()]
