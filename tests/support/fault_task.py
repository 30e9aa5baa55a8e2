"""A task for the fault tests, and losses that fail: workers import them from here."""

import os
import signal
import time
from multiprocessing import current_process

import torch
import torch.nn.functional as F

import minilayup as lu


def loss(module, batch):
    """Cross-entropy."""
    return F.cross_entropy(module(batch[0]), batch[1])


def loss_with_a_fault(fault, worker, module, batch):
    """Cross-entropy; in the process of one worker, what ``fault`` says."""
    if current_process().name == f"minilayup-{worker}":
        match fault:
            case "hang":
                time.sleep(1e6)
            case "exception":
                raise KeyError("oh")
            case "exit":
                os._exit(3)
            case "segfault":
                os.kill(os.getpid(), signal.SIGSEGV)
            case "nan":
                return loss(module, batch) * float("nan")
    return loss(module, batch)


def failing(fault, module, batch):
    """Cross-entropy; with an "exception" or a "nan" once in a while (of the batches, which are shuffled)."""
    value = F.cross_entropy(module(batch[0]), batch[1])
    if float(batch[0][0, 0]) < 1.5:
        return value
    if fault == "exception":
        raise KeyError("oh")
    return value * float("nan")


def task(width=32):
    """Random rows in five classes, for a model with BatchNorm."""
    noise = torch.Generator().manual_seed(0)
    x, y = torch.randn(2000, 20, generator=noise), torch.randint(5, (2000,), generator=noise)
    model = torch.nn.Sequential(
        torch.nn.Linear(20, width), torch.nn.BatchNorm1d(width), torch.nn.ReLU(), torch.nn.Linear(width, 5)
    )
    return lu.Task(model, (x, y), (x[:200], y[:200]), loss, lu.tasks.classification_accuracy)
