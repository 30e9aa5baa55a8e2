"""A script that trains with four threads on one GPU and prints each run's counters. A crash sets the exit code."""

import json
import sys
from functools import partial

import torch

import minilayup as lu
from minilayup.models import mlp

CASES = {"pd": lu.PDASGD(1, 3), "hogwild": lu.Hogwild(4, update="layer"), "layup": lu.LayUp(4, probability=0.5)}


def train_and_count(method, device: str, batches: int) -> dict:
    """Train for ``batches`` batches and return the counters."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(512, 16, generator=generator)
    y = (x @ torch.randn(16, 3, generator=generator)).argmax(1)
    task = lu.Task(partial(mlp, 16, 1, 16, 3), (x, y), (x, y), lu.tasks.classification_loss)
    result = lu.train(
        task,
        method,
        samples=4 * batches,
        batch_size=4,
        rule=lu.rules.SGD(0.01),
        devices=[device],
        evaluate_every=4 * batches,
        progress=False,
    )
    layers = range(len(result.trace.layers))
    return {
        "samples": result.samples // 4,
        "updates": result.updates,
        "writes": [sum(result.trace.staleness(k).values()) for k in layers],
        "samples/s": result.samples_per_second,
    }


if __name__ == "__main__":
    device = sys.argv[1]
    batches = int(sys.argv[2])
    sys.setswitchinterval(1e-5)
    print(json.dumps({name: train_and_count(method, device, batches) for name, method in CASES.items()}))
