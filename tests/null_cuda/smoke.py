"""Train with both drivers and `lu.layup` on the null CUDA runtime, and print what `test_smoke` checks."""

import json
import os
import sys
import threading
import warnings
from functools import partial
from itertools import pairwise
from statistics import median

import torch

import minilayup as lu
from minilayup import core

GPUS = ["cuda:0", "cuda:1"]
STEPS = 16
DATA = torch.zeros(512, 3, 8, 8), torch.arange(512) % 10
BATCH = DATA[0][:2], DATA[1][:2]
MODEL = lu.models.resnet18(10, 3)
LOSS = lu.tasks.classification_loss


def train_in_core(devices):
    core.train(MODEL, LOSS, [BATCH] * STEPS, core.layup, workers=2, devices=devices, momentum=0.9)


def train_in_runtime(devices, **options):
    options |= {"batch_size": 2, "rule": lu.rules.SGD(0.01, 0.9), "evaluate_every": 10**9, "progress": False}
    task = lu.Task(MODEL, DATA, BATCH, LOSS)
    result = lu.train(task, lu.LayUp(2, probability=1.0), samples=2 * STEPS, devices=devices, **options)
    assert result.merges == 2 * STEPS * len(result.trace.layers)


def train_in_loop():
    """Return the merges of three steps with one layer, which is too large for one frame."""
    device = GPUS[int(os.environ["RANK"])]
    model = torch.nn.Linear(1100, 1100, device=device)
    with lu.layup(model, lu.rules.AdamW(0.01), probability=1.0) as context:
        transport = context._group.transport
        for _ in range(3):
            model(torch.zeros(2, 1100, device=device)).sum().backward()
            transport.flush()
    return sum(transport.merges)


def count_calls(train):
    """Return the median number of Python calls that a thread makes from one call of the loss to the next."""
    threads = []

    def start_profile(*_):
        calls = 0
        marks = []
        threads.append(marks)

        def profile(frame, event, argument):
            nonlocal calls
            if event == "call":
                calls += 1
                if frame.f_code is LOSS.__code__:
                    marks.append(calls)

        sys.setprofile(profile)

    threading.setprofile(start_profile)
    train(GPUS)
    threading.setprofile(None)
    return median(end - start for marks in threads for start, end in pairwise(marks))


if __name__ == "__main__":
    warnings.filterwarnings("error", message="(?s).*stream")
    torch.backends.cudnn.enabled = False
    torch.cuda.init()  # From now on, PyTorch counts the null GPUs instead of the machine's.

    train_in_core(GPUS[1:])
    train_in_runtime(GPUS[1:])
    contexts = [torch._C._cuda_hasPrimaryContext(index) for index in range(2)]
    runs = {
        "core": train_in_core,
        "default": train_in_runtime,
        "fast": partial(train_in_runtime, layers="block", trace=False),
    }
    calls = {name: count_calls(train) for name, train in runs.items()}
    print(json.dumps({"contexts": contexts, "calls": calls, "merges": lu.launch(train_in_loop, 2)}))
