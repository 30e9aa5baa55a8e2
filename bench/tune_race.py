"""Tune each method's learning rate for the race on one grid, with seeds that the race does not use.

    python bench/tune_race.py

Writes data/results/race_rates.json in about ten minutes on two cores. The runs use the virtual clock, so they are
reproducible. They are cached in runs/cache, so an interrupted script can resume.

The script selects the smallest learning rate whose mean final accuracy is within one standard error of the best (0.8
points with 2,000 test images). A diverged run scores 0. The best rate itself is often close to the stability threshold,
where it wins by less than that error and then fails on another seed.
"""

import itertools
import json
import statistics
from pathlib import Path
from typing import Any

import minilayup as lu
from minilayup.experiments.compare import trial
from minilayup.experiments.findings import SLOWDOWN
from minilayup.experiments.race.runner import WARM_UP, contestants
from minilayup.experiments.trials import run_all
from minilayup.runtime.results.serialization import machine_info

GRID = [0.05, 0.1, 0.2, 0.4]
SEEDS = [100, 101, 102, 103, 104, 105]
WORKERS = [2, 4]
SAMPLES = 16_000


def choose_rate(means: dict[float, float]) -> float:
    """Return the smallest learning rate whose accuracy is within one standard error of the best."""
    best = max(means.values())
    standard_error = (best * (1 - best) / 2000) ** 0.5
    return min(lr for lr, mean in means.items() if mean >= best - standard_error)


def tune(task: lu.Task, workers: int, slow: dict[int, float]) -> dict[str, Any]:
    """Return each method's selected learning rate and all accuracies measured during the search."""
    methods = contestants(workers)
    configs = list(itertools.product(methods, GRID, SEEDS))
    options = {
        "samples": SAMPLES,
        "engine": lu.Virtual(),
        "schedule": lu.rules.WarmUp(WARM_UP),
        "slow": slow,
        "trace": False,
        "evaluate_every": SAMPLES,
    }
    trials = [trial(task, methods[name], **options, rule=lu.rules.SGD(lr), seed=seed) for name, lr, seed in configs]
    scores = {}
    for index, outcome in run_all(trials, "runs/cache"):
        scores[configs[index]] = 0.0 if isinstance(outcome, lu.Diverged) else outcome.score
        print(workers, slow, *configs[index], scores[configs[index]], flush=True)

    accuracies = {name: {lr: [scores[name, lr, seed] for seed in SEEDS] for lr in GRID} for name in methods}
    return {
        "rates": {
            name: choose_rate({lr: statistics.fmean(values) for lr, values in by_rate.items()})
            for name, by_rate in accuracies.items()
        },
        "accuracies": {
            name: {f"{lr:g}": [round(score, 4) for score in values] for lr, values in by_rate.items()}
            for name, by_rate in accuracies.items()
        },
    }


def main() -> None:
    task = lu.tasks.fashion_mnist(model="cnn")
    stored = {
        "rule": "smallest rate within one standard error of the best mean final accuracy, virtual clock",
        "grid": GRID,
        "seeds": SEEDS,
        "samples": SAMPLES,
        "batch_size": 64,
        "warm_up": WARM_UP,
        "model": "cnn",
        "machine": machine_info(),
        "workers": {str(n): {"equal": tune(task, n, {}), "slowed": tune(task, n, {n - 1: SLOWDOWN})} for n in WORKERS},
    }
    path = Path(__file__).parents[1] / "data" / "results" / "race_rates.json"
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(stored, indent=1) + "\n", encoding="utf-8")
    print("Wrote", path.name)


if __name__ == "__main__":
    main()
