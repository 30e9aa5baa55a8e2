"""What lesson 10 says about workers that share a device, and, where there is a GPU, what it shows of one.

python bench/lessons/lesson_10.py          (two minutes; writes data/results/lesson10.json)
python bench/lessons/lesson_10.py --quick  (a few seconds; writes into the current folder)

On a machine with a GPU it also writes data/results/lesson10_gpu.json, which the lesson's figure then offers.
"""

from __future__ import annotations

import statistics
import sys
from typing import Any

import torch
from store import rounded, write

import minilayup as lu
from minilayup.course.figures import lanes
from minilayup.experiments.footprint import footprint
from minilayup.runtime.results.result import machine

VIRTUAL = "NO GPU HERE: CPU threads on the virtual clock, where a device takes one batch at a time."
BATCH = 64


def on_the_virtual_clock(devices: int) -> dict[str, Any]:
    """The recordings that the figure shows first; the same bits each time."""
    loads = {
        load: {str(workers): lanes.virtual(devices, load, workers) for workers in lanes.WORKERS} for load in lanes.LOADS
    }
    name = "one device, virtual clock" if devices == 1 else "two devices, virtual clock"
    return {"name": name, "banner": VIRTUAL, "loads": loads}


def spread(loads: dict[str, Any]) -> dict[str, Any]:
    """How many times as fast as one worker two and four are: the median of all tries, and their quartiles."""
    found: dict[str, Any] = {}
    for key, load in zip(("busy", "away"), lanes.LOADS):
        for workers in lanes.WORKERS[1:]:
            ratios = lanes.ratios(loads[load], workers)
            low, median, high = statistics.quantiles(ratios, n=4, method="inclusive")
            found[f"{key}{workers}"] = rounded({"median": median, "low": low, "high": high})
    return found


def memory(workers: int) -> dict[str, Any]:
    """The most bytes at once of so many workers of Hogwild!; they are counted, so they are the same on each machine."""
    task = lu.tasks.fashion_mnist("cnn")
    most = footprint(task, lu.Hogwild(workers), samples=40 * BATCH, batch_size=BATCH)
    weights = sum(p.nbytes for p in task.model().parameters())
    return {"activations_MB": most.activations / 1e6, "gradients_MB": most.gradients / 1e6, "weights_MB": weights / 1e6}


def main(quick: bool) -> None:
    torch.set_num_threads(1)
    cnn, tries = lu.tasks.fashion_mnist("cnn"), 2 if quick else 15
    settings = {"model": "cnn", "batch": 32, "tries": tries, "machine": machine()}
    core = lanes.measure(cnn, "cpu", tries)
    write(
        "10",
        {
            "about": "recorded: lanes of workers that share a device, see minilayup/course/lanes.py; speeds in batches "
            "a second of the run's clock, a value for each try. core: of one core and real threads, times as fast as "
            "one worker, with workers that are busy all the time or away half of it; low and high are quartiles. "
            "memory: the most bytes at once, with batches of 64.",
            "settings": settings,
            "core": spread(core["loads"]),
            "memory": {f"w{workers}": rounded(memory(workers)) for workers in lanes.WORKERS},
            "recorded": [on_the_virtual_clock(1), on_the_virtual_clock(2), core],
        },
        quick,
    )
    if torch.cuda.is_available():
        write("10_gpu", {"settings": settings, "recorded": [lanes.measure(cnn, "cuda:0", tries)]}, quick)


if __name__ == "__main__":
    main("--quick" in sys.argv[1:])
