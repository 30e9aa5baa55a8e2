"""What lesson 09 says of LayUp with one thing changed: when layers are sent, and how long each worker's steps are.

`lesson_09.py` beside this file is the script.
"""

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from store import rounded

import minilayup as lu
from minilayup.course import small_task
from minilayup.course.figures.verdict import half_width, interval
from minilayup.course.lessons import ballot, lesson_08
from minilayup.hooks import Grads
from minilayup.replica import Layer
from minilayup.run import Diverged, Run
from minilayup.runtime.results.result import finite
from minilayup.threads import Program
from minilayup.view import View

OPTIONS: dict[str, Any] = {"samples": 12_800, "batch_size": 32, "engine": lu.Virtual(), "evaluate_every": 800}
SHARES = {"skewed": (0.75, 0.65), "alike": (0.0, 0.7)}  # skew; accuracy whose time is taken
LAST = 5  # evaluations whose mean is a run's final accuracy

RULES = {"average": lu.LayUp(4), "push_sum": lu.LayUp(4, exchange="push-sum", probability=1.0)}

Numbers = dict[str, Any]


@dataclass(frozen=True)
class Changed(lu.LayUp):
    """LayUp on a complete graph, with two more options.

    Args:
        update: "layer": each layer is written and put as soon as its gradient is there, as in LayUp; "block": all of
            them when the backward pass is over, last layer first.
        divided: whether a step is divided by the worker's mass, as in SGP (`minilayup.methods.baselines.sgp`).
    """

    update: str = "layer"
    divided: bool = False

    def programs(self, run: Run) -> list[Program]:
        replicas = [run.replica(i) for i in range(self.workers)]

        def worker(i: int) -> None:
            peer: int | None = None

            def on_layer(view: View, layer: Layer, grads: Grads) -> None:
                run.write(view, layer, grads, scale=1 / run.mass(i, layer) if self.divided else 1.0)
                if peer is not None:
                    run.put(i, peer, layer)

            view = run.view(replicas[i], on_layer, self.update)
            for batch in run.batches(i):
                peer = self.choose_or_skip([j for j in range(self.workers) if j != i], run.random(i))
                view.backward(view.forward(batch))

        return [Program(i, partial(worker, i)) for i in range(self.workers)]


def when(seeds: Sequence[int], rates: Mapping[str, float]) -> Numbers:
    """Each layer at once against all of them after the backward pass: the same peers, rows and rule.

    Args:
        rates: the learning rate for each kind of shares.
    """
    ways = {update: Changed(4, update=update) for update in ("layer", "block")}
    found: Numbers = {}
    for shares, factor in (("skewed", 1), ("skewed", 10), ("alike", 1)):
        skew, target = SHARES[shares]
        runs = lu.compare(small_task().skewed(skew), ways, rule=lu.rules.SGD(lr=rates[shares]), seeds=seeds,
                          slow={3: factor} if factor > 1 else {}, trace=False, **OPTIONS)  # fmt: skip
        times = {way: [run.to_target(target) for run in own] for way, own in runs.results.items()}
        scores = {
            way: [statistics.fmean(point.score for point in run.points[-LAST:]) for run in own]
            for way, own in runs.results.items()
        }
        found.setdefault(shares, {})[f"x{factor}"] = rounded(paired(times, scores))
        print("when", shares, factor, found[shares][f"x{factor}"], flush=True)
    return found


def paired(times: Mapping[str, list[float]], scores: Mapping[str, list[float]]) -> Numbers:
    """What the times to a target and the final accuracies of the two ways say, seed by seed.

    ratio: of the times, after the pass over at once: the geometric mean, and where the true one lies with 95 %
    confidence.  gain: of accuracy, and half of the width of its interval."""
    gains = [one - other for one, other in zip(scores["layer"], scores["block"])]
    return {
        "times": times,
        "time": {way: statistics.fmean(own) for way, own in times.items()},
        "ratio": list(interval([other / one for one, other in zip(times["layer"], times["block"])])),
        "scores": scores,
        "gain": [statistics.fmean(gains), half_width(statistics.stdev(gains), len(gains))],
    }


def whose(seeds: Sequence[int]) -> Numbers:
    """Skewed shares, worker 3 ten times slower: rules whose steps are longer or shorter than in the lesson's runs, and
    push-sum whose steps are divided by the mass.  How many steps count, and when 65 % are reached."""
    ways = {
        "average": (Changed(4), (0.1, 0.2)),
        "push_sum": (Changed(4, exchange="push-sum", probability=1.0), (0.1, 0.2)),
        "divided": (Changed(4, exchange="push-sum", probability=1.0, divided=True), (0.05, 0.1, 0.2)),
    }
    found: Numbers = {}
    for name, (method, rates) in ways.items():
        votes = [ballot.counted(ballot.hold(method, {3: 10}, seed=seed)) for seed in seeds]
        times = [[arrives(method, lr, seed) for seed in seeds] for lr in rates]
        found[name] = rounded(finite({
            "counted": [statistics.fmean(own) for own in zip(*votes)],
            "rates": list(rates),
            "times": times,
            "time": [statistics.median(own) for own in times],
        }))  # fmt: skip
        print("whose", name, found[name], flush=True)
    return found


def arrives(method: lu.Method, lr: float, seed: int) -> float:
    """When a run on skewed shares, worker 3 being ten times slower, reaches 65 %; infinity if it diverges."""
    skew, target = SHARES["skewed"]
    try:
        run = lu.train(small_task().skewed(skew), method, rule=lu.rules.SGD(lr=lr), seed=seed, slow={3: 10},
                       trace=False, progress=False, **OPTIONS)  # fmt: skip
    except Diverged:
        return math.inf
    return run.to_target(target)


def vote(seeds: Sequence[int], factor: float = 4.0) -> Numbers:
    """How many of 100 steps that count are each worker's, worker 3 being slower."""
    found = {}
    for name, method in RULES.items():
        votes = [ballot.counted(ballot.hold(method, {3: factor}, seed=seed)) for seed in seeds]
        found[name] = rounded([100 * sum(own) / sum(map(sum, votes)) for own in zip(*votes)])
    return found


def pull(seeds: Sequence[int]) -> Numbers:
    """Where a weight settles that worker 0, ten times slower than the three others, wants to be 1, and those 0."""
    task = lesson_08.tug_of_war(4)
    found = {}
    for name, method in RULES.items():
        ends = []
        for seed in seeds:
            run = lu.train(task, method, samples=6_000, batch_size=1, rule=lu.rules.SGD(lr=0.05), engine="virtual",
                           seed=seed, slow={0: 10}, trace=False, progress=False, evaluate_every=6_000)  # fmt: skip
            ends.append(next(run.model.parameters()).item())
        found[name] = rounded({"runs": ends, "mean": statistics.fmean(ends)})
    return found


def everything(quick: bool, rates: Mapping[str, float]) -> Numbers:
    """All of this, for ``data/results/lesson09.json``.  rates: of the pair average, for each kind of shares."""
    few, many = ([0], range(2)) if quick else ([0, 1, 2], range(16))
    about = (
        "LayUp with something changed. vote: of 100 steps that count, how many are each worker's, worker 3 being 4 "
        "times slower. pull: where a weight settles that worker 0, 10 times slower, pulls to 1 and three others to 0. "
        "whose: skewed shares, worker 3 being 10 times slower, by learning rate: virtual s to the target, and steps "
        "that count, of 1,200; divided: push-sum whose steps are divided by the mass. when: each layer written and put "
        "at once (layer), or all after the backward pass (block); see `paired` in bench/lessons/layup_changed.py."
    )
    return {
        "about": about, "seeds": [len(few), len(many)],
        "vote": vote(few), "pull": pull(few), "whose": whose(range(1 if quick else 5)), "when": when(many, rates),
    }  # fmt: skip
