"""LayUp ablations for lesson_09.py: when layers are sent, and how each worker's steps are scaled."""

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import ballot
from influence import tug_of_war
from store import round_floats

import minilayup as lu
from minilayup.course import small_task
from minilayup.course.figures.verdict import half_width, interval
from minilayup.display.json_output import replace_non_finite
from minilayup.runtime.run import Diverged, Run
from minilayup.runtime.scheduling.threads import Program
from minilayup.runtime.view import View
from minilayup.weights.hooks import Grads
from minilayup.weights.replica import Layer

OPTIONS: dict[str, Any] = {"samples": 12_800, "batch_size": 32, "engine": lu.Virtual(), "evaluate_every": 800}
SHARDINGS = {"skewed": (0.75, 0.65), "alike": (0.0, 0.7)}  # (label skew, target accuracy)
FINAL_EVALUATIONS = 5  # The final accuracy is the mean of this many evaluations.

RULES = {"average": lu.LayUp(4), "push_sum": lu.LayUp(4, exchange="push-sum", probability=1.0)}

Record = dict[str, Any]


@dataclass(frozen=True)
class LayUpVariant(lu.LayUp):
    """LayUp on a complete graph, with two ablation options.

    Args:
        update: "layer" updates and sends each layer as soon as its gradient is ready, as LayUp does. "block" does so
            after the backward pass, last layer first.
        divided: Divide each step by the worker's push-sum weight, as in `minilayup.methods.baselines.sgp`.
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


def compare_update_timing(seeds: Sequence[int], rates: Mapping[str, float]) -> Record:
    """Compare layer-wise and block updates with the same peers, samples and optimizer.

    Args:
        seeds: One seed per pair of runs.
        rates: Learning rate for each key of `SHARDINGS`.
    """
    methods = {update: LayUpVariant(4, update=update) for update in ("layer", "block")}
    results: Record = {}
    for sharding, factor in (("skewed", 1), ("skewed", 10), ("alike", 1)):
        skew, target = SHARDINGS[sharding]
        comparison = lu.compare(
            small_task().skewed(skew),
            methods,
            rule=lu.rules.SGD(lr=rates[sharding]),
            seeds=seeds,
            slow={3: factor} if factor > 1 else {},
            trace=False,
            **OPTIONS,
        )
        times = {update: [run.to_target(target) for run in runs] for update, runs in comparison.results.items()}
        scores = {
            update: [statistics.fmean(point.score for point in run.points[-FINAL_EVALUATIONS:]) for run in runs]
            for update, runs in comparison.results.items()
        }
        results.setdefault(sharding, {})[f"x{factor}"] = round_floats(paired(times, scores))
        print("when", sharding, factor, results[sharding][f"x{factor}"], flush=True)
    return results


def paired(times: Mapping[str, list[float]], scores: Mapping[str, list[float]]) -> Record:
    """Compare the per-seed times to target and final accuracies of layer-wise and block updates.

    "ratio" is the geometric mean of block time / layer-wise time, followed by its 95% confidence interval. "gain" is
    the mean accuracy gain of layer-wise updates, followed by the half-width of its interval.
    """
    gains = [layer - block for layer, block in zip(scores["layer"], scores["block"])]
    return {
        "times": times,
        "time": {update: statistics.fmean(values) for update, values in times.items()},
        "ratio": list(interval([block / layer for layer, block in zip(times["layer"], times["block"])])),
        "scores": scores,
        "gain": [statistics.fmean(gains), half_width(statistics.stdev(gains), len(gains))],
    }


def compare_step_scaling(seeds: Sequence[int]) -> Record:
    """Measure effective steps and time to 65% accuracy on non-IID shards, with worker 3 as a 10x straggler.

    Pairwise averaging, push-sum and weight-normalized push-sum each run at several learning rates.
    """
    variants = {
        "average": (LayUpVariant(4), (0.1, 0.2)),
        "push_sum": (LayUpVariant(4, exchange="push-sum", probability=1.0), (0.1, 0.2)),
        "divided": (LayUpVariant(4, exchange="push-sum", probability=1.0, divided=True), (0.05, 0.1, 0.2)),
    }
    results: Record = {}
    for name, (method, rates) in variants.items():
        effective_steps = [ballot.counted(ballot.hold(method, {3: 10}, seed=seed)) for seed in seeds]
        times = [[time_to_target(method, lr, seed) for seed in seeds] for lr in rates]
        results[name] = round_floats(
            replace_non_finite(
                {
                    "counted": [statistics.fmean(values) for values in zip(*effective_steps)],
                    "rates": list(rates),
                    "times": times,
                    "time": [statistics.median(values) for values in times],
                }
            )
        )
        print("whose", name, results[name], flush=True)
    return results


def time_to_target(method: lu.Method, lr: float, seed: int) -> float:
    """Return the virtual seconds to 65% accuracy on non-IID shards with a 10x straggler, or infinity on divergence."""
    skew, target = SHARDINGS["skewed"]
    try:
        run = lu.train(
            small_task().skewed(skew),
            method,
            rule=lu.rules.SGD(lr=lr),
            seed=seed,
            slow={3: 10},
            trace=False,
            progress=False,
            **OPTIONS,
        )
    except Diverged:
        return math.inf
    return run.to_target(target)


def measure_influence(seeds: Sequence[int], factor: float = 4.0) -> Record:
    """Measure each worker's percentage of the effective steps, with worker 3 slowed down by ``factor``."""
    results = {}
    for name, method in RULES.items():
        effective_steps = [ballot.counted(ballot.hold(method, {3: factor}, seed=seed)) for seed in seeds]
        results[name] = round_floats(
            [100 * sum(counts) / sum(map(sum, effective_steps)) for counts in zip(*effective_steps)]
        )
    return results


def measure_equilibrium(seeds: Sequence[int]) -> Record:
    """Measure where a weight converges if its optimum is 1 for a 10x straggler and 0 for the other three workers."""
    task = tug_of_war(4)
    results = {}
    for name, method in RULES.items():
        final_weights = []
        for seed in seeds:
            run = lu.train(
                task,
                method,
                samples=6_000,
                batch_size=1,
                rule=lu.rules.SGD(lr=0.05),
                engine="virtual",
                seed=seed,
                slow={0: 10},
                trace=False,
                progress=False,
                evaluate_every=6_000,
            )
            final_weights.append(next(run.model.parameters()).item())
        results[name] = round_floats({"runs": final_weights, "mean": statistics.fmean(final_weights)})
    return results


def run_ablations(quick: bool, rates: Mapping[str, float]) -> Record:
    """Run all ablations for lesson 09. ``rates`` gives the learning rate of pairwise averaging for each sharding."""
    few_seeds = [0] if quick else [0, 1, 2]
    many_seeds = range(2) if quick else range(16)
    about = (
        "LayUp with something changed. vote: of 100 steps that count, how many are each worker's, worker 3 being 4 "
        "times slower. pull: where a weight settles that worker 0, 10 times slower, pulls to 1 and three others to 0. "
        "whose: skewed shares, worker 3 being 10 times slower, by learning rate: virtual s to the target, and steps "
        "that count, of 1,200; divided: push-sum whose steps are divided by the mass. when: each layer written and put "
        "at once (layer), or all after the backward pass (block); see `paired` in bench/lessons/layup_changed.py."
    )
    return {
        "about": about,
        "seeds": [len(few_seeds), len(many_seeds)],
        "vote": measure_influence(few_seeds),
        "pull": measure_equilibrium(few_seeds),
        "whose": compare_step_scaling(range(1 if quick else 5)),
        "when": compare_update_timing(many_seeds, rates),
    }
