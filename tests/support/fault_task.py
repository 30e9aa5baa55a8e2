"""A small task and faulty loss functions for the fault tests, in a module that worker processes can import."""

import os
import signal
import time
from multiprocessing import current_process

import torch
import torch.nn.functional as F

import minilayup as lu


def loss(module, batch):
    """Return the cross-entropy of a batch."""
    return F.cross_entropy(module(batch[0]), batch[1])


def fail_in_worker(fault, worker, marker, module, batch):
    """Return the cross-entropy, but trigger ``fault`` in the process of one worker.

    The other workers wait until that worker has created the file ``marker``, so that they cannot use up the budget.
    """
    name = current_process().name
    if name == f"minilayup-{worker}":
        marker.touch()
        match fault:
            case "hang":
                time.sleep(1e6)
            case "exception":
                raise KeyError("oh")
            case "exit":
                os._exit(3)
            case "fork-and-exit":
                if os.fork() == 0:
                    while marker.exists():  # The child outlives the run.
                        time.sleep(0.01)
                os._exit(3)
            case "segfault":
                os.kill(os.getpid(), signal.SIGSEGV)
            case "nan":
                return loss(module, batch) * float("nan")
    while name.startswith("minilayup-") and not marker.exists():
        time.sleep(0.001)
    return loss(module, batch)


def fail_on_some_batches(fault, module, batch):
    """Return the cross-entropy, but trigger an "exception" or a "nan" in the few batches that start with an outlier."""
    inputs, _ = batch
    value = loss(module, batch)
    if float(inputs[0, 0]) < 1.5:
        return value
    if fault == "exception":
        raise KeyError("oh")
    return value * float("nan")


def task(width=32):
    """Create a task with random samples in five classes and a model with BatchNorm."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(2000, 20, generator=generator)
    y = torch.randint(5, (2000,), generator=generator)
    model = torch.nn.Sequential(
        torch.nn.Linear(20, width), torch.nn.BatchNorm1d(width), torch.nn.ReLU(), torch.nn.Linear(width, 5)
    )
    return lu.Task(model, (x, y), (x[:200], y[:200]), loss, lu.tasks.classification_accuracy)
