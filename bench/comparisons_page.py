"""Copy the stored results in data/results into the tables of the manual.

    python bench/comparisons_page.py

data/README.md says which command writes each result file. A table sits between ``<!-- name -->`` and ``<!-- end -->``.
"""

import json
import re
from operator import itemgetter
from pathlib import Path
from statistics import fmean, geometric_mean, median
from typing import Any

import cifar10
import from_ddp_adam
import from_ddp_time
import guide_runs

from minilayup.experiments.paper.ratios import Ratio, Sample
from minilayup.experiments.paper.report import LEGEND, render_claims, render_markdown
from minilayup.experiments.significance import estimate_mean

ROOT = Path(__file__).parents[1]
PAGES = [ROOT / "docs" / f"{name}.md" for name in ("comparisons", "recipes", "benchmarks")]
RECIPES = {  # The titles of the recipes of bench/cifar10.py.
    "sgd": "SGD",
    "pd-asgd": "PD-ASGD 1F:2B",
    "hogwild": "Hogwild!",
    "ddp": "DDP",
    "layup": "LayUp, two-way",
    "layup-one-way": "LayUp, one-way",
}
REPLICATED = ("ddp", "layup", "layup-one-way")
NO_GOSSIP = ("layup without gossip", "final")
CONTROLS = {  # The long run's name and stage, and the score of each row.
    "No gossip: averaged model": (*NO_GOSSIP, "accuracy"),
    "No gossip: worker 0 alone": (*NO_GOSSIP, "accuracy_of_worker_0"),
    "LayUp, two real processes": ("layup in two processes", "final", "accuracy"),
    "Eight, batches of 48: DDP at half the rate, unclipped": ("ddp", "small_final", "accuracy"),
}


def load(name: str) -> Any:
    return json.loads((ROOT / "data" / "results" / f"{name}.json").read_text(encoding="utf-8"))


def get_best_settings() -> dict[str, Any]:
    """Return each method's best tuning run on CIFAR-10."""
    runs = [run for run in load("cifar10")["tuning"].values() if run["accuracy"] is not None]
    return {name: max((run for run in runs if run["name"] == name), key=itemgetter("accuracy")) for name in RECIPES}


def get_final_runs(name: str, stage: str = "final") -> dict[int, Any]:
    """Return a method's finished long runs on CIFAR-10, by seed, with the time of each epoch's end and of the last."""
    runs = {}
    for run in load("cifar10").get(stage, {}).values():
        if run["name"].removesuffix(", unclipped") == name:
            # The virtual clock charges the same time for a batch of any size. Charge the same per sample instead.
            scale = run.get("batch_size", cifar10.BATCH_SIZE) / cifar10.BATCH_SIZE
            times = [scale * seconds for seconds in run["curve"]["seconds"]]
            runs[run["seed"]] = run | {"times": times, "seconds": times[-1], "is_scaled": scale != 1}
    return runs


def group_final_runs() -> dict[str, dict[str, dict[int, Any]]]:
    """Return the long runs on CIFAR-10 by group, recipe and seed. The first recipe of a group is its baseline."""
    slow_ddp = get_final_runs("ddp")[0] | load("cifar10")["timing"]["ddp with a straggler"]
    # DDP has two long runs with small batches. The better one has the recipe's setting, like LayUp's runs.
    small_stages = {"ddp": "small_control", "layup": "small_final", "layup-one-way": "small_final"}
    return {
        "Three workers": {name: get_final_runs(name) for name in REPLICATED},
        "Three, one 4× slower": {"ddp": {0: slow_ddp}, "layup": get_final_runs("layup with a straggler")},
        "Eight, batches of 128": {name: get_final_runs(name, "eight_final") for name in ("ddp", "layup")},
        "Eight, batches of 48": {name: get_final_runs(name, stage) for name, stage in small_stages.items()},
        "Shared weights": {name: get_final_runs(name) for name in ("sgd", "pd-asgd", "hogwild")},
    }


def render_cifar10() -> str:
    """Tabulate the long runs on CIFAR-10. A cell has one value per seed, and a gap compares runs with the same seed."""

    def make_cells(runs: dict[int, Any], rivals: dict[int, Any], score: str = "accuracy") -> list[str]:
        gaps = [format_gap(runs[seed]["accuracy"] - rivals[seed]["accuracy"], 2) for seed in runs if seed in rivals]
        simulated = [run for run in runs.values() if run["engine"] == "virtual"]
        times = [f"{run['seconds']:,.0f}" + " (scaled)" * run["is_scaled"] for run in simulated]
        cells = ", ".join(f"{run[score]:.2%}" for run in runs.values()), ", ".join(gaps), " and ".join(times)
        return [cell or "–" for cell in cells]

    rows = []
    for title, group in group_final_runs().items():
        baseline, *others = group
        rows.append([f"**{title}**", RECIPES[baseline], *make_cells(group[baseline], {})])
        rows += [["", RECIPES[name], *make_cells(group[name], group[baseline])] for name in others]
        if title == "Three workers":  # This group has both seeds of DDP, whose accuracy a straggler does not change.
            ported = {run["seed"]: run for run in load("cifar10")["own_loop"].values()}
            rows.append(["", "Ported loop, one 4× slower", *make_cells(ported, group[baseline])])
        if title == "Three, one 4× slower":
            seconds = load("cifar10")["timing"]["ddp without the straggler"]["seconds"]
            rows.append(["", "DDP without the slow worker", "Not measured", "–", f"{seconds:,.0f}"])
    for k, (title, (name, stage, score)) in enumerate(CONTROLS.items()):
        rows.append(["" if k else "**Controls**", title, *make_cells(get_final_runs(name, stage), {}, score)])
    return render_markdown(["", "Method", "Final test accuracy", "Gap in points", "Virtual seconds"], rows)


def render_cifar10_rule() -> str:
    """Tabulate the settings of bench/cifar10.py by the number of workers and their batch size."""
    rows = []
    for workers, size in (2, 128), (3, 128), (4, 128), (6, 128), (8, 128), (8, 48):
        rates, options = zip(*(cifar10.scale_recipe(cifar10.RECIPES[name], workers, size) for name in REPLICATED))
        cells = [f"{value:,g}" for value in (workers, size, workers * size, *rates)]
        rows.append([*cells, str(options[0].get("max_layer_grad_norm", "None"))])
    titles = [f"Rate of {RECIPES[name]}" for name in REPLICATED]
    return render_markdown(["Workers", "Batch per worker", "Global batch", *titles, "`max_layer_grad_norm`"], rows)


def format_gap(difference: float, decimals: int = 1) -> str:
    """Format a difference of accuracies in percentage points."""
    return f"{100 * difference:+.{decimals}f}".replace("-", "−")


def format_points(estimate: Any) -> str:
    """Format a difference of accuracies and its interval in percentage points."""
    return "{} ({} to {})".format(*map(format_gap, estimate))


def render_wall_clock() -> str:
    """Tabulate LayUp's gains in time and accuracy over synchronous training on one host."""
    workloads = load("wall_clock")["workloads"]
    rows = []
    for title, workload in workloads.items():
        for condition, result in workload["conditions"].items():
            speedups = [result[key] for key in ("speedup", "speedup_over_shared", "speedup_to_target")]
            rows.append([f"{title}, {condition}", *speedups, format_points(result["accuracy_gain"])])
    columns = ["Throughput relative to DDP", "Relative to shared memory", "Speedup over DDP, to 85%"]
    table = render_markdown(["", *columns, "Accuracy against DDP, in points"], rows)

    speedups = []
    for repetition in workloads["CNN on Fashion-MNIST"].get("repetitions", []):
        layup, ddp = map(Sample, repetition["seconds"].values())
        speedups.append(Ratio.of(ddp, layup).value)
    if len(speedups) < 2:
        return table
    spread = f"between {min(speedups):.2f} and {max(speedups):.2f}"
    return f"{table}\n\nIn {len(speedups)} repetitions of the first row, the throughput relative to DDP is {spread}."


def render_slow_link() -> str:
    """Tabulate the runs with equal samples over a real slow link, and the accuracies after equal time."""
    link = load("wall_clock")["slow_link"]
    methods, equal_time = link["methods"], link["equal_time"]["methods"]
    rows = []
    for name, each in methods.items():
        differences = [ours - rival for ours, rival in zip(each["accuracy"], methods["DDP"]["accuracy"])]
        gain = "–" if name == "DDP" else format_points(estimate_mean(differences))
        seconds = f"{geometric_mean(each['seconds']):.1f}"
        timed = f"{fmean(equal_time[name]['accuracy']):.1%}" if name in equal_time else "–"
        rows.append([name, seconds, f"{fmean(each['accuracy']):.1%}", gain, timed])
    return render_markdown(["", "Seconds", "Final accuracy", "Points against DDP", "Accuracy in equal time"], rows)


def render_optimizers() -> str:
    """Tabulate the mean and the range of the accuracies on sorted shards."""

    def format_cell(result: dict[str, Any] | None) -> str:
        if result is None:
            return "–"
        percentages = [100 * accuracy for accuracy in result["accuracy"]]
        return f"{fmean(percentages):.1f}% ({min(percentages):.0f}–{max(percentages):.0f})"

    results = load("non_iid")["optimizers"]
    columns = list(next(iter(results.values())))
    rows = [[title, *(format_cell(row.get(name)) for name in columns)] for title, row in results.items()]
    return render_markdown(["", *columns], rows)


def format_speedup(runs: list[guide_runs.Run], baseline: list[guide_runs.Run]) -> str:
    speedups = from_ddp_time.get_speedups(runs, baseline)
    return f"{median(speedups):.1f} ({min(speedups):.1f}–{max(speedups):.1f})"


def render_own_loop_time() -> str:
    """Tabulate the mean losses of the ported loop and its rivals, and the port's speedup over each."""
    get = guide_runs.read().__getitem__
    runs, rows = from_ddp_time.time_rivals(get), []
    for ddp, port, *control in from_ddp_time.list_rivals(get):
        straggler = f"turns of {ddp.turn:g} s" if ddp.turn else "permanent" if control else "none"
        losses = ", ".join(f"{fmean(run['loss'] for run in runs[each]):.3f}" for each in (ddp, port, *control))
        speedups = [format_speedup(runs[port], runs[rival]) for rival in (ddp, *control)] + ["–"] * (not control)
        rows.append([f"{ddp.workload}, {straggler}", losses, *speedups])
    columns = ["Loss: DDP, port, one rank", "Speedup over DDP", "Over one rank"]
    return render_markdown(["Model, straggler", *columns], rows)


def render_own_loop_adam() -> str:
    """Tabulate the GPT's test loss without and with the rule for AdamW, and the extra steps at DDP's tuned rate."""
    get = guide_runs.read().__getitem__
    _, tuned = from_ddp_adam.get_baselines(get)
    steps, rows = from_ddp_adam.count_steps(get), []
    for (ddp, ranks), losses in from_ddp_adam.compare_rates(get).items():
        cells = [f"{losses[method]:.2f}, {losses[f'{method} with the rule']:.2f}" for method in ("port", "exact")]
        extra_steps = f"{steps[ranks]['steps'] - 1:.0%}" if ddp == tuned else "–"
        rows.append([f"{ddp.lr:g}", str(ranks), f"{losses['DDP']:.2f}", *cells, extra_steps])
    return render_markdown(["DDP's rate", "Ranks", "DDP", "Port", "Exact averaging", "Extra steps"], rows)


def fill(page: str) -> str:
    """Return the page with its tables replaced by the current ones."""
    tables = {
        "cifar10": render_cifar10(),
        "claims": f"{render_claims(load('claims'))}\n\n{LEGEND}",
        "cifar10_rule": render_cifar10_rule(),
        "wall_clock": render_wall_clock(),
        "link_equal_samples": render_slow_link(),
        "own_loop_time": render_own_loop_time(),
        "own_loop_adam": render_own_loop_adam(),
        "optimizers": render_optimizers(),
    }
    pattern = r"<!-- (\w+) -->\n.*?<!-- end -->"
    return re.sub(pattern, lambda old: f"<!-- {old[1]} -->\n{tables[old[1]]}\n\n<!-- end -->", page, flags=re.DOTALL)


if __name__ == "__main__":
    for path in PAGES:
        path.write_text(fill(path.read_text(encoding="utf-8")), encoding="utf-8")
