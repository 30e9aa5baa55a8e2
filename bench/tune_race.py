"""Tune the methods of the race and of its preview with equal budgets, on seeds that the race does not use.

    python bench/tune_race.py
    python bench/tune_race.py --check

The first command writes data/results/race_rates.json in about 30 minutes on two cores. Its runs use the virtual clock,
so they are reproducible. They are cached in runs/cache, so an interrupted script can resume.

Real threads have occasional long delays, which the virtual clock lacks. The second command therefore runs the race on
threads with 30 seeds, in about an hour, and adds the outcomes to that file. It fails if any run diverges.
"""

import argparse
import json
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import minilayup as lu
from minilayup.display.json_output import machine_info, round_floats
from minilayup.experiments.compare import trial
from minilayup.experiments.race import preview, runner
from minilayup.experiments.race.verdict import SLOWDOWN
from minilayup.experiments.trials import Outcome, Trial
from minilayup.experiments.tuning import Position, Search, run_searches

CONFIGURATIONS = 8
SEEDS = [100, 101, 102]
SAMPLES = 16_000
WORKERS = (2, 4)
CHECKED_SEEDS = 30
PATH = Path(__file__).parents[1] / "data" / runner.RATES
HOLD = 2  # A configuration that touches the target and falls back is too close to instability.


class SearchWithMargin(Search):
    """A search that rejects a configuration if it diverges with twice its learning rate and occasional long delays.

    The fastest configuration lies just below the rate that diverges, and one long delay of a real thread can push it
    over that limit.
    """

    def propose(self) -> tuple[Position, list[Trial]] | None:
        proposal = super().propose()
        if proposal is None:
            return None
        position, trials = proposal
        rule = trials[0].options["rule"]
        changes = {"rule": replace(rule, lr=2 * rule.lr), "engine": lu.Virtual(jitter=1.0), "evaluate_every": 10**9}
        changes |= {"samples": SAMPLES // 2, "seconds": None, "target": None, "hold": 1}  # Later, the rate is low.
        return position, trials + [replace(each, options={**each.options, **changes}) for each in trials]

    def record(self, position: Position, outcomes: Sequence[Outcome]) -> None:
        pairs = zip(outcomes, outcomes[len(self.seeds) :])
        super().record(position, [doubled if isinstance(doubled, lu.Diverged) else run for run, doubled in pairs])


def tune(model: str, methods: Mapping[str, lu.Method], kind: type[Search], **options: Any) -> dict[str, Any]:
    """Return each method's best hyperparameters without and with a straggler, in the format that the race reads."""
    task = lu.tasks.fashion_mnist(model)
    workers = methods["SyncSGD"].workers
    options |= {"engine": "virtual", "target": runner.TARGET, "hold": HOLD}

    found: dict[str, Any] = {}
    for condition, slow in (("equal", {}), ("slowed", {workers - 1: SLOWDOWN})):
        searches = {
            name: kind(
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


def tune_all() -> dict[str, Any]:
    preview_options = {"samples": preview.MAX_SAMPLES, "batch_size": preview.BATCH_SIZE, "evaluate_every": 1_000}
    preview_options["schedule"] = lu.rules.WarmUp(preview.WARM_UP_SAMPLES)
    options = {"samples": SAMPLES, "schedule": runner.make_schedule(SAMPLES)}
    return {
        "configurations": CONFIGURATIONS,
        "seeds": SEEDS,
        "machine": machine_info(),
        "preview": tune(preview.MODEL, preview.contestants(), Search, **preview_options),
        "workers": {str(n): tune("cnn", runner.contestants(n), SearchWithMargin, **options) for n in WORKERS},
    }


def check(workers: int) -> dict[str, Any]:
    """Run the race on real threads, and return each method's number of diverged runs and its final accuracies."""
    race = lu.Sweep("The race")
    say = partial(print, flush=True)
    runner.run_race(race, workers=workers, samples=SAMPLES, seeds=CHECKED_SEEDS, whole_seeds=CHECKED_SEEDS, say=say)
    checked: dict[str, Any] = {}
    for condition, comparison in race.comparisons.items():
        checked[condition] = {}
        for name, runs in comparison.results.items():
            scores = sorted(run.score for run in runs)
            accuracies = {"lowest": scores[0], "median": median(scores)} if scores else {}
            checked[condition][name] = {"runs": CHECKED_SEEDS, "diverged": CHECKED_SEEDS - len(runs), **accuracies}
    return round_floats(checked)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--check", action="store_true", help="run the stored settings on real threads")
    if parser.parse_args().check:
        stored = json.loads(PATH.read_bytes()) | {"checks": {str(n): check(n) for n in WORKERS}}
    else:
        stored = tune_all()
    PATH.write_text(json.dumps(stored, indent=1) + "\n", encoding="utf-8")
    print("Wrote", PATH.name)

    conditions = [condition for checks in stored.get("checks", {}).values() for condition in checks.values()]
    if diverged := sum(method["diverged"] for condition in conditions for method in condition.values()):
        sys.exit(f"{diverged} runs diverged.")


if __name__ == "__main__":
    main()
