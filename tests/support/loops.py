"""Custom training loops that `lu.launch` and `ranks.outcome` run in child processes."""

import copy
import ctypes
import io
import json
import multiprocessing
import os
import random
import signal
import threading

import numpy
import torch
import torch.nn.functional as F
from torch import nn

import minilayup as lu
from minilayup.errors import ArgumentError


def train(steps, fault=None, update="layer"):
    """Train rank r for ``(r + 1) * steps`` steps on its own data, and return its weights and accuracy.

    Rank 1 gets the ``fault`` at its step 20. The other ranks cannot finish first, because they wait for it on exit.
    """
    earlier_threads = threading.enumerate()  # A rank of `lu.launch` has one that watches its parent.
    model = nn.Sequential(nn.Linear(12, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 4))  # Deliberately unseeded.
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    with lu.layup(model, optimizer if update == "step" else lu.rules.SGD(0.1, momentum=0.9), update=update) as context:
        generator = torch.Generator().manual_seed(context.rank)
        for step in range(steps * (1 + context.rank)):
            x = torch.randn(8, 12, generator=generator)
            F.cross_entropy(model(x), x[:, :4].argmax(1)).backward()
            if update == "step":
                optimizer.step()
                optimizer.zero_grad()
            if context.rank == 1 and step == 20:
                if fault == "kill":
                    signal.raise_signal(signal.SIGKILL)
                if fault == "exception":
                    raise KeyError("injected fault")

    x = torch.randn(500, 12, generator=torch.Generator().manual_seed(9))
    is_correct = model.eval()(x).argmax(1) == x[:, :4].argmax(1)
    return {
        "weights": model.state_dict(),
        "steps": context.steps,
        "accuracy": float(is_correct.float().mean()),
        "threads": [thread.name for thread in threading.enumerate() if thread not in earlier_threads],
    }


def get_rank_and_thread_count():
    return [int(os.environ["RANK"]), torch.get_num_threads()]


def return_objects():
    return nn.Linear(2, 3), numpy.mean([0.25, 0.75]), lambda number: 2 * number


def use_rngs_and_data_loader():
    """Return draws from Python's and NumPy's RNGs, the sum that a worker process loads, and its start method."""
    loader = torch.utils.data.DataLoader(range(8), batch_size=4, num_workers=1)
    return {
        "draws": [random.random(), float(numpy.random.rand())],
        "sum": sum(int(batch.sum()) for batch in loader),
        "start_method": multiprocessing.get_start_method(),
    }


def modify_model():
    """Assign weights to a model inside `lu.layup`, then copy, unfreeze and convert it. Return the effects."""
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
    body, head = model
    body.requires_grad_(False)
    x = torch.ones(2, 4)
    with lu.layup(model, lu.rules.SGD(0.1)):
        for _ in range(3):
            head.weight.data = torch.zeros(1, 4)
            model(x).sum().backward()
        distance = float(head.weight.detach().abs().max())

        model_copy = copy.deepcopy(model)
        torch.save(model, io.BytesIO())
        model_copy(x).sum().backward()

        body.requires_grad_(True)
        try:
            model(x)
        except ArgumentError as error:
            message = str(error)
        body.requires_grad_(False)

        model.double()
    return {"distance": distance, "error": message, "dtype": str(head.weight.dtype), "weights": model.state_dict()}


def hold_gil(options):
    """Train for 10 steps, of which rank 0 spends one holding the GIL for 2 seconds. Return the step count."""
    model = nn.Linear(4, 1)
    with lu.layup(model, lu.rules.SGD(0.01), **options) as context:
        for step in range(10):
            model(torch.ones(8, 4)).mean().backward()
            if step == 5 and context.rank == 0:
                ctypes.PyDLL(None).sleep(2)  # PyDLL calls C functions without releasing the GIL.
    return context.steps


def use_different_models():
    """Enter `lu.layup` with a model whose size depends on the rank."""
    with lu.layup(nn.Linear(2 + int(os.environ["RANK"]), 2)):
        pass


def main(fault, update):
    """Train with a fault on rank 1 and print a JSON report."""
    report = train(100, fault, update)
    print(json.dumps({"head": report["weights"]["0.weight"].flatten().tolist(), "accuracy": report["accuracy"]}))
