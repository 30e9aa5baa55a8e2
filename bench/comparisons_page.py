"""Copy the stored results in data/results into the tables of the manual.

    python bench/comparisons_page.py

data/README.md says which command writes each result file. A table sits between ``<!-- name -->`` and ``<!-- end -->``.
"""

import json
import re
from collections import Counter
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
DEFAULT_RULE = "average, p 0.5"
TOLERANCE = 0.15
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
    "No gossip: the same with new BatchNorm statistics": (*NO_GOSSIP, "accuracy_with_new_statistics"),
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


def render_cifar10_settings() -> str:
    """Tabulate each method's best setting on CIFAR-10."""
    trials = Counter(run["name"] for run in load("cifar10")["tuning"].values())
    rows = []
    for name, run in get_best_settings().items():
        settings = [f"{value:g}" for value in (run["lr"], run["momentum"], run["lr"] / (1 - run["momentum"]))]
        rows.append([RECIPES[name], *settings, f"{run['accuracy']:.1%}", str(trials[name])])
    columns = ["Learning rate", "Momentum", "Effective rate", "Validation accuracy", "Settings tried"]
    return render_markdown(["", *columns], rows)


def render_cifar10_controls() -> str:
    """Tabulate the short runs on shared weights, each below the best setting that it changes."""
    best, controls = get_best_settings(), load("cifar10")["controls"].values()
    runs = {}
    for name in ("sgd", "pd-asgd", "hogwild"):
        runs[f"**{RECIPES[name]}**"] = best[name]
        runs |= {run["name"].replace(name, RECIPES[name]): run for run in controls if run["name"].startswith(name)}
    runs |= {run["name"].capitalize(): run for run in controls if "method" not in run}

    rows = []
    for title, run in runs.items():
        staleness = f"{run['mean_staleness']:.1f}" if run["accuracy"] else "–"
        rows.append([title, staleness, f"{run['accuracy']:.1%}" if run["accuracy"] else "diverged"])
    return render_markdown(["", "Mean staleness", "Validation accuracy"], rows)


def render_exchanges() -> str:
    """Tabulate each rule's time to the target, in bold where it is significantly below the default's."""
    rules = load("exchanges")["rules"]

    def format_cell(name: str, condition: str) -> str:
        times, default = (rules[each][condition]["seconds_to_target"] for each in (name, DEFAULT_RULE))
        if misses := times.count(None):
            return f"{misses} missed"
        text = f"{geometric_mean(times):,.0f}{'†' * ('(edge)' in rules[name][condition]['configuration'])}"
        is_faster = None not in default and Ratio.of(Sample(tuple(default)), Sample(tuple(times))).is_above(1)
        return f"**{text}**" if is_faster else text

    conditions = list(rules[DEFAULT_RULE])
    rows = [[name, *(format_cell(name, condition) for condition in conditions)] for name in rules]
    return render_markdown(["rule", *conditions], rows)


def render_calibration() -> str:
    """Tabulate the errors of the predicted throughput, with those beyond the target in bold."""
    rows = []
    for row in load("calibration")["rows"]:
        error = median(row["ratios"]) - 1
        straggler = "none" if row["slowdown"] == 1 else f"{row['slowdown']:g}×"
        errors = [f"**{error:+.0%}**" if abs(error) > TOLERANCE else f"{error:+.0%}"]
        errors.append(f"{min(row['ratios']) - 1:+.0%} to {max(row['ratios']) - 1:+.0%}")
        rows.append([row["engine"], row["method"], straggler, *errors])
    return render_markdown(["real run", "method", "straggler", "median error", "range"], rows)


def format_gap(difference: float, decimals: int = 1) -> str:
    """Format a difference of accuracies in percentage points."""
    return f"{100 * difference:+.{decimals}f}".replace("-", "−")


def format_points(estimate: Any) -> str:
    """Format a difference of accuracies and its interval in percentage points."""
    return "{} ({} to {})".format(*map(format_gap, estimate))


def render_wall_clock() -> str:
    """Tabulate the times and accuracies of LayUp and both synchronous baselines on one host."""
    workloads = load("wall_clock")["workloads"]
    rows = []
    for title, workload in workloads.items():
        for condition, result in workload["conditions"].items():
            layup, ddp, _ = methods = result["methods"].values()
            seconds = " / ".join(f"{geometric_mean(each['seconds']):.1f}" for each in methods)
            accuracies = " / ".join(f"{fmean(each['accuracy']):.1%}" for each in (layup, ddp))
            speedups = [result[key] for key in ("speedup", "speedup_over_shared", "speedup_to_target")]
            rows.append(
                [f"{title}, {condition}", seconds, *speedups, accuracies, format_points(result["accuracy_gain"])]
            )
    columns = [
        "seconds: LayUp / DDP / shared memory",
        "throughput relative to DDP",
        "relative to shared memory",
        "speedup over DDP, to 85%",
    ]
    table = render_markdown(["", *columns, "final accuracy: LayUp / DDP", "LayUp's gain in points"], rows)

    speedups = []
    for repetition in workloads["CNN on Fashion-MNIST"].get("repetitions", []):
        layup, ddp = map(Sample, repetition["seconds"].values())
        speedups.append(Ratio.of(ddp, layup).value)
    if len(speedups) < 2:
        return table
    spread = f"between {min(speedups):.2f} and {max(speedups):.2f}"
    return f"{table}\n\nIn {len(speedups)} repetitions of the first row, the throughput relative to DDP is {spread}."


def render_link_runs(methods: dict[str, Any], baseline: str) -> str:
    """Tabulate runs over a real slow link, with each method's difference in accuracy from the baseline."""
    rows = []
    for name, each in methods.items():
        differences = [ours - rival for ours, rival in zip(each["accuracy"], methods[baseline]["accuracy"])]
        gain = "–" if name == baseline else format_points(estimate_mean(differences))
        seconds, samples = f"{geometric_mean(each['seconds']):.1f}", f"{round(fmean(each['samples']), -2):,.0f}"
        rows.append([name, seconds, samples, f"{fmean(each['accuracy']):.1%}", gain, f"{fmean(each['exchanges']):.2f}"])
    columns = ["Seconds", "Samples", "Final accuracy", f"Points against {baseline}", "Completed exchanges per step"]
    return render_markdown(["", *columns], rows)


def render_non_iid(part: str) -> str:
    """Tabulate the mean and the range of the accuracies in one part of the results on sorted shards."""

    def format_cell(result: dict[str, Any] | None) -> str:
        if result is None:
            return "–"
        percentages = [100 * accuracy for accuracy in result["accuracy"]]
        return f"{fmean(percentages):.1f}% ({min(percentages):.0f}–{max(percentages):.0f})"

    results = load("non_iid")[part]
    columns = list(next(iter(results.values())))
    rows = [[title, *(format_cell(row.get(name)) for name in columns)] for title, row in results.items()]
    return render_markdown(["", *columns], rows)


def render_iid_control() -> str:
    """Tabulate the MLP's accuracy on IID shards, with each exchange rule and with none."""
    cells = load("lesson09")["cells"]["alike"]
    rules = {"alone": "No gossip", "average": "Two-way", "push_sum": "One-way", "relaxed": "One-way, relaxed"}
    rows = [
        [title, *(f"{cells[factor]['now'][rule]['score']:.1%}" for rule in rules)]
        for factor, title in {"x1": "Equal workers", "x10": "One 10× slower"}.items()
    ]
    return render_markdown(["", *rules.values()], rows)


def render_layer_wise() -> str:
    """Tabulate what layer-wise updates gain over whole-model updates in two-way LayUp."""
    results = load("lesson09")["changed"]["when"]
    rows = []
    for title, result in {
        "Non-IID, equal workers": results["skewed"]["x1"],
        "Non-IID, one 10× slower": results["skewed"]["x10"],
        "IID, equal workers": results["alike"]["x1"],
    }.items():
        gain, margin = result["gain"]
        speedup = "{:.2f} ({:.2f}–{:.2f})".format(*result["ratio"])
        rows.append([title, speedup, f"{format_gap(gain)} ± {100 * margin:.1f}"])
    return render_markdown(["", "Speedup to the target", "Gain in final accuracy, in points"], rows)


def render_clusters() -> str:
    """Tabulate the errors of the predicted step times of GPU clusters."""
    rows = []
    for name, row in load("gpu_clusters").items():
        errors = [f"{row['median_absolute']:.0%}", f"{row['lowest']:+.0%} to {row['highest']:+.0%}"]
        rows.append([name, str(row["settings"]), str(row["optimistic"]), *errors])
    return render_markdown(["cluster", "settings", "predicted too fast", "median absolute error", "range"], rows)


def format_speedup(runs: list[guide_runs.Run], baseline: list[guide_runs.Run]) -> str:
    speedups = from_ddp_time.get_speedups(runs, baseline)
    return f"{median(speedups):.1f} ({min(speedups):.1f}–{max(speedups):.1f})"


def render_own_loop_time() -> str:
    """Tabulate the ported loop's settings, the mean losses of all rivals, and the port's speedup over each."""
    get = guide_runs.read().__getitem__
    runs, rows = from_ddp_time.time_rivals(get), []
    for ddp, port, *control in from_ddp_time.list_rivals(get):
        straggler = f"turns of {ddp.turn:g} s" if ddp.turn else "permanent" if control else "none"
        losses = ", ".join(f"{fmean(run['loss'] for run in runs[each]):.3f}" for each in (ddp, port, *control))
        speedups = [format_speedup(runs[port], runs[rival]) for rival in (ddp, *control)] + ["–"] * (not control)
        rows.append([f"{ddp.workload}, {straggler}", f"{port.lr:.2g}, {port.steps}", losses, *speedups])
    columns = ["Port: rate, steps", "Loss: DDP, port, one rank", "Speedup over DDP", "Over one rank"]
    return render_markdown(["Model, straggler", *columns], rows)


def render_own_loop_adam() -> str:
    """Tabulate the GPT's test loss without and with the rule for AdamW."""
    rows = []
    for (ddp, ranks), losses in from_ddp_adam.compare_rates(guide_runs.read().__getitem__).items():
        cells = [f"{losses[method]:.2f}, {losses[f'{method} with the rule']:.2f}" for method in ("port", "exact")]
        rows.append([f"{ddp.lr:g}", str(ranks), f"{losses['DDP']:.2f}", *cells])
    return render_markdown(["DDP's rate", "Ranks", "DDP", "Port", "Exact averaging"], rows)


def fill(page: str) -> str:
    """Return the page with its tables replaced by the current ones."""
    link = load("wall_clock")["slow_link"]
    tables = {
        "cifar10": render_cifar10(),
        "claims": f"{render_claims(load('claims'))}\n\n{LEGEND}",
        "cifar10_settings": render_cifar10_settings(),
        "cifar10_rule": render_cifar10_rule(),
        "cifar10_controls": render_cifar10_controls(),
        "layer_wise": render_layer_wise(),
        "wall_clock": render_wall_clock(),
        "link_equal_time": render_link_runs(link["equal_time"]["methods"], "Local SGD"),
        "link_equal_samples": render_link_runs(link["methods"], "DDP"),
        "own_loop_time": render_own_loop_time(),
        "own_loop_adam": render_own_loop_adam(),
        "clusters": render_clusters(),
        "iid_control": render_iid_control(),
        "exchanges": render_exchanges(),
        "optimizers": render_non_iid("optimizers"),
        "unequal_links": render_non_iid("links"),
        "calibration": render_calibration(),
    }
    pattern = r"<!-- (\w+) -->\n.*?<!-- end -->"
    return re.sub(pattern, lambda old: f"<!-- {old[1]} -->\n{tables[old[1]]}\n\n<!-- end -->", page, flags=re.DOTALL)


if __name__ == "__main__":
    for path in PAGES:
        path.write_text(fill(path.read_text(encoding="utf-8")), encoding="utf-8")
