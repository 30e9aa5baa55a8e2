"""A tiny task and helpers to run threads and to parametrize tests."""

import sys
import threading
from contextlib import nullcontext
from functools import partial
from importlib import import_module
from subprocess import CompletedProcess

import pytest
import torch
from forked import Forked

import minilayup as lu
from minilayup.models import mlp

CLOCKS = [lu.RealClock, lu.VirtualClock]
METHODS = [
    lu.SGD(),
    lu.SyncSGD(3),
    lu.Hogwild(3),
    lu.PDASGD(1, 2),
    lu.PDASGD(3, 2, slack=0),
    lu.LayUp(3),
    lu.CO2(3, steps=4),
    lu.SGP(3, late=2),
    lu.LAPSGD(2, trainers=2, steps=4),
]


@pytest.fixture(autouse=True)
def no_leaked_threads():
    """Fail a test that leaves a training thread running. Import this fixture to apply it to a module."""
    yield
    assert [thread.name for thread in threading.enumerate() if thread.name.startswith("minilayup")] == []


def slow_case(*values):
    """Mark one parameter set as slow."""
    return pytest.param(*values, marks=pytest.mark.slow)


def warns_if(is_expected, match):
    """Return ``pytest.warns`` for the cases of a test that must warn, and an empty context for the others."""
    return pytest.warns(UserWarning, match=match) if is_expected else nullcontext()


def tiny_task():
    """Create a linearly separable classification task with a two-layer MLP."""
    rng = torch.Generator().manual_seed(0)
    x = torch.randn(512, 8, generator=rng)
    y = (x @ torch.randn(8, 3, generator=rng)).argmax(1)
    model = partial(mlp, width=8, hidden=1, inputs=8, classes=3)
    return lu.Task(model, (x, y), (x[:64], y[:64]), lu.tasks.classification_loss, lu.tasks.classification_accuracy)


def run_threads(clock, *bodies):
    """Run each function in a separate thread of ``clock``."""
    clock.run([lu.Program(i, body, index=i) for i, body in enumerate(bodies)])


def run_isolated(function, *arguments):
    """Run a function that may crash or hang in a separate process, where the GIL switches every 10 µs."""
    process = Forked(
        __name__, [function.__module__, function.__name__, *arguments], {}, entry="_call_with_fast_switching"
    )
    try:
        stdout, stderr = process.communicate(200)
    finally:
        process.kill()
        process.wait()
    return CompletedProcess(arguments, process.returncode, stdout, stderr)


def _call_with_fast_switching(module, name, *arguments):
    function = getattr(import_module(module), name)
    sys.setswitchinterval(1e-5)
    function(*arguments)
