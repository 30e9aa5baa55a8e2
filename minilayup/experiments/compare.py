"""Several methods on one task: the same initial weights and samples, and each method's learning rate chosen alike."""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from ..errors import ArgumentError, choose, number, positive_int
from ..methods.base import Method
from ..rules import SGD, Rule, Schedule
from ..run import Diverged
from ..runtime.engines.devices import check_devices
from ..runtime.engines.preflight import check_seeds, check_slow
from ..runtime.engines.progress import bar
from ..task import Task
from ..train import Engine
from ..transport import Link
from .comparison import Comparison
from .trials import Outcome, Trial, run_all

RATES = (0.025, 0.05, 0.1, 0.2, 0.4, 0.8)
TUNING_SEEDS = (100, 101)  # none that a comparison uses by default


def compare(
    task: Task,
    methods: Sequence[Method] | Mapping[str, Method],
    *,
    samples: int,
    seeds: int | Sequence[int] = 3,
    target: float | None = None,
    batch_size: int = 64,
    rule: Rule | Mapping[str, Rule] | None = None,
    rates: Sequence[float] | None = None,
    tuning_seeds: Sequence[int] = TUNING_SEEDS,
    schedule: Schedule | None = None,
    engine: str | Engine = "threads",
    devices: Sequence[str] | None = None,
    slow: Mapping[Any, float] | None = None,
    link: Link | None = None,
    trace: bool = True,
    evaluate_every: int | None = None,
    cache: str | Path | None = None,
    progress: bool = True,
    title: str | None = None,
    into: Comparison | None = None,
    done: Callable[[str, Outcome], object] = lambda name, outcome: None,
) -> Comparison:
    """Train every method for the same number of samples from the same initial weights, once for each seed.

    The models that the results hold are on the CPU, wherever they were trained.

    Args:
        methods: a list, or {name: method} to name them.
        samples: the budget of every run.
        seeds: how many (0, 1, …), or which.
        target: the score whose time the table gives; it does not end a run.
        rule: one for all, or {name: rule}.
        rates: the grid that each method's learning rate is chosen from, see `tune`; default `RATES`, or, if a rule is
            given, the rule's own learning rate and no choice.
        tuning_seeds: the seeds at which it is chosen.
        devices: as in `train`; a method with fewer replicas uses the first of them.
        slow, link, engine, …: as in `train`; ``slow`` applies to a method only where it has that worker or group.
        cache: a folder that keeps what each run has left: an interrupted comparison goes on there, nothing is run
            twice, and virtual runs share the cores.  For all this see `minilayup.experiments.trials`.
        into: a comparison to fill, so that an interrupted one keeps what was finished.
        done: called with a method's name and what its run has left, as each run ends; it may print.
    """
    named = _named(methods)
    _check_names(named, rule, slow or {})
    positive_int("samples", samples)
    if target is not None:
        number("target", target, 0, open_low=True)
    chosen = check_seeds(seeds)
    grid = (RATES if rule is None else ()) if rates is None else tuple(number("rates", lr, 0) for lr in rates)
    rules = {name: (rule.get(name) if isinstance(rule, Mapping) else rule) or SGD() for name in named}
    where = f"{task.name}, {samples:,} samples, {'all equal' if not slow else f'slowed: {dict(slow)}'}"
    comparison = Comparison(title or where, {}, target) if into is None else into
    comparison.results.update({name: [] for name in named})
    options: dict[str, Any] = {
        "samples": samples, "batch_size": batch_size, "schedule": schedule, "engine": engine, "slow": slow or {},
        "link": link, "evaluate_every": evaluate_every,
    }  # fmt: skip
    if devices is not None:
        threads = max(method.threads for method in named.values())
        options["devices"] = [str(device) for device in check_devices(devices, virtual=False, threads=threads)]
    early = check_seeds(tuning_seeds) if grid else ()
    shown = bar(len(named) * (len(grid) * len(early) + len(chosen)), "runs", comparison.title, progress)
    try:
        if grid:
            comparison.tried = tune(task, named, rules, grid, early, cache, shown.update, **options)
            rules = {name: replace(own, lr=best_rate(comparison.tried[name])) for name, own in rules.items()}
            comparison.notes.append(in_words(grid, early))
        # Seeds outside, methods inside: what disturbs the machine disturbs all methods.
        places = [(name, seed) for seed in chosen for name in named]
        runs = [trial(task, named[name], **options, rule=rules[name], seed=seed, trace=trace) for name, seed in places]
        for place, outcome in run_all(runs, cache):
            name, seed = places[place]
            if isinstance(outcome, Diverged):
                comparison.diverged.setdefault(name, []).append(f"seed {seed}: {outcome}")
            else:
                if cache is None:
                    outcome.model.cpu()  # they are all kept, and would fill a GPU
                comparison.results[name].append(outcome)
                comparison.results[name].sort(key=lambda run: chosen.index(run.settings["seed"]))
            shown.update()
            with shown.external_write_mode():
                done(name, outcome)
    finally:
        shown.close()
    return comparison


def trial(task: Task, method: Method, **options: Any) -> Trial:
    """One run of a comparison: slowed is what this method has of what is to be slow, and no device is for nobody."""
    slow = {key: factor for key, factor in options.pop("slow").items() if key in method.slowable()}
    if "devices" in options:
        options["devices"] = options["devices"][: method.replicas]
    return Trial(task, method, {**options, "slow": slow})


# -- learning rates ----------------------------------------------------------------------------------------------------
def tune(
    task: Task,
    methods: Mapping[str, Method],
    rules: Mapping[str, Rule],
    rates: Sequence[float],
    seeds: Sequence[int],
    cache: str | Path | None = None,
    done: Callable[[], object] = lambda: None,
    **options: Any,
) -> dict[str, dict[float, float]]:
    """Try each learning rate with each method.

    Args:
        done: called after each run.
        options: those of `train`.

    Returns: {method: {learning rate: score}}, the higher the better: the test accuracy (or minus the loss), averaged
        over all evaluations since the start, so that a rate is good that is quickly there and stays there.  A run that
        diverges has accuracy 0 (or an infinite loss).
    """
    places = [(name, lr, seed) for seed in seeds for name in methods for lr in rates]
    runs = [
        trial(task, methods[name], **options, rule=replace(rules[name], lr=lr), seed=seed, trace=False)
        for name, lr, seed in places
    ]
    found: dict[tuple[str, float, int], float] = {}
    for place, outcome in run_all(runs, cache):
        found[places[place]] = along(outcome, task.accuracy is not None)
        done()
    return {name: {lr: statistics.fmean(found[name, lr, seed] for seed in seeds) for lr in rates} for name in methods}


def along(outcome: Outcome, accuracy: bool) -> float:
    """The mean score along a run's curve, its start left out; the higher the better."""
    if isinstance(outcome, Diverged):
        return 0.0 if accuracy else -math.inf
    return (1 if accuracy else -1) * statistics.fmean(point.score for point in outcome.points[1:])


def best_rate(scores: Mapping[float, float]) -> float:
    """The learning rate with the best score, the smallest of several."""
    return max(sorted(scores), key=lambda lr: scores[lr])


def in_words(rates: Sequence[float], seeds: Sequence[int]) -> str:
    """How the learning rates were chosen."""
    grid, where = ", ".join(f"{lr:g}" for lr in rates), ", ".join(map(str, seeds))
    return f"Learning rates: for each method the one of {grid} with the best mean score along the curve, seeds {where}."


# -- what is refused ---------------------------------------------------------------------------------------------------
def _named(methods: Any) -> dict[str, Method]:
    """The methods by their names; refuses what is no method, and two of one name."""
    if isinstance(methods, Method):
        raise ArgumentError(f"methods={methods!s} is one method: give a list, [{methods!s}], or use minilayup.train")
    pairs = list(methods.items() if isinstance(methods, Mapping) else ((str(method), method) for method in methods))
    if not pairs:
        raise ArgumentError("methods is empty: give at least one, such as minilayup.SyncSGD(2)")
    for _, method in pairs:
        if not isinstance(method, Method):
            raise ArgumentError(f"methods: {method!r} is no method; give objects such as minilayup.LayUp(workers=2)")
    twice = [name for name, count in Counter(name for name, _ in pairs).items() if count > 1]
    if twice:
        raise ArgumentError(f"methods: {twice[0]} is there twice; give {{name: method}} to tell them apart")
    return dict(pairs)


def _check_names(named: dict[str, Method], rule: Any, slow: Mapping[Any, float]) -> None:
    """Refuse rules for methods that are not there, and slowing down what no method has."""
    if isinstance(rule, Mapping):
        for name in rule:
            choose("rule", name, named)
    check_slow(slow, set().union(*(method.slowable() for method in named.values())))
