"""Compare communication frequencies and exchange rules on IID and label-sorted shards.

    python bench/lessons/lesson_08.py [--quick]

Writes data/results/lesson08.json in about 4 minutes on one core.
``--quick`` writes a reduced run to the current directory (half a minute).

All runs use five equal workers on the virtual clock. With label-sorted shards, each worker has two of the ten classes.
Every method is tuned in the same way, on seeds that the comparison does not use. A score is the mean of the last five
of twenty evaluations, because single evaluations vary by several percent on label-sorted data.
"""

import statistics
import sys
from functools import partial
from typing import Any

import torch
from influence import OneSidedLayUp, one_sided_influence, tug_of_war
from store import round_floats, summarize_seeds, write

import minilayup as lu
from minilayup.course import small_task
from minilayup.course.figures.gossip_steps import exchanges_to_agree
from minilayup.display.json_output import machine_info
from minilayup.experiments.compare import TUNING_SEEDS

WORKERS = 5
FIGURE_WORKERS = 8
SAMPLES = 19_200
BATCH = 32
RATES = (0.05, 0.1, 0.2, 0.4)
EVALUATIONS = 20
FINAL_EVALUATIONS = 5  # The score is the mean of this many evaluations.
METHODS = {
    "sync": lu.SyncSGD(WORKERS),
    "never": lu.LayUp(WORKERS, probability=0.0),
    "every16": lu.LocalSGD(WORKERS, steps=16),
    "gossip": lu.LayUp(WORKERS, probability=1.0),
    "gossip_half": lu.LayUp(WORKERS),
}
RULES = {
    "average": (lu.LayUp, "average"),
    "one_sided": (OneSidedLayUp, "average"),  # This class overrides the exchange rule.
    "push_sum": (lu.LayUp, "push-sum"),
}
Record = dict[str, Any]


summarize = partial(summarize_seeds, key="runs")


def train(task: lu.Task, methods: dict[str, lu.Method], seeds: list[int], samples: int) -> Record:
    """Measure traffic and the accuracy of the averaged model and worker 0 at each method's best learning rate."""
    comparison = lu.compare(
        task,
        methods,
        samples=samples,
        seeds=seeds,
        batch_size=BATCH,
        rates=RATES,
        engine="virtual",
        trace=False,
        evaluate_every=samples // EVALUATIONS,
        progress=False,
    )
    assert not comparison.diverged
    return {
        name: {
            "method": str(methods[name]),
            "lr": runs[0].settings["lr"],
            "score": summarize(
                [statistics.fmean(point.score for point in run.points[-FINAL_EVALUATIONS:]) for run in runs]
            ),
            "worker0": summarize(
                [statistics.fmean(point.score_worker0 for point in run.points[-FINAL_EVALUATIONS:]) for run in runs]
            ),
            "drift": round_floats(statistics.fmean(run.points[-1].drift for run in runs)),
            "MB": round_floats(statistics.fmean(run.bytes_put for run in runs) / 1e6),
            "seconds": round_floats(statistics.fmean(run.seconds for run in runs)),
        }
        for name, runs in comparison.results.items()
    }


def make_methods(graph: str) -> dict[str, lu.Method]:
    """Create LayUp with each exchange rule on the given topology, exchanging after every batch."""
    return {
        name: method_class(WORKERS, exchange=exchange, probability=1.0, topology=graph)
        for name, (method_class, exchange) in RULES.items()
    }


def measure_influence(graph: str, seeds: list[int], samples: int) -> Record:
    """Measure worker 0's influence on the averaged model if a weight's optimum is 1 for it and 0 for its peers."""
    task = tug_of_war(WORKERS)
    results = {}
    for name, method in make_methods(graph).items():
        runs = [
            lu.train(
                task,
                method,
                samples=samples,
                batch_size=1,
                rule=lu.rules.SGD(lr=0.05),
                engine="virtual",
                seed=seed,
                trace=False,
                evaluate_every=samples,
                progress=False,
            )
            for seed in seeds
        ]
        results[name] = summarize([next(run.model.parameters()).item() for run in runs])
    return results


def summarize_figure() -> Record:
    """Compute the quoted limit of one-sided pushes, and the bounds on the time to consensus on rings."""
    return {
        "star": round_floats(one_sided_influence("star", FIGURE_WORKERS)[0]),
        "ring16": round_floats(exchanges_to_agree("ring", 16)),
        "ring64": round_floats(exchanges_to_agree("ring", 64)),
    }


def main(quick: bool) -> None:
    torch.set_num_threads(1)
    seeds = [0] if quick else list(range(5))
    samples = 3_200 if quick else SAMPLES
    output: Record = {
        "about": "rungs: five ways to train replicas on like and on label-sorted shards. rules: LayUp's exchange on a "
        "star and a complete graph, label-sorted. say: worker 0's share in the mean model of a tug of war. one_sided: "
        "the receiver goes to the midpoint, the sender keeps what it has. std: over the seeds.",
        "settings": {
            "task": "Fashion-MNIST subset",
            "model": "mlp, 2 hidden layers of 64",
            "workers": WORKERS,
            "batch": BATCH,
            "samples": samples,
            "rates": RATES,
            "tuning_seeds": TUNING_SEEDS,
            "seeds": seeds,
            "clock": repr(lu.Virtual()),
            "machine": machine_info(),
        },
        "rungs": {},
        "rules": {},
        "say": {},
        "figure": summarize_figure(),
    }
    for name, skew in (("alike", 0.0), ("sorted", 1.0)):
        output["rungs"][name] = train(small_task().skewed(skew), METHODS, seeds, samples)
        print("08", name, {k: (v["lr"], v["score"], v["worker0"]) for k, v in output["rungs"][name].items()})

    for graph in ("star", "complete"):
        unmeasured = {name: method for name, method in make_methods(graph).items() if method not in METHODS.values()}
        output["rules"][graph] = train(small_task().skewed(1.0), unmeasured, seeds, samples)
        print("08", graph, {k: (v["lr"], v["score"]) for k, v in output["rules"][graph].items()})
        output["say"][graph] = measure_influence(graph, seeds, 1_500)
        print("08 influence", graph, output["say"][graph], flush=True)
    write("08", output, quick)


if __name__ == "__main__":
    main("--quick" in sys.argv[1:])
