"""The preset "baselines": every method that divides the data among workers, with as many threads, on like and unlike
data, with a slow worker.

First on the virtual clock, where each method's learning rate is chosen for each condition, then with these rates on
real threads.  A new method with ``workers`` takes part as soon as `minilayup.methods.BY_NAME` has it.
"""

from __future__ import annotations

from collections.abc import Callable
from inspect import signature
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from ..methods import BY_NAME, PDASGD, SGD, Hogwild, LayUp, Method, SyncSGD
from ..rules import SGD as SGDRule
from ..runtime.results.result import json_text, machine, rounded
from ..tasks import fashion_mnist
from ..threads import as_before
from .compare import best_rate
from .comparison import Comparison, write_csv
from .sweep import Sweep, sweep

if TYPE_CHECKING:
    from matplotlib.figure import Figure

WORKERS, BATCH, SAMPLES, TARGET = 4, 32, 12_800, 0.75  # 100 batches for each worker
SEEDS = {"virtual": 8, "threads": 3}
RATES = (0.025, 0.05, 0.1, 0.2, 0.4)
SKEW = 0.75  # how much the workers' labels differ, 0 to 1
SPEEDS = {"equal": 1.0, "one 4x slower": 4.0, "one 10x slower": 10.0}

SAME_RATES = "Learning rates: those chosen on the virtual clock, under the same condition."

# Where it differs from a method's defaults, which are its paper's, for runs a thousand times as long.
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
    """Every method with workers that threads can run, by its name in the tables; Hogwild! and PD-ASGD with both ways of
    writing."""
    ratio = f"1F:{WORKERS - 1}B"
    found: dict[str, Method] = {
        "SGD": SGD(),
        "SyncSGD": SyncSGD(WORKERS),
        "Hogwild!": Hogwild(WORKERS),
        "Hogwild!, by layer": Hogwild(WORKERS, update="layer"),
        f"D-ASGD {ratio}": PDASGD(1, WORKERS - 1, slack=0, update="block"),
        f"PD-ASGD {ratio}": PDASGD(1, WORKERS - 1, slack=0),
        "LayUp": LayUp(WORKERS),
    }
    there = {type(method) for method in found.values()}
    for name, kind in BY_NAME.items():
        if kind not in there and not kind.needs_processes and "workers" in signature(kind).parameters:
            found[kind.__name__] = kind(**{"workers": WORKERS, **SETTINGS.get(name, {})})
    return found


def conditions() -> dict[str, dict[str, Any]]:
    """Like and unlike data, each with all workers equally fast and with the last one slower."""
    task = fashion_mnist("small-mlp")
    return {
        f"{data}, {speed}": {"task": task.skewed(skew), "slow": {WORKERS - 1: factor} if factor > 1 else {}}
        for data, skew in (("IID", 0.0), ("skewed", SKEW))
        for speed, factor in SPEEDS.items()
    }


@as_before()
def compare_baselines(
    cache: str | Path | None = None,
    finished: Callable[[Comparison], None] = lambda comparison: None,
) -> dict[str, Sweep]:
    """Run the preset: {"virtual": on the virtual clock, "threads": on this machine's}.

    Args:
        cache, finished: see `minilayup.compare` and `minilayup.sweep`; without a cache nothing runs in parallel.
    """
    torch.set_num_threads(1)  # evaluating so small a model with more threads is several times slower on a busy machine
    methods, where = contestants(), conditions()
    found = {
        "virtual": Sweep("Baselines on the virtual clock"),
        "threads": Sweep(f"Baselines on real threads, {machine()['cores']} cores", notes=[SAME_RATES]),
    }
    for engine, into in found.items():
        into.arguments = {"threads": WORKERS, "samples": SAMPLES, "seeds": SEEDS[engine]}
        rates = RATES if engine == "virtual" else None
        sweep(where["IID, equal"]["task"], methods, where, into=into, finished=finished, engine=engine, rates=rates,
              seeds=SEEDS[engine], samples=SAMPLES, batch_size=BATCH, target=TARGET, cache=cache,
              evaluate_every=SAMPLES // 20)  # fmt: skip
        for name, comparison in into.comparisons.items():  # for the real threads
            where[name]["rule"] = {own: SGDRule(best_rate(tried)) for own, tried in comparison.tried.items()}
    return found


# -- what is written ---------------------------------------------------------------------------------------------------
def curves(found: Sweep) -> Figure:
    """How each method bears a slow worker: a panel each, mean accuracy against seconds on like data."""
    from matplotlib.figure import Figure

    from ..runtime.results.plotting import STYLES

    names = list(found.comparisons[f"IID, {next(iter(SPEEDS))}"].results)
    rows = -(-len(names) // 4)
    figure = Figure(figsize=(9.6, 0.6 + 1.7 * rows), layout="constrained")
    panels = figure.subplots(rows, 4, sharex=True, sharey=True, squeeze=False).flat
    for name, axes in zip(names, panels):
        for (colour, marker, dash), speed in zip(STYLES, SPEEDS):
            if found.comparisons[f"IID, {speed}"].results[name]:
                xs, ys, _, _ = found.comparisons[f"IID, {speed}"].mean_curve(name, "seconds")
                axes.plot(xs[1:], ys[1:], color=colour, linestyle=dash, marker=marker, markersize=3, label=speed)
        axes.set(title=name, xscale="log")
        axes.axhline(TARGET, color="#7F7F7F", linewidth=0.6)
    for axes in panels:  # those that are left
        axes.set_visible(False)
    for axes in figure.axes[: len(names)][-4:]:  # the lowest of each column
        axes.tick_params(labelbottom=True)
    unit = next(run.unit for runs in found.comparisons["IID, equal"].results.values() for run in runs)
    figure.supxlabel(unit)
    figure.supylabel("test accuracy of the mean model")
    figure.legend(*figure.axes[0].get_legend_handles_labels(), loc="outside upper left", ncols=3)
    return figure


def write(found: dict[str, Sweep], folder: Path) -> list[Path]:
    """Write the tables and pictures as baselines.md, their numbers as baselines.json, and each run as a line of
    baselines.csv."""
    import matplotlib

    from ..runtime.results import plotting as picture

    text, paths, rows = ["# Every method side by side", " ".join(told())], [], []
    virtual, threads = found["virtual"], found["threads"]
    pictures: dict[str, tuple[Callable[[], Figure], str]] = {
        "virtual_times": (virtual.plot, "Time to the target, by method and condition"),
        "virtual_curves": (lambda: curves(virtual), "Accuracy against seconds, with and without a slow worker"),
        "threads_times": (threads.plot, "Time to the target on real threads, by method and condition"),
    }
    for engine, one in found.items():
        text += [f"## {one.title}", f"```\n{one.table()}\n```"]
        for name, (draw, words) in pictures.items():
            if name.startswith(engine):
                paths.append(folder / f"baselines_{name}.svg")
                with matplotlib.rc_context(picture.STYLE):
                    paths[-1].write_text(picture.alone(picture.render(draw(), words)), encoding="utf-8")
                text.append(f"![{words}]({paths[-1].name})")
        text += [f"```\n{comparison.table()}\n```" for comparison in one.comparisons.values()]
        rows += [{"engine": engine, **rounded(row)} for row in one.rows()]
    numbers = {engine: {"settings": one.arguments, "methods": rounded(one.summary())} for engine, one in found.items()}
    for name, content in (("md", "\n\n".join(text) + "\n"), ("json", json_text({"machine": machine(), **numbers}))):
        paths.append(folder / f"baselines.{name}")
        paths[-1].write_text(content, encoding="utf-8")
    return [*paths, write_csv(folder / "baselines.csv", rows)]


def told() -> list[str]:
    """What the tables do not say."""
    methods = ", ".join(f"{name} is `{method}`" for name, method in contestants().items())
    return [
        "Made by `minilayup compare --preset baselines --out data/results`.",
        f"Perceptron with two hidden layers of 64, {SAMPLES:,} samples in batches of {BATCH}, SGD without momentum.",
        f"Skewed: the workers' labels differ ({SKEW:g} of 1). SGD, D-ASGD and PD-ASGD have one worker with all the "
        "data, so nothing is skewed for them.",
        f"The methods: {methods}.",
    ]
