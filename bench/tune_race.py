"""Find each contestant's learning rate for the race: one grid, one rule, seeds that the race does not use.

    python bench/tune_race.py        (about ten minutes on two cores; writes data/results/race_rates.json)

The rule: the smallest rate whose mean final accuracy is within one standard error (of 2,000 test pictures, 0.8 points)
of the best; a run that diverges counts as 0.  The best alone often lies at the border of divergence, where it wins by
less than that error and then fails on another seed.  On the virtual clock, so that anyone finds the same.

Interrupted, it goes on where it was: runs/cache keeps what was run.
"""

import itertools
import json
import statistics
from pathlib import Path
from typing import Any

import minilayup as lu
from minilayup.experiments.compare import trial
from minilayup.experiments.race.runner import SLOWDOWN, WARM_UP, contestants
from minilayup.experiments.trials import run_all
from minilayup.runtime.results.result import machine

GRID = [0.05, 0.1, 0.2, 0.4]
SEEDS = [100, 101, 102, 103, 104, 105]
WORKERS = [2, 4]
SAMPLES = 16_000


def choose_rate(means: dict[float, float]) -> float:
    """The smallest rate that is as good as the best, within one standard error."""
    best = max(means.values())
    return min(lr for lr, mean in means.items() if mean >= best - (best * (1 - best) / 2000) ** 0.5)


def tune(task: lu.Task, workers: int, slow: dict[int, float]) -> dict[str, Any]:
    """The best rate of each contestant, and every accuracy it was chosen by."""
    methods = contestants(workers)
    places = list(itertools.product(methods, GRID, SEEDS))
    options = {"samples": SAMPLES, "engine": lu.Virtual(), "schedule": lu.rules.WarmUp(WARM_UP), "slow": slow,
               "trace": False, "evaluate_every": SAMPLES}  # fmt: skip
    trials = [trial(task, methods[name], **options, rule=lu.rules.SGD(lr), seed=seed) for name, lr, seed in places]
    scores = {}
    for place, outcome in run_all(trials, "runs/cache"):
        scores[places[place]] = 0.0 if isinstance(outcome, lu.Diverged) else outcome.score
        print(workers, slow, *places[place], scores[places[place]], flush=True)
    tried = {name: {lr: [scores[name, lr, seed] for seed in SEEDS] for lr in GRID} for name in methods}
    return {
        "rates": {
            name: choose_rate({lr: statistics.fmean(own) for lr, own in every.items()}) for name, every in tried.items()
        },
        "accuracies": {
            name: {f"{lr:g}": [round(score, 4) for score in own] for lr, own in every.items()}
            for name, every in tried.items()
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
        "machine": machine(),
        "workers": {str(n): {"equal": tune(task, n, {}), "slowed": tune(task, n, {n - 1: SLOWDOWN})} for n in WORKERS},
    }
    path = Path(__file__).parents[1] / "data" / "results" / "race_rates.json"
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(stored, indent=1) + "\n", encoding="utf-8")
    print("written", path.name)


if __name__ == "__main__":
    main()
