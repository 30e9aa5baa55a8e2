"""Copy the stored results in data/results into the prose of the README and the manual.

    python bench/manual_numbers.py

As in the lessons, a source comment follows each such number: ``1.7<!-- =port_speedup -->``. Most of these numbers
combine several runs, so the comment names an entry of ``compute_numbers`` instead of a path in a file.
"""

import re
from collections.abc import Mapping
from functools import partial
from statistics import fmean, median
from typing import Any

import from_ddp_adam
import from_ddp_time
import guide_runs
from comparisons_page import ROOT, get_best_settings, group_final_runs, load

from minilayup.experiments.paper.ratios import Ratio, Sample

PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md"))]
# The number is optional, so that a comment which has lost its number gets one instead of being overlooked.
QUOTE = re.compile(r"(?:\d[\d.,]*%?)?<!-- =(\w+) -->")

Numbers = dict[str, str]


def get_stability_controls(name: str) -> list[Any]:
    """Return a method's warm-ups on CIFAR-10 without the rule for more workers."""
    return [run for run in load("cifar10")["stability"].values() if (run["rule"], run["name"]) == ("linear", name)]


def has_exploded(run: Any) -> bool:
    return "diverged" in run or run["largest_weight"] > 10


def count_misses(rule: str) -> int:
    """Return the number of runs in which an exchange rule missed the target, over all conditions."""
    return sum(condition["seconds_to_target"].count(None) for condition in load("exchanges")["rules"][rule].values())


def quote_own_loop() -> Numbers:
    get = guide_runs.read().__getitem__
    runs = from_ddp_time.time_rivals(get)
    ddp, port = next(pair for pair in from_ddp_time.tune(get) if (pair[0].workload, pair[0].turn) == ("CNN", 1))

    large_batches = from_ddp_adam.compare_large_batches(get)
    tuned = min(large_batches, key=partial(guide_runs.get_mean, get))
    _, without_rule, with_rule = large_batches[tuned.scale(lr=2)]
    return {
        "port_speedup": f"{median(from_ddp_time.get_speedups(runs[port], runs[ddp])):.1f}",
        "large_batches_without_rule": f"{without_rule:.1%}",
        "large_batches_with_rule": f"{with_rule:.1%}",
    }


def quote_simulator() -> Numbers:
    clusters = load("gpu_clusters")["All"]
    errors = [median(row["ratios"]) - 1 for row in load("calibration")["rows"]]
    return {
        "clusters": str(clusters["settings"]),
        "clusters_too_fast": str(clusters["optimistic"]),
        "clusters_worst_error": f"{-clusters['lowest']:.0%}",
        "clusters_median_error": f"{clusters['median_absolute']:.0%}",
        "calibrated_settings": str(len(errors)),
        "calibrated_well": str(sum(abs(error) <= 0.15 for error in errors)),
        "calibrated_worst_error": f"{max(errors):.0%}",
    }


def quote_cifar10() -> Numbers:
    results = load("cifar10")
    _, slow, *_ = group_final_runs().values()
    lead = results["timing"]["ddp without the straggler"]["seconds"] / slow["layup"][0]["seconds"]
    short_runs = {name: 100 * run["accuracy"] for name, run in get_best_settings().items()}
    return {
        "lead_over_dropping": f"{lead:.1f}",
        "explosions": str(sum(map(has_exploded, get_stability_controls("layup")))),
        "pd_asgd_gap": f"{short_runs['sgd'] - short_runs['pd-asgd']:.0f}",
        "hogwild_gap": f"{short_runs['sgd'] - short_runs['hogwild']:.0f}",
    }


def quote_mlp() -> Numbers:
    measured = {(each["condition"], each["method"]): each for each in load("claims")["simulated"]["measurements"]}
    sgd, pd_asgd = (Sample(tuple(measured["IID", method]["seconds"])) for method in ("SGD", "PD-ASGD 2F:4B"))

    timings = load("lesson09")["changed"]["when"]
    gains = [
        100 * each["gain"][0] for each in (timings["skewed"]["x1"], timings["skewed"]["x10"], timings["alike"]["x1"])
    ]

    free, slow = (fmean(row["average"]["accuracy"]) for row in load("non_iid")["links"].values())
    return {
        "pd_asgd_speedup": f"{Ratio.of(sgd, pd_asgd).value:.1f}",
        "layerwise_lowest_gain": f"{min(gains):.1f}",
        "layerwise_highest_gain": f"{max(gains):.1f}",
        "layerwise_speedup": f"{timings['skewed']['x1']['ratio'][0]:.1f}",
        "slow_link_loss": f"{100 * (free - slow):.0f}",
        "increment_misses": str(count_misses("increment, p 1")),
    }


def compute_numbers() -> Numbers:
    """Return the formatted numbers by the names in their source comments."""
    return quote_own_loop() | quote_simulator() | quote_cifar10() | quote_mlp()


def fill(page: str, numbers: Mapping[str, str]) -> str:
    """Return the page with the current number before each source comment."""
    return QUOTE.sub(lambda quote: f"{numbers[quote[1]]}<!-- ={quote[1]} -->", page)


if __name__ == "__main__":
    current = compute_numbers()
    for path in PAGES:
        text = path.read_text(encoding="utf-8")
        if (filled := fill(text, current)) != text:
            path.write_text(filled, encoding="utf-8")
