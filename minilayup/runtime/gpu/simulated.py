"""Recognition of the test suite's simulated GPUs, whose results must not be mistaken for measurements."""

from collections.abc import Iterable

import torch


def is_simulated(devices: Iterable[str | torch.device]) -> bool:
    """Return whether any of the devices is a simulated GPU, which computes on the CPU."""
    return any(str(device).partition(":")[0] == "pretend" for device in devices)
