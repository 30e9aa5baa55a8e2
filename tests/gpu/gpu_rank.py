"""One rank of a torchrun job on GPUs, which prints its outcome as JSON."""

import json
import os
import sys

import torch
from gpus import LEARNING, MULTIPROCESS_METHODS, flatten_state, small_task

import minilayup as lu
from minilayup.runtime.gpu.streams import is_gpu


def main(name, devices):
    """Train with a method from `MULTIPROCESS_METHODS`, or in a custom loop if ``name`` is "lu.layup"."""
    if name == "lu.layup":
        return train_custom_loop(devices)
    result = lu.train(small_task(), MULTIPROCESS_METHODS[name], engine=lu.Torchrun(), devices=devices, **LEARNING)
    print_outcome(
        result.model,
        samples=result.samples,
        score=result.score,
        merges=result.merges,
        weights=flatten_state(result).tolist(),
    )


def train_custom_loop(devices):
    """Run a custom training loop under `lu.layup` on this rank's GPU."""
    rank = int(os.environ["RANK"])
    task = small_task()
    device = torch.device(devices[rank % len(devices)])
    model = task.model().to(device)
    data = task.train.on(device)
    with lu.layup(model, lu.rules.SGD(0.05), probability=1.0):
        for step in range(40):
            task.loss(model, data.batch(torch.arange(16) + 16 * (step % 30))).backward()
    tensors = [value.double().flatten().cpu() for value in model.state_dict().values()]
    print_outcome(
        model, weights=torch.cat(tensors).tolist(), loss=float(task.loss(model, data.batch(torch.arange(512))))
    )


def print_outcome(model, **fields):
    on_gpu = is_gpu(next(model.parameters()).device)
    sys.stdout.write(json.dumps({"rank": int(os.environ["RANK"]), "on a GPU": on_gpu, **fields}) + "\n")
