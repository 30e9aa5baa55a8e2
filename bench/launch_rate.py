"""Print how many ResNet-18 steps per second one process can launch. Needs two GPUs, or the null CUDA runtime.

A batch has two images, so that the host is the limit. Each figure is the median of runs that take turns.
"""

import time
from functools import partial
from statistics import median
from typing import Any

import torch

import minilayup as lu

ROUNDS = 9
STEPS = 200
DATA = torch.zeros(512, 3, 32, 32), torch.arange(512) % 10
BATCH = DATA[0][:2], DATA[1][:2]
TASK = lu.Task(lu.models.resnet18(10, 3), DATA, BATCH, lu.tasks.classification_loss)


def measure_loop() -> float:
    """Return the steps per second of a plain loop on one GPU."""
    model = TASK.model().cuda()
    batch = [tensor.cuda() for tensor in BATCH]
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9, fused=True)
    start = time.perf_counter()
    for _ in range(STEPS):
        TASK.loss(model, batch).backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.cuda.synchronize()
    return STEPS / (time.perf_counter() - start)


def measure_layup(probability: float, **options: Any) -> float:
    """Return the steps per second of two LayUp threads together."""
    options |= {"batch_size": 2, "rule": lu.rules.SGD(1e-4, 0.9), "evaluate_every": 10**9, "progress": False}
    method = lu.LayUp(2, probability=probability)
    return STEPS / lu.train(TASK, method, samples=2 * STEPS, devices=["cuda:0", "cuda:1"], **options).seconds


if __name__ == "__main__":
    if torch.cuda.device_count() < 2:
        raise SystemExit(__doc__)
    torch.backends.cudnn.enabled = False  # The null runtime has no cuDNN.
    clipped = partial(measure_layup, layers="block", trace=False, max_layer_grad_norm=0.2)
    runs = {
        "plain loop, one GPU": measure_loop,
        "LayUp, defaults": partial(measure_layup, 1.0),
        "LayUp, defaults, no gossip": partial(measure_layup, 0.0),
        "LayUp, fast configuration": partial(measure_layup, 1.0, layers="block", trace=False),
        "LayUp, fast configuration, no gossip": partial(measure_layup, 0.0, layers="block", trace=False),
        "LayUp, fast configuration, clipping": partial(clipped, 1.0),
        "LayUp, fast configuration, clipping, no gossip": partial(clipped, 0.0),
    }
    rounds = [[run() for run in runs.values()] for _ in range(ROUNDS)]
    print(f"Steps per second on {torch.cuda.get_device_name()}:")
    for name, rates in zip(runs, zip(*rounds)):
        print(f"{median(rates):6.0f}  {name}")
