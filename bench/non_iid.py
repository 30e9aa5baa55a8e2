"""Measure what LayUp loses on label-sorted shards: with AdamW, and if one worker has a slow link.

    python bench/non_iid.py

Writes data/results/non_iid.json in about ten minutes on one core. The runs use the virtual clock.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import minilayup as lu
from minilayup.display.json_output import format_json, round_floats
from minilayup.experiments.options import expect_skipped_sends

RESULTS = Path(__file__).parents[1] / "data" / "results" / "non_iid.json"
WORKERS = 4
SAMPLES = 12_800
RATES = (0.001, 0.003, 0.01, 0.03, 0.1)
TUNING_SEEDS = (100, 101)
SEEDS = range(5)
METHODS = {
    "DDP": lu.DDP(WORKERS),
    "Local SGD, one step": lu.LocalSGD(WORKERS, steps=1),  # Exact averaging of weights, with each replica's own state.
    "LayUp": lu.LayUp(WORKERS, probability=1.0),
}
EXCHANGES = ("average", "push-sum", "relaxed")
TRANSFER_SECONDS = 30  # Per model on the slow link. A step takes 3 virtual seconds.


@dataclass(frozen=True)
class SharedAdamW(lu.rules.AdamW):
    """AdamW whose replicas share some of its state at no cost, which is possible only in a simulation.

    Attributes:
        shared: The fields of `minilayup.rules.AdamWState` that all replicas take from the first one.
    """

    shared: tuple[str, ...] = ()
    _first: dict[Any, Any] = field(default_factory=dict, compare=False)

    def begin(self, layer: Any, memory: Any) -> list[Any]:
        own = super().begin(layer, memory)
        first = self._first.setdefault((memory, layer.index), own)  # The replicas of a run have the same memory.
        return [
            mine._replace(**{name: getattr(theirs, name) for name in self.shared}) for mine, theirs in zip(own, first)
        ]


class Row(NamedTuple):
    """The conditions of a row: the optimizer as a function of the rate, the label skew and the schedule."""

    make_rule: Callable[[float], lu.rules.Rule]
    skew: float = 1.0
    schedule: lu.rules.Schedule | None = None


def make_momentum_sgd(rate: float) -> lu.rules.Rule:
    return lu.rules.SGD(10 * rate, momentum=0.9)


ROWS = {
    "AdamW, IID shards": Row(lu.rules.AdamW, skew=0.0),
    "AdamW": Row(lu.rules.AdamW),
    "AdamW, shared second moments": Row(partial(SharedAdamW, shared=("exp_avg_sq",))),
    "AdamW, all state shared": Row(partial(SharedAdamW, shared=("exp_avg", "exp_avg_sq", "step"))),
    "AdamW, cosine decay": Row(lu.rules.AdamW, schedule=lu.rules.Cosine(SAMPLES)),
    "SGD with momentum": Row(make_momentum_sgd),
    "SGD with momentum, cosine decay": Row(make_momentum_sgd, schedule=lu.rules.Cosine(SAMPLES)),
}


def measure(task: lu.Task, method: lu.Method, row: Row, **options: Any) -> dict[str, Any]:
    """Return the best learning rate on the tuning seeds, and its final accuracies on the other seeds."""
    options |= {"samples": SAMPLES, "schedule": row.schedule, "engine": "virtual", "evaluate_every": SAMPLES}

    def score(rate: float, seed: int) -> float:
        rule = row.make_rule(rate)
        try:
            return lu.train(task.skewed(row.skew), method, rule=rule, seed=seed, progress=False, **options).score
        except lu.Diverged:
            return 0.0

    best = max(RATES, key=lambda rate: fmean(score(rate, seed) for seed in TUNING_SEEDS))
    found = {"lr": row.make_rule(best).lr, "accuracy": [score(best, seed) for seed in SEEDS]}
    print(method, round_floats(found), flush=True)
    return found


def compare_optimizers(task: lu.Task) -> dict[str, Any]:
    return {
        title: {
            name: measure(task, method, row)
            for name, method in METHODS.items()
            if not (method.identical and isinstance(row.make_rule(1.0), SharedAdamW))  # DDP has only one state.
        }
        for title, row in ROWS.items()
    }


@expect_skipped_sends()
def compare_exchanges(task: lu.Task) -> dict[str, Any]:
    model_bytes = sum(parameter.nbytes for parameter in task.model().parameters())
    links = {"Free network": None, "One slow link": {WORKERS - 1: lu.Link(bandwidth=model_bytes / TRANSFER_SECONDS)}}
    row = ROWS["SGD with momentum, cosine decay"]
    return {
        title: {name: measure(task, lu.LayUp(WORKERS, name, probability=1.0), row, link=link) for name in EXCHANGES}
        for title, link in links.items()
    }


def main() -> None:
    task = lu.tasks.fashion_mnist("small-mlp")
    results = {"optimizers": compare_optimizers(task), "links": compare_exchanges(task)}
    RESULTS.write_text(format_json(round_floats(results)), encoding="utf-8")


if __name__ == "__main__":
    main()
