"""Print how many ResNet-18 steps one process can launch per step of a plain loop, eagerly and from CUDA graphs.

It needs a GPU or the null CUDA runtime, and adds columns for two GPUs if it has them. A batch has two images, so that
the host is the limit. Each figure counts the steps of all threads, and is the median of runs that take turns.
"""

import sys
import time
from statistics import median
from typing import Any

import torch

import minilayup as lu
from minilayup.display.table import Table

ROUNDS = 5
SECONDS = 1.0
STARTING_STEPS = 16
DATA = torch.zeros(512, 3, 32, 32), torch.arange(512) % 10
BATCH = DATA[0][:2], DATA[1][:2]
TASK = lu.Task(lu.models.resnet18(10, 3), DATA, BATCH, lu.tasks.classification_loss)
FAST = {"layers": "block", "trace": False}
RUNS: dict[str, tuple[lu.Method, dict[str, Any]]] = {
    "SGD(), fast configuration": (lu.SGD(), FAST),
    "Hogwild(3), fast configuration": (lu.Hogwild(3), FAST),
    "PDASGD(1, 2), fast configuration": (lu.PDASGD(1, 2), FAST),
    "SyncSGD(2), fast configuration": (lu.SyncSGD(2), FAST),
    "LayUp(2), fast configuration": (lu.LayUp(2, probability=1.0), FAST),
    "LayUp(4), fast configuration": (lu.LayUp(4, probability=1.0), FAST),
    "LayUp(2), defaults": (lu.LayUp(2, probability=1.0), {}),
}


def measure_loop() -> float:
    """Return the steps per second of a plain loop on one GPU."""
    model = TASK.model().cuda()
    batch = [tensor.cuda() for tensor in BATCH]
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9, fused=True)
    start = time.perf_counter()
    steps = 0
    while time.perf_counter() - start < SECONDS:
        TASK.loss(model, batch).backward()
        optimizer.step()
        optimizer.zero_grad()
        steps += 1
    torch.cuda.synchronize()
    return steps / (time.perf_counter() - start)


def measure_method(method: lu.Method, **options: Any) -> float:
    """Return the steps per second of all of a method's threads together, once they have created their views."""
    options |= {"batch_size": 2, "rule": lu.rules.SGD(1e-4, 0.9), "score_worker0": False, "progress": False}
    result = lu.train(TASK, method, seconds=SECONDS, evaluate_every=[2 * STARTING_STEPS, 10**9], **options)
    _, start, end = result.points
    return (end.samples - start.samples) / 2 / (end.seconds - start.seconds)


def main(selection: str = "") -> None:
    """Measure the runs whose name contains ``selection``, and print the table."""
    torch.backends.cudnn.enabled = False  # The null runtime has no cuDNN.
    gpus = lu.gpus()
    columns = {"eager": (gpus[:1], False), "graphs": (gpus[:1], True)}
    if len(gpus) > 1:
        columns |= {"two GPUs, eager": (gpus[:2], False), "two GPUs, graphs": (gpus[:2], True)}

    measure_loop()  # Loads the kernels.
    loop_rates = []
    rows = []
    for name, (method, options) in RUNS.items():
        if selection not in name:
            continue
        ratios: dict[str, list[float]] = {column: [] for column in columns}
        for _ in range(ROUNDS):
            loop_rates.append(measure_loop())
            for column, (devices, cuda_graphs) in columns.items():
                if len(devices) <= method.max_devices:
                    rate = measure_method(method, devices=devices, cuda_graphs=cuda_graphs, **options)
                    ratios[column].append(rate / loop_rates[-1])
        rows.append([name, *(f"{median(values):.2f}" if values else "–" for values in ratios.values())])

    title = f"Steps per step of a plain loop ({median(loop_rates):.0f} per second) on {torch.cuda.get_device_name()}"
    print(Table(title, ["run", *columns], rows, []))


if __name__ == "__main__":
    if not torch.cuda.is_available() and not torch.cuda.device_count():
        raise SystemExit(__doc__)
    main(*sys.argv[1:])
