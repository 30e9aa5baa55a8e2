"""Print the GPU memory and the start-up time that CUDA graphs add to a ResNet-18 run with batches of 128 images.

It needs a GPU, or the null CUDA runtime with the argument ``--no-cudnn``. Memory is what PyTorch has reserved during
training. The time covers the whole call of `lu.train`, without the training itself.
"""

import sys
import time
from statistics import median
from typing import Any

import torch

import minilayup as lu
from minilayup.display.table import Table

DATA = torch.zeros(512, 3, 32, 32), torch.arange(512) % 10
TASK = lu.Task(lu.models.resnet18(10, 3), DATA, (DATA[0][:2], DATA[1][:2]), lu.tasks.classification_loss)
FAST = {"layers": "block", "trace": False}
RUNS: dict[str, tuple[lu.Method, dict[str, Any]]] = {
    "SGD(), fast configuration": (lu.SGD(), FAST),
    "PDASGD(1, 2), fast configuration": (lu.PDASGD(1, 2), FAST),
    "LayUp(2), fast configuration": (lu.LayUp(2, probability=1.0), FAST),
    "LayUp(2), defaults": (lu.LayUp(2, probability=1.0), {}),
}


def measure(method: lu.Method, **options: Any) -> tuple[float, float]:
    """Return the reserved megabytes at the evaluation in the middle of a run, and the seconds outside training."""
    reserved = []

    def on_evaluation(point: Any, model: Any) -> None:
        reserved.append(torch.cuda.memory_reserved() / 1e6)
        torch.cuda.empty_cache()  # At the first evaluation, the cache holds only the memory of the trial batches.

    start = time.perf_counter()
    result = lu.train(
        TASK,
        method,
        samples=64 * 128,
        batch_size=128,
        rule=lu.rules.SGD(1e-4, 0.9),
        devices=["cuda:0"],
        evaluate_every=48 * 128,
        on_evaluation=on_evaluation,
        progress=False,
        **options,
    )
    return reserved[1], time.perf_counter() - start - result.seconds


if __name__ == "__main__":
    torch.backends.cudnn.enabled = "--no-cudnn" not in sys.argv
    rows = []
    for name, (method, options) in RUNS.items():
        runs = [[measure(method, cuda_graphs=value, **options) for value in (False, True)] for _ in range(3)]
        (eager_mb, eager_s), (graphs_mb, graphs_s) = (map(median, zip(*kind)) for kind in zip(*runs))
        rows.append([name, f"{eager_mb:,.0f}", f"{graphs_mb:,.0f}", f"{eager_s:.2f}", f"{graphs_s:.2f}"])
    columns = ["run", "eager (MB)", "graphs (MB)", "eager start (s)", "graphs start (s)"]
    print(Table(f"Medians of three runs on {torch.cuda.get_device_name()}", columns, rows, []))
