"""What lesson 99 says in numbers: what the stored comparison says of published claims, and what fresh seeds say of one.

python bench/lessons/lesson_99.py [--quick]       writes data/results/lesson99.json; takes about two minutes of one core
"""

from __future__ import annotations

import csv
import sys
from typing import Any

import numpy as np
import torch
from store import RESULTS, rounded, write

from minilayup.course.figures.claim_card import PUBLISHED
from minilayup.course.figures.claims import METRICS, Claim, interval, measure, verdict
from minilayup.experiments.baselines import SAMPLES, TARGET
from minilayup.runtime.results.result import machine

CLAIMS = ("layup_sync", "layup_diloco", "pdasgd_sync", "pdasgd_lapsgd", "hogwild_sync", "by_layer")  # as `PUBLISHED`
CONDITIONS = ("equal", "x4", "x10", "skewed", "skewed_x4", "skewed_x10")  # as the stored comparison has them
FRESH = range(8, 72)
MOST = 20  # seeds of somebody who looks after each one


def needed() -> dict[str, Any]:
    """{method: {condition: {metric: one value a seed}}} of the stored runs on the virtual clock; None: never."""
    found: dict[str, Any] = {}
    with (RESULTS / "baselines.csv").open(encoding="utf-8") as file:
        for row in csv.DictReader(file):
            if row["engine"] == "virtual":
                own = found.setdefault(row["method"], {}).setdefault(row["condition"], {x: [] for x in METRICS})
                for x in METRICS:
                    own[x].append(float(row[f"{x}_to_target"]) if row[f"{x}_to_target"] else None)
    return found


def over(than: Any, better: Any) -> Any:
    """The ratio for each seed; None where one of them never arrived."""
    return [None if None in pair else pair[0] / pair[1] for pair in zip(than, better)]


def judged(ratios: Any, times: float) -> dict[str, Any]:
    """Mean, interval and verdict, as the prose wants them."""
    whole = None not in ratios
    mean, low, high = interval(ratios) if whole else (None, None, None)
    return {
        "seeds": len(ratios), "mean": mean, "low": low, "high": high, "verdict": verdict(ratios, times),
        "deviation": float(np.std(np.log(ratios), ddof=1)) if whole else None,
        "as_claimed": sum(ratio is not None and ratio >= times for ratio in ratios),
        "behind": sum(ratio is not None and ratio < 1 for ratio in ratios),
    }  # fmt: skip


def peeking(worlds: int) -> dict[str, float]:
    """How often a claim that is false by a hair is said to hold: judged once, and judged anew after each seed."""
    random, once, peeked = np.random.default_rng(0), 0, 0
    for _ in range(worlds):
        ratios = list(np.exp(random.normal(0, 0.2, MOST)))
        once += verdict(ratios, 1.0) == "holds"
        peeked += any(verdict(ratios[:n], 1.0) == "holds" for n in range(3, MOST + 1))
    return {"worlds": worlds, "most": MOST, "once": once / worlds, "peeked": peeked / worlds}


def main(quick: bool) -> None:
    torch.set_num_threads(1)
    stored = needed()
    claims: dict[str, Any] = {}
    for claim, said in zip(CLAIMS, PUBLISHED.values(), strict=True):
        claims[claim] = {}
        for where, condition in zip(CONDITIONS, stored["SGD"], strict=True):
            than, better = stored[said.than][condition], stored[said.better][condition]
            seconds, samples = (over(than[x], better[x]) for x in METRICS)
            claims[claim][where] = {**judged(seconds, said.times), "in_samples": judged(samples, said.times)["mean"]}
    seeds = FRESH[: 3 if quick else len(FRESH)]
    fresh = {}
    for key, condition, own in (("equal", "IID, equal", seeds), ("slow", "IID, one 4x slower", seeds[:5])):
        ratios = measure(Claim("LayUp", "SyncSGD", 1.32, condition, own))
        fresh[key] = {**judged(ratios, 1.32), "ratios": list(ratios)}
        print(key, fresh[key], flush=True)
    settings = {"samples": SAMPLES, "target": TARGET, "fresh_seeds": list(seeds), "clock": "virtual"}
    everything = {"settings": settings, "machine": machine(), "claims": claims, "fresh": fresh,
                  "peeking": peeking(100 if quick else 4000), "needed": stored}  # fmt: skip
    write("99", rounded(everything), quick)


if __name__ == "__main__":
    main("--quick" in sys.argv[1:])
