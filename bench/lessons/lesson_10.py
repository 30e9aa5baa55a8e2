"""Record timelines, throughput and memory of workers that share a device.

    python bench/lessons/lesson_10.py [--quick]

Writes data/results/lesson10.json in about two minutes.
``--quick`` writes a reduced run to the current directory (a few seconds).

If a GPU is available, the script also writes data/results/lesson10_gpu.json, with the same measurements.
"""

from __future__ import annotations

import statistics
import sys
from typing import Any

import torch
from store import round_floats, write

import minilayup as lu
from minilayup._compat.figures import lanes
from minilayup.experiments.footprint import footprint
from minilayup.runtime.results.serialization import machine_info

VIRTUAL_BANNER = "NO GPU HERE: CPU threads on the virtual clock, where a device takes one batch at a time."
BATCH = 64


def record_virtual(devices: int) -> dict[str, Any]:
    """Record the deterministic timelines that `LaneView` shows by default."""
    loads = {
        load: {str(workers): lanes.virtual(devices, load, workers) for workers in lanes.WORKERS} for load in lanes.LOADS
    }
    name = "one device, virtual clock" if devices == 1 else "two devices, virtual clock"
    return {"name": name, "banner": VIRTUAL_BANNER, "loads": loads}


def summarize_speedups(loads: dict[str, Any]) -> dict[str, Any]:
    """Return the quartiles of the speedup of two and four workers over one."""
    results: dict[str, Any] = {}
    for key, load in zip(("busy", "away"), lanes.LOADS):
        for workers in lanes.WORKERS[1:]:
            ratios = lanes.ratios(loads[load], workers)
            low, median, high = statistics.quantiles(ratios, n=4, method="inclusive")
            results[f"{key}{workers}"] = round_floats({"median": median, "low": low, "high": high})
    return results


def measure_memory(workers: int) -> dict[str, Any]:
    """Count the peak tensor memory of Hogwild in MB. The result does not depend on the machine."""
    task = lu.tasks.fashion_mnist("cnn")
    peak = footprint(task, lu.Hogwild(workers), samples=40 * BATCH, batch_size=BATCH)
    weights = sum(p.nbytes for p in task.model().parameters())
    return {"activations_MB": peak.activations / 1e6, "gradients_MB": peak.gradients / 1e6, "weights_MB": weights / 1e6}


def main(quick: bool) -> None:
    torch.set_num_threads(1)
    cnn = lu.tasks.fashion_mnist("cnn")
    tries = 2 if quick else 15
    settings = {"model": "cnn", "batch": 32, "tries": tries, "machine": machine_info()}
    core = lanes.measure(cnn, "cpu", tries)
    write(
        "10",
        {
            "about": "recorded: lanes of workers that share a device, see minilayup/course/lanes.py; speeds in batches "
            "a second of the run's clock, a value for each try. core: of one core and real threads, times as fast as "
            "one worker, with workers that are busy all the time or away half of it; low and high are quartiles. "
            "memory: the most bytes at once, with batches of 64.",
            "settings": settings,
            "core": summarize_speedups(core["loads"]),
            "memory": {f"w{workers}": round_floats(measure_memory(workers)) for workers in lanes.WORKERS},
            "recorded": [record_virtual(1), record_virtual(2), core],
        },
        quick,
    )
    if torch.cuda.is_available():
        write("10_gpu", {"settings": settings, "recorded": [lanes.measure(cnn, "cuda:0", tries)]}, quick)


if __name__ == "__main__":
    main("--quick" in sys.argv[1:])
