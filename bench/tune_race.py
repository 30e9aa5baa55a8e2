"""Tune the methods of the race and of its preview with equal budgets, on seeds that the race does not use.

    python bench/tune_race.py

Writes data/results/race_rates.json in about 25 minutes on two cores. The runs use the virtual clock, so they are
reproducible. They are cached in runs/cache, so an interrupted script can resume.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import minilayup as lu
from minilayup.experiments.compare import trial
from minilayup.experiments.findings import SLOWDOWN
from minilayup.experiments.race import preview, runner
from minilayup.experiments.tuning import Search, run_searches
from minilayup.runtime.results.serialization import machine_info

CONFIGURATIONS = 8
SEEDS = [100, 101, 102]
HOLD = 2  # A configuration that touches the target and falls back is too close to instability.


def tune(model: str, methods: Mapping[str, lu.Method], **options: Any) -> dict[str, Any]:
    """Return each method's best hyperparameters without and with a straggler, in the format that the race reads."""
    task = lu.tasks.fashion_mnist(model)
    workers = methods["SyncSGD"].workers
    options |= {"engine": "virtual", "target": runner.TARGET, "hold": HOLD, "schedule": lu.rules.WarmUp(runner.WARM_UP)}

    found: dict[str, Any] = {}
    for condition, slow in (("equal", {}), ("slowed", {workers - 1: SLOWDOWN})):
        searches = {
            name: Search(
                task,
                method,
                trial(task, method, slow=slow, **options).options,
                CONFIGURATIONS,
                SEEDS,
                fixed=["probability"] if isinstance(method, lu.LayUp) else [],  # The race exchanges in every batch.
            )
            for name, method in methods.items()
        }
        run_searches(list(searches.values()), "runs/cache")
        found[condition] = {
            name: {**search.best.values, "edges": search.best.edges} for name, search in searches.items()
        }
        for name, search in searches.items():
            print(
                f"{model}, {workers} workers, {condition}, {name}: {search.best}",
                min(search.costs.values()),
                flush=True,
            )
    return found


def main() -> None:
    preview_methods = {name: method for name, (method, _) in preview.contestants().items()}
    preview_options = {"samples": preview.MAX_SAMPLES, "batch_size": preview.BATCH_SIZE, "evaluate_every": 1_000}
    stored = {
        "configurations": CONFIGURATIONS,
        "seeds": SEEDS,
        "machine": machine_info(),
        "preview": tune(preview.MODEL, preview_methods, **preview_options),
        "workers": {str(n): tune("cnn", runner.contestants(n), samples=16_000) for n in (2, 4)},
    }
    path = Path(__file__).parents[1] / "data" / runner.RATES
    path.write_text(json.dumps(stored, indent=1) + "\n", encoding="utf-8")
    print("Wrote", path.name)


if __name__ == "__main__":
    main()
