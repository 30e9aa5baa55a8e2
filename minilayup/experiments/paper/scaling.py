"""Throughput and drift from 2 to 1,024 virtual workers."""

from collections.abc import Callable, Sequence
from typing import Any

lazy from matplotlib.figure import Figure
lazy from matplotlib.ticker import PercentFormatter

from ...errors import Diverged
from ...methods import DDP, LayUp, LocalSGD, Method
from ...runtime.comm.links import Link
from ..trials import Trial
from .protocol import Study
from .setting import STEP_SECONDS, get_bandwidth, get_task
lazy from ...display.plotting import draw_curve

WORKERS = (2, 4, 16, 64, 256, 1024)
STEPS = 8  # Per worker. The cost of a run grows with its number of workers.
BATCH_SIZE = 32
LATENCY = 0.1
METHODS: dict[str, Callable[[int], Method]] = {
    "LayUp": LayUp,
    "LayUp one-way": lambda workers: LayUp(workers, exchange="push-sum", probability=1.0),
    "LocalSGD, 4 steps": lambda workers: LocalSGD(workers, steps=4),
    "DDP": DDP,
}


def make_trial(method: Method, steps: int = STEPS) -> Trial:
    """Create a run in which every worker has the same interface, whatever their number."""
    link = Link(LATENCY, get_bandwidth(all_reduce_steps=0.5), all_reduce="tree")
    options = {"samples": steps * method.workers * BATCH_SIZE, "batch_size": BATCH_SIZE, "lr": 0.05, "link": link}
    return Trial(get_task(), method, {**options, "engine": "virtual", "evaluate_every": 10**12, "score_worker0": False})


def measure_scaling(study: Study, workers: Sequence[int]) -> list[dict[str, Any]]:
    """Return each method's throughput and mean drift for each number of workers, from one seed on IID data.

    The throughput includes the final averaging.
    """
    groups = {
        (name, count): [make_trial(make_method(count))]
        for count in sorted(workers, reverse=True)  # Starting with the longest runs keeps all cores busy.
        for name, make_method in METHODS.items()
    }
    points = []
    for (name, count), (run,) in study.run("Scaling", groups).items():
        if isinstance(run, Diverged):
            raise run
        efficiency = run.samples_per_second / (count * BATCH_SIZE / STEP_SECONDS)
        point = {"method": name, "workers": count, "samples_per_second": run.samples_per_second}
        points.append(point | {"efficiency": efficiency, "drift": run.mean_drift})
    return sorted(points, key=lambda point: point["workers"])


def plot_scaling(points: list[dict[str, Any]]) -> Figure:
    """Draw the result of `measure_scaling`."""
    figure = Figure(figsize=(7.6, 3.4), layout="constrained")
    left, right = figure.subplots(1, 2)
    for index, name in enumerate(METHODS):
        series = [point for point in points if point["method"] == name]
        workers = [point["workers"] for point in series]
        draw_curve(left, index, workers, [point["efficiency"] for point in series], label=name, markersize=4)
        if not METHODS[name](2).identical:
            draw_curve(right, index, workers, [point["drift"] for point in series], markersize=4)

    for axes in (left, right):
        axes.set_xscale("log", base=2)
        axes.set_xticks(workers, [f"{count:,}" for count in workers])
        axes.set_xlabel("workers")
        axes.set_ylim(bottom=0)
    left.set(title="Throughput, relative to linear scaling", ylim=(0, 1))
    left.yaxis.set_major_formatter(PercentFormatter(1))
    right.set_title("Mean drift (0 for DDP)")
    right.ticklabel_format(axis="y", style="plain")
    figure.legend(loc="outside upper left", ncols=4)
    return figure
