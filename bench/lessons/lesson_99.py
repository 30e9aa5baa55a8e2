"""Test claimed speedups against the survey of baselines, and retest one of them with fresh seeds.

    python bench/lessons/lesson_99.py [--quick]

Writes data/results/lesson99.json in about four minutes on one core.
``--quick`` writes a reduced run to the current directory.
"""

import csv
import sys
from typing import Any

import numpy as np
import torch
from store import RESULTS, round_floats, write

from minilayup.course.figures.claims import METRICS, Claim, measure
from minilayup.course.figures.verdict import interval, verdict
from minilayup.display.json_output import machine_info
from minilayup.experiments.paper.baselines import SAMPLES, TARGET

CLAIMS = {  # (method under test, baseline, claimed speedup)
    "layup_sync": ("LayUp", "SyncSGD", 1.32),
    "layup_diloco": ("LayUp", "DiLoCo", 1.27),
    "pdasgd_sync": ("PD-ASGD 1F:3B", "SyncSGD", 5.95),
    "pdasgd_lapsgd": ("PD-ASGD 1F:3B", "LAPSGD", 2.14),
    "hogwild_sync": ("Hogwild!", "SyncSGD", 3.25),
    "by_layer": ("Hogwild!, by layer", "Hogwild!", 1.0),
}
CONDITIONS = ("equal", "x4", "x10", "skewed", "skewed_x4", "skewed_x10")  # In the stored comparison's order.
FRESH_RUNS = {  # {key: (condition, seeds)}
    # The lesson shows these, so exercise 99.2 rejects them. They are far from any seeds that a student would choose.
    "no_straggler": ("IID, equal", range(73_100, 73_164)),
    "equal": ("IID, equal", range(8, 72)),  # Handouts of 0.12.0 read these.
    "slow": ("IID, one 4x slower", range(8, 13)),
}
MAX_SEEDS = 20  # Seed limit of a simulated experimenter who retests after every seed.


def load_costs_to_target() -> dict[str, Any]:
    """Load the stored virtual-clock runs as ``{method: {condition: {metric: per-seed values}}}``.

    A value is None if the run never reached the target.
    """
    results: dict[str, Any] = {}
    with (RESULTS / "baselines.csv").open(encoding="utf-8") as file:
        for row in csv.DictReader(file):
            if row["engine"] == "virtual":
                by_metric = results.setdefault(row["method"], {}).setdefault(
                    row["condition"], {metric: [] for metric in METRICS}
                )
                for metric in METRICS:
                    by_metric[metric].append(float(row[f"{metric}_to_target"]) if row[f"{metric}_to_target"] else None)
    return results


def compute_ratios(baseline: Any, candidate: Any) -> Any:
    """Return ``baseline / candidate`` per seed, or None where either run missed the target."""
    return [None if a is None or b is None else a / b for a, b in zip(baseline, candidate)]


def evaluate_claim(ratios: Any, times: float) -> dict[str, Any]:
    """Return the mean speedup, its confidence interval and the verdict on a claimed speedup of ``times``."""
    is_complete = None not in ratios
    mean, low, high = interval(ratios) if is_complete else (None, None, None)
    return {
        "seeds": len(ratios),
        "mean": mean,
        "low": low,
        "high": high,
        "verdict": verdict(ratios, times),
        "deviation": float(np.std(np.log(ratios), ddof=1)) if is_complete else None,
        "as_claimed": sum(ratio is not None and ratio >= times for ratio in ratios),
        "behind": sum(ratio is not None and ratio < 1 for ratio in ratios),
    }


def simulate_peeking(simulations: int) -> dict[str, float]:
    """Estimate the false positive rate of testing a borderline claim once, and of retesting it after every seed."""
    rng = np.random.default_rng(0)
    once = 0
    peeked = 0
    for _ in range(simulations):
        ratios = list(np.exp(rng.normal(0, 0.2, MAX_SEEDS)))
        once += verdict(ratios, 1.0) == "holds"
        peeked += any(verdict(ratios[:n], 1.0) == "holds" for n in range(3, MAX_SEEDS + 1))
    return {"worlds": simulations, "most": MAX_SEEDS, "once": once / simulations, "peeked": peeked / simulations}


def main(quick: bool) -> None:
    """Evaluate the claims and save the results."""
    torch.set_num_threads(1)
    stored = load_costs_to_target()
    claims: dict[str, Any] = {}
    for claim, (better, than, times) in CLAIMS.items():
        claims[claim] = {}
        for condition_key, condition in zip(CONDITIONS, stored["SGD"], strict=True):
            baseline = stored[than][condition]
            candidate = stored[better][condition]
            seconds, samples = (compute_ratios(baseline[metric], candidate[metric]) for metric in METRICS)
            claims[claim][condition_key] = {
                **evaluate_claim(seconds, times),
                "in_samples": evaluate_claim(samples, times)["mean"],
            }

    fresh = {}
    for key, (condition, seeds) in FRESH_RUNS.items():
        ratios = measure(Claim("LayUp", "SyncSGD", 1.32, condition, seeds[:3] if quick else seeds))
        fresh[key] = {**evaluate_claim(ratios, 1.32), "first_seed": seeds[0], "ratios": list(ratios)}
        print(key, fresh[key], flush=True)

    settings = {"samples": SAMPLES, "target": TARGET, "fresh_seeds": list(FRESH_RUNS["equal"][1]), "clock": "virtual"}
    output = {
        "settings": settings,
        "machine": machine_info(),
        "claims": claims,
        "fresh": fresh,
        "peeking": simulate_peeking(100 if quick else 100_000),
        "needed": stored,
    }
    write("99", round_floats(output), quick)


if __name__ == "__main__":
    main("--quick" in sys.argv[1:])
