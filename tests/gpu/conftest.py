"""Fixtures for the GPU tests, which are skipped without a GPU and end with a table of measurements."""

from pathlib import Path

import pytest
import torch
from gpus import DEVICE_TYPE, IS_SIMULATED, gpu

from minilayup.weights.memory import Memory

HERE = Path(__file__).parent
MEASUREMENTS = pytest.StashKey[list]()


def pytest_configure(config):
    config.stash[MEASUREMENTS] = []


def pytest_collection_modifyitems(items):
    if DEVICE_TYPE is not None:
        return
    built = f"torch {torch.__version__} is built for CUDA {torch.version.cuda}" if torch.version.cuda else "a CPU build"
    reason = f"no GPU on this machine ({built}); make test-gpu simulates two"
    for item in items:
        if HERE in item.path.parents:
            item.add_marker(pytest.mark.skip(reason=reason))


@pytest.fixture
def device():
    """The name of the GPU under test."""
    return f"{DEVICE_TYPE}:0"


@pytest.fixture
def no_tf32():
    """Deterministic convolutions without TF32, for comparisons with the CPU. Matrix products avoid TF32 by default."""
    with torch.backends.cudnn.flags(enabled=True, deterministic=True, allow_tf32=False):
        yield


@pytest.fixture
def races(monkeypatch):
    """A function that returns the counts of races and memory hazards that the simulated GPU has found in this test.

    Tensors in a run's `Memory` (weights, momentum, BatchNorm statistics) are tagged "weights". Threads may race on
    those by design, but on nothing else.
    """
    allocate = Memory._tensor

    def allocate_tagged(self, shape, dtype, device):
        tensor = allocate(self, shape, dtype, device)
        if tensor.device.type == DEVICE_TYPE:
            gpu.tag(tensor, "weights")
        return tensor

    def get_races():
        report = gpu.found()
        hazards = {f"memory: {description}": count for description, count in report["hazards"].items()}
        return {**report["races"], **hazards}

    monkeypatch.setattr(Memory, "_tensor", allocate_tagged)
    gpu.watch(True)
    yield get_races
    gpu.watch(False)


@pytest.fixture
def note(request):
    """A function ``note(label, value)`` that adds a row to the table of measurements."""
    return lambda label, value: request.config.stash[MEASUREMENTS].append((label, value))


def pytest_terminal_summary(terminalreporter, config):
    rows = config.stash[MEASUREMENTS]
    if not rows:
        return
    name = "no GPU" if DEVICE_TYPE is None else gpu.get_device_name(0)
    terminalreporter.section(f"{name}, torch {torch.__version__}")
    width = max(len(label) for label, _ in rows)
    for label, value in rows:
        terminalreporter.write_line(f"{label:<{width}}  {value}")


if IS_SIMULATED:
    gpu.watch(False)
