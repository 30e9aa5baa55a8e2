"""The "baselines" preset: data-parallel methods on IID and non-IID data, with and without a straggler.

The preset first runs on the virtual clock, tuning each method's learning rate per condition, and then on real threads
with the same rates. Besides SGD and PD-ASGD, it includes every method in `minilayup.methods.BY_NAME` that takes
``workers`` and can run on threads, except the control `BackupSGD`. The capstone lesson draws its claims from it.
"""

import math
from collections.abc import Callable
from inspect import signature
from pathlib import Path
from typing import Any

import torch
lazy from matplotlib.figure import Figure

from ...display.json_output import format_json, machine_info, round_floats
from ...host.process_state import preserve_torch_state
from ...methods import BY_NAME, PDASGD, SGD, BackupSGD, Hogwild, LayUp, Method, SyncSGD
from ...rules import SGD as SGDRule
from ...tasks import fashion_mnist
from ..compare import best_rate
from ..comparison import COLUMN_LEGEND, Comparison, write_csv
from ..sweep import Sweep, sweep
lazy from ...display import plotting
lazy from ...display.plotting import draw_curve

WORKERS = 4
BATCH = 32
SAMPLES = 12_800  # 100 batches per worker.
TARGET = 0.75
SEEDS = {"virtual": 8, "threads": 3}
RATES = (0.025, 0.05, 0.1, 0.2, 0.4)
SKEW = 0.75  # Label skew of the non-IID shards, from 0 to 1.
SPEEDS = {"equal": 1.0, "one 4x slower": 4.0, "one 10x slower": 10.0}

SAME_RATES = "Learning rates were tuned on the virtual clock under the same condition."

# Overrides for short runs. The methods' defaults follow their papers, whose runs are a thousand times as long.
SETTINGS: dict[str, dict[str, Any]] = {
    "local-sgd": {"steps": 8},
    "slowmo": {"steps": 8, "beta": 0.2},
    "co2": {"steps": 8},
    "diloco": {"steps": 8},
    "streaming-diloco": {"steps": 8, "delay": 2},
    "gosgd": {"probability": 0.25},
    "lapsgd": {"trainers": 1, "steps": 8},
    "lppsgd": {"workers": 2, "trainers": 2, "steps": 8},
}


def contestants() -> dict[str, Method]:
    """Return the "baselines" preset's methods by name. Hogwild! and PD-ASGD have both block and layer-wise updates."""
    ratio = f"1F:{WORKERS - 1}B"
    methods: dict[str, Method] = {
        "SGD": SGD(),
        "SyncSGD": SyncSGD(WORKERS),
        "Hogwild!": Hogwild(WORKERS),
        "Hogwild!, by layer": Hogwild(WORKERS, update="layer"),
        f"D-ASGD {ratio}": PDASGD(1, WORKERS - 1, slack=0, update="block"),
        f"PD-ASGD {ratio}": PDASGD(1, WORKERS - 1, slack=0),
        "LayUp": LayUp(WORKERS),
    }

    included = {type(method) for method in methods.values()}
    for name, method_class in BY_NAME.items():
        has_workers = "workers" in signature(method_class).parameters
        if has_workers and method_class not in (*included, BackupSGD) and not method_class.needs_processes:
            methods[method_class.__name__] = method_class(**{"workers": WORKERS, **SETTINGS.get(name, {})})
    return methods


def conditions() -> dict[str, dict[str, Any]]:
    """Return the "baselines" conditions for `minilayup.sweep`: IID and non-IID data at each straggler slowdown."""
    task = fashion_mnist("small-mlp")
    return {
        f"{data}, {speed}": {"task": task.skewed(skew), "slow": {WORKERS - 1: factor} if factor > 1 else {}}
        for data, skew in (("IID", 0.0), ("skewed", SKEW))
        for speed, factor in SPEEDS.items()
    }


@preserve_torch_state()
def compare_baselines(
    cache: str | Path | None = None,
    finished: Callable[[Comparison], None] = lambda comparison: None,
) -> dict[str, Sweep]:
    """Run the "baselines" preset on the virtual clock and then on real threads.

    Args:
        cache: Folder for finished runs, as in `minilayup.compare`. Without a cache, nothing runs in parallel.
        finished: Callback that receives each completed comparison.

    Returns:
        One sweep per engine, under the keys "virtual" and "threads".
    """
    torch.set_num_threads(1)  # On a busy machine, more threads make evaluating this small model several times slower.
    methods = contestants()
    overrides = conditions()
    sweeps = {
        "virtual": Sweep("Baselines on the virtual clock"),
        "threads": Sweep(f"Baselines on real threads, {machine_info()['cores']} cores", notes=[SAME_RATES]),
    }

    for engine, result in sweeps.items():
        result.arguments = {"threads": WORKERS, "samples": SAMPLES, "seeds": SEEDS[engine]}
        sweep(
            overrides["IID, equal"]["task"],
            methods,
            overrides,
            into=result,
            finished=finished,
            engine=engine,
            rates=RATES if engine == "virtual" else None,
            seeds=SEEDS[engine],
            samples=SAMPLES,
            batch_size=BATCH,
            target=TARGET,
            cache=cache,
            evaluate_every=SAMPLES // 20,
        )
        for condition, comparison in result.comparisons.items():  # The threads engine reuses the tuned rates.
            tuned = {name: SGDRule(best_rate(scores)) for name, scores in comparison.tried.items()}
            overrides[condition]["rule"] = tuned
    return sweeps


def curves(found: Sweep) -> Figure:
    """Plot mean test accuracy against time on IID data, with one panel per method and one line per slowdown."""
    reference = found.comparisons["IID, equal"]
    names = list(reference.results)
    columns = 4
    rows = math.ceil(len(names) / columns)
    figure = Figure(figsize=(9.6, 0.6 + 1.7 * rows), layout="constrained")
    figure.subplots(rows, columns, sharex=True, sharey=True)
    panels = figure.axes[: len(names)]

    for name, axes in zip(names, panels):
        for index, speed in enumerate(SPEEDS):
            comparison = found.comparisons[f"IID, {speed}"]
            if comparison.results[name]:
                xs, ys, _, _ = comparison.mean_curve(name, "seconds")
                draw_curve(axes, index, xs[1:], ys[1:], markersize=3, label=speed)
        axes.set(title=name, xscale="log")
        axes.axhline(TARGET, color="#7F7F7F", linewidth=0.6)

    for axes in figure.axes[len(names) :]:
        axes.set_visible(False)
    for axes in panels[-columns:]:  # The bottom panel of each column.
        axes.tick_params(labelbottom=True)
    figure.supxlabel(reference.first_run.unit)
    figure.supylabel("test accuracy of the averaged model")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside upper left", ncols=3)
    return figure


def write(found: dict[str, Sweep], folder: Path) -> list[Path]:
    """Write the result of `compare_baselines` to a folder and return the paths of the files.

    The files are the report baselines.md with its SVG plots, the summary baselines.json, and baselines.csv with one
    line per run.
    """
    paths = _write_report(found, folder)

    summary = {"machine": machine_info()}
    rows = []
    for engine, result in found.items():
        summary[engine] = {"settings": result.arguments, "methods": round_floats(result.summary())}
        rows += [{"engine": engine, **round_floats(row)} for row in result.rows()]

    json_path = folder / "baselines.json"
    json_path.write_text(format_json(summary), encoding="utf-8")
    return [*paths, json_path, write_csv(folder / "baselines.csv", rows)]


def _write_report(sweeps: dict[str, Sweep], folder: Path) -> list[Path]:
    """Write baselines.md and its plots, and return their paths."""
    blocks = ["# Survey of data-parallel methods", *describe_setup()]
    paths = []

    def add_plot(name: str, figure: Figure, description: str) -> None:
        path = folder / f"baselines_{name}.svg"
        path.write_text(plotting.to_standalone(plotting.render(figure, description)), encoding="utf-8")
        paths.append(path)
        blocks.append(f"![{description}]({path.name})")

    for engine, result in sweeps.items():
        blocks += [f"## {result.title}", f"```\n{result.table()}\n```"]
        with plotting.use_style():
            if engine == "virtual":
                add_plot("virtual_times", result.plot(), "Time to the target, by method and condition")
                add_plot("virtual_curves", curves(result), "Test accuracy against time, with and without a straggler")
            else:
                add_plot("threads_times", result.plot(), "Time to the target on real threads, by method and condition")
        blocks += [f"```\n{comparison.table()}\n```" for comparison in result.comparisons.values()]

    report_path = folder / "baselines.md"
    report_path.write_text("\n\n".join(blocks) + "\n", encoding="utf-8")
    return [*paths, report_path]


def describe_setup() -> list[str]:
    """Return the opening paragraphs of baselines.md, which describe the experimental setup."""
    methods = "\n".join(f"- {name}: `{method}`" for name, method in contestants().items())
    return [
        "Generated by `minilayup compare --preset baselines --out data/results`.",
        "Only learning rates are tuned here, and communication is free, which favors LayUp. For comparisons with equal "
        "tuning and a network, run `minilayup compare --preset paper`.",
        f"Each run trains an MLP with two hidden layers of 64 units on {SAMPLES:,} Fashion-MNIST samples, with batch "
        f"size {BATCH} and SGD without momentum.",
        "In the condition names, 'equal' means equally fast workers, and 'one ... slower' means one straggler. "
        f"'skewed' means non-IID shards with a label skew of {SKEW:g}, where 1 is sorted by label. SGD, D-ASGD and "
        "PD-ASGD have a single worker that sees all the data, so skew does not affect them.",
        COLUMN_LEGEND,
        f"The methods are configured as follows:\n\n{methods}",
    ]
