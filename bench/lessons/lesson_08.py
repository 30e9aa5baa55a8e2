"""What lesson 08 says in numbers: data/results/lesson08.json.

    python bench/lessons/lesson_08.py          (about 4 minutes on one core)
    python bench/lessons/lesson_08.py --quick  (half a minute; writes into the current folder)

All on the virtual clock, five equal workers.  Label-sorted: each worker has two of the ten classes.  Learning rates are
chosen for each method alike, at seeds that the comparison does not use.  A score is the mean of a run's last five of
twenty evaluations: on label-sorted data a single one swings by several per cent.
"""

import statistics
import sys
from typing import Any

import torch
from store import rounded, write

import minilayup as lu
from minilayup.course import small_task
from minilayup.course.figures.gossip_graph import WORKERS as WORKERS_DRAWN
from minilayup.course.figures.gossip_graph import ends
from minilayup.course.figures.gossip_steps import OneSidedLayUp, exchanges_to_agree, one_sided_say
from minilayup.course.lessons import lesson_08
from minilayup.experiments.compare import TUNING_SEEDS
from minilayup.runtime.results.result import machine

WORKERS, SAMPLES, BATCH = 5, 19_200, 32
RATES = (0.05, 0.1, 0.2, 0.4)
EVALUATIONS, LAST = 20, 5  # of each run; those that its score is the mean of
RUNGS = {
    "sync": lu.SyncSGD(WORKERS),
    "never": lu.LayUp(WORKERS, probability=0.0),
    "every16": lu.LocalSGD(WORKERS, steps=16),
    "gossip": lu.LayUp(WORKERS, probability=1.0),
    "gossip_half": lu.LayUp(WORKERS),
}
RULES = {
    "average": (lu.LayUp, "average"),
    "one_sided": (OneSidedLayUp, "average"),  # it brings its own rule
    "push_sum": (lu.LayUp, "push-sum"),
}
Numbers = dict[str, Any]


def spread(values: list[float]) -> Numbers:
    std = statistics.stdev(values) if len(values) > 1 else 0.0
    return {"mean": rounded(statistics.fmean(values)), "std": rounded(std), "runs": [rounded(v) for v in values]}


def train(task: lu.Task, methods: dict[str, lu.Method], seeds: list[int], samples: int) -> Numbers:
    """Accuracy of the mean model and of worker 0's replica, and what was sent, at each method's best rate."""
    found = lu.compare(
        task, methods, samples=samples, seeds=seeds, batch_size=BATCH, rates=RATES, engine="virtual", trace=False,
        evaluate_every=samples // EVALUATIONS, progress=False,
    )  # fmt: skip
    assert not found.diverged
    return {
        name: {
            "method": str(methods[name]),
            "lr": runs[0].settings["lr"],
            "score": spread([statistics.fmean(point.score for point in run.points[-LAST:]) for run in runs]),
            "worker0": spread([statistics.fmean(point.score_worker0 for point in run.points[-LAST:]) for run in runs]),
            "drift": rounded(statistics.fmean(run.points[-1].drift for run in runs)),
            "MB": rounded(statistics.fmean(run.bytes_put for run in runs) / 1e6),
            "seconds": rounded(statistics.fmean(run.seconds for run in runs)),
        }
        for name, runs in found.results.items()
    }


def on(graph: str) -> dict[str, lu.Method]:
    """LayUp on a graph with each rule, an exchange after each batch."""
    return {
        name: kind(WORKERS, exchange=exchange, probability=1.0, topology=graph)
        for name, (kind, exchange) in RULES.items()
    }


def say(graph: str, seeds: list[int], samples: int) -> Numbers:
    """Worker 0's share in the mean model, when it pulls one weight to 1 and the others pull it to 0."""
    task = lesson_08.tug_of_war(WORKERS)
    found = {}
    for name, method in on(graph).items():
        runs = [
            lu.train(task, method, samples=samples, batch_size=1, rule=lu.rules.SGD(lr=0.05), engine="virtual",
                     seed=seed, trace=False, evaluate_every=samples, progress=False)
            for seed in seeds
        ]  # fmt: skip
        found[name] = spread([next(run.model.parameters()).item() for run in runs])
    return found


def figure() -> Numbers:
    """What the lesson says of its figure: where one-sided pushes end, and how long a ring of 16 takes."""
    found = [end / 100 for end in ends("one-sided push", "complete")]
    return {
        "star": rounded(one_sided_say("star", WORKERS_DRAWN)[0]),
        "complete_lowest": rounded(min(found)),
        "complete_highest": rounded(max(found)),
        "ring16": rounded(exchanges_to_agree("ring", 16)),
        "ring64": rounded(exchanges_to_agree("ring", 64)),
    }


def main(quick: bool) -> None:
    torch.set_num_threads(1)
    seeds, samples = ([0], 3_200) if quick else (list(range(5)), SAMPLES)
    everything: Numbers = {
        "about": "rungs: five ways to train replicas on like and on label-sorted shards. rules: LayUp's exchange on a "
        "star and a complete graph, label-sorted. say: worker 0's share in the mean model of a tug of war. one_sided: "
        "the receiver goes to the midpoint, the sender keeps what it has. std: over the seeds.",
        "settings": {"task": "Fashion-MNIST subset", "model": "mlp, 2 hidden layers of 64", "workers": WORKERS,
                     "batch": BATCH, "samples": samples, "rates": RATES, "tuning_seeds": TUNING_SEEDS, "seeds": seeds,
                     "clock": repr(lu.Virtual()), "machine": machine()},
        "rungs": {}, "rules": {}, "say": {},
        "figure": figure(),
    }  # fmt: skip
    for name, skew in (("alike", 0.0), ("sorted", 1.0)):
        everything["rungs"][name] = train(small_task().skewed(skew), RUNGS, seeds, samples)
        print("08", name, {k: (v["lr"], v["score"], v["worker0"]) for k, v in everything["rungs"][name].items()})
    for graph in ("star", "complete"):
        new = {name: method for name, method in on(graph).items() if method not in RUNGS.values()}  # one is measured
        everything["rules"][graph] = train(small_task().skewed(1.0), new, seeds, samples)
        print("08", graph, {k: (v["lr"], v["score"]) for k, v in everything["rules"][graph].items()})
        everything["say"][graph] = say(graph, seeds, 1_500)
        print("08 say", graph, everything["say"][graph], flush=True)
    write("08", everything, quick)


if __name__ == "__main__":
    main("--quick" in sys.argv[1:])
