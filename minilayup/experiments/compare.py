"""Fair comparison of methods on one task, with the same initial weights, sample budget and learning rate search."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

from ..errors import ArgumentError, choose, number, positive_int
from ..methods.base import Method
from ..rules import SGD, Rule, Schedule
from ..run import Diverged
from ..runtime.engines.devices import check_devices
from ..runtime.engines.preflight import check_seeds, check_slow
from ..runtime.engines.progress import progress_bar
from ..task import Task
from ..train import Engine
from ..transport import Link
from .comparison import Comparison
from .trials import Outcome, Trial, run_all

RATES = (0.025, 0.05, 0.1, 0.2, 0.4, 0.8)
TUNING_SEEDS = (100, 101)  # Disjoint from the seeds that a comparison uses by default.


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
    """Train each method once per seed, from the same initial weights and on the same number of samples.

    Args:
        task: The model, data and loss.
        methods: A list of methods, or ``{name: method}`` to choose their display names.
        samples: Training samples per run.
        seeds: Number of seeds, counted from 0, or a list of seeds.
        target: Test score for the time-to-target columns. Reaching it does not stop a run.
        batch_size: Samples per batch on each worker.
        rule: One optimizer for all methods, or ``{name: optimizer}``.
        rates: Learning rates to try for each method (see `tune`). Defaults to `RATES`, or to no tuning if ``rule`` is
            passed.
        tuning_seeds: Seeds of the tuning runs.
        schedule: Learning rate schedule, as in `minilayup.train`.
        engine: Engine name or object, as in `minilayup.train`.
        devices: Devices to train on. A method with fewer replicas than devices uses the first ones.
        slow: Stragglers, as ``{worker or thread group: slowdown factor}``. A method ignores keys that it does not have.
        link: Simulated latency, bandwidth and message loss between workers.
        trace: Whether to record events and staleness.
        evaluate_every: Samples between evaluations.
        cache: Folder for finished runs. Cached runs are not repeated, so an interrupted comparison resumes, and runs
            on the virtual clock execute in parallel. See `minilayup.experiments.trials`.
        progress: Whether to show a progress bar.
        title: Title of the comparison. Defaults to the task, the budget and the stragglers.
        into: A comparison to fill in place, so that finished runs survive an interrupt.
        done: Callback that receives the method's name and the outcome after each run. It may print.

    Returns:
        The runs of all methods. Their models are on the CPU, regardless of ``devices``.
    """
    by_name = _name_methods(methods)
    rules = _assign_rules(by_name, rule)
    check_slow(slow or {}, set().union(*(method.slowable() for method in by_name.values())))
    positive_int("samples", samples)
    if target is not None:
        number("target", target, 0, open_low=True)
    run_seeds = check_seeds(seeds)
    if rates is None:
        rates = RATES if rule is None else ()
    grid = tuple(number("rates", lr, 0) for lr in rates)
    tuning_seeds = check_seeds(tuning_seeds) if grid else ()

    options: dict[str, Any] = {
        "samples": samples,
        "batch_size": batch_size,
        "schedule": schedule,
        "engine": engine,
        "slow": slow or {},
        "link": link,
        "evaluate_every": evaluate_every,
    }
    if devices is not None:
        threads = max(method.threads for method in by_name.values())
        options["devices"] = [str(device) for device in check_devices(devices, virtual=False, threads=threads)]

    stragglers = f"stragglers: {dict(slow)}" if slow else "no straggler"
    title = title or f"{task.name}, {samples:,} samples, {stragglers}"
    comparison = Comparison(title, results={}, target=target) if into is None else into
    comparison.results.update({name: [] for name in by_name})

    total_runs = len(by_name) * (len(grid) * len(tuning_seeds) + len(run_seeds))
    run_bar = progress_bar(total_runs, "runs", comparison.title, progress)
    try:
        if grid:
            comparison.tried = tune(
                task, by_name, rules, rates=grid, seeds=tuning_seeds, cache=cache, done=run_bar.update, **options
            )
            rules = {name: replace(rules[name], lr=best_rate(comparison.tried[name])) for name in by_name}
            comparison.notes.append(describe_tuning(grid, tuning_seeds))

        # Interleave the methods, so that a change in machine load affects all of them.
        keys = [(name, seed) for seed in run_seeds for name in by_name]
        trials = [
            trial(task, by_name[name], **options, rule=rules[name], seed=seed, trace=trace) for name, seed in keys
        ]
        for index, outcome in run_all(trials, cache):
            name, seed = keys[index]
            if cache is None and not isinstance(outcome, Diverged):
                outcome.model.cpu()  # The models of all runs together could exhaust GPU memory.
            record_outcome(comparison, name, outcome, seed=seed, seed_order=run_seeds)
            run_bar.update()
            with run_bar.external_write_mode():
                done(name, outcome)
    finally:
        run_bar.close()
    return comparison


def trial(task: Task, method: Method, **options: Any) -> Trial:
    """Create the `Trial` (the specification of one training run) for a method in a comparison.

    Methods can differ in worker count, so entries of the ``slow`` and ``devices`` options that do not apply to this
    method are dropped.
    """
    options["slow"] = {key: factor for key, factor in options["slow"].items() if key in method.slowable()}
    if "devices" in options:
        options["devices"] = options["devices"][: method.replicas]
    return Trial(task, method, options)


def record_outcome(
    comparison: Comparison, name: str, outcome: Outcome, *, seed: int, seed_order: Sequence[int]
) -> None:
    """Add a run to a comparison, keeping the method's results in ``seed_order`` as the paired tests require."""
    if isinstance(outcome, Diverged):
        comparison.diverged.setdefault(name, []).append(f"seed {seed}: {outcome}")
    else:
        comparison.results[name].append(outcome)
        comparison.results[name].sort(key=lambda run: seed_order.index(run.settings["seed"]))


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
    """Run a grid search over learning rates for each method.

    Args:
        task: The model, data and loss.
        methods: The methods by name.
        rules: The optimizer of each method. Its learning rate is replaced by each of ``rates``.
        rates: Learning rates to try.
        seeds: Seeds to average over.
        cache: Folder for finished runs, as in `compare`.
        done: Callback invoked after each run.
        **options: Arguments for `minilayup.train`, including ``slow``.

    Returns:
        ``{method: {learning rate: score}}``, with the mean of `score_curve` over seeds. Higher is better.
    """
    keys = [(name, lr, seed) for seed in seeds for name in methods for lr in rates]
    trials = [
        trial(task, methods[name], **options, rule=replace(rules[name], lr=lr), seed=seed, trace=False)
        for name, lr, seed in keys
    ]
    scores = {}
    for index, outcome in run_all(trials, cache):
        scores[keys[index]] = score_curve(outcome, accuracy=task.accuracy is not None)
        done()

    mean_scores = {}
    for name in methods:
        mean_scores[name] = {lr: fmean(scores[name, lr, seed] for seed in seeds) for lr in rates}
    return mean_scores


def score_curve(outcome: Outcome, accuracy: bool) -> float:
    """Return a run's test accuracy, or negative test loss, averaged over all evaluations after the initial one.

    Averaging favors learning rates that converge early and remain stable. A diverged run gets the worst possible score.
    """
    if isinstance(outcome, Diverged):
        return 0.0 if accuracy else -math.inf
    mean = fmean(point.score for point in outcome.points[1:])
    return mean if accuracy else -mean


def best_rate(scores: Mapping[float, float]) -> float:
    """Return the learning rate with the highest score. Ties go to the smaller rate."""
    return max(sorted(scores), key=lambda lr: scores[lr])


def describe_tuning(rates: Sequence[float], seeds: Sequence[int]) -> str:
    """Return the table note that explains how the learning rates were tuned."""
    grid = ", ".join(f"{lr:g}" for lr in rates)
    return (
        f"Learning rates were tuned per method for the best mean test score over all evaluations "
        f"(grid: {grid}; seeds: {', '.join(map(str, seeds))})."
    )


def _name_methods(methods: Any) -> dict[str, Method]:
    """Validate the ``methods`` argument of `compare` and return the methods by display name."""
    if isinstance(methods, Method):
        raise ArgumentError(
            f"methods={methods!s} is a single method. Pass a list, [{methods!s}], or use minilayup.train."
        )

    pairs = methods.items() if isinstance(methods, Mapping) else [(str(method), method) for method in methods]
    by_name = {}
    for name, method in pairs:
        if not isinstance(method, Method):
            raise ArgumentError(
                f"methods: {method!r} is not a Method. Pass objects such as minilayup.LayUp(workers=2)."
            )
        if name in by_name:
            raise ArgumentError(f"methods: {name} appears twice. Pass {{name: method}} to give each a distinct name.")
        by_name[name] = method

    if not by_name:
        raise ArgumentError("methods is empty. Pass at least one method, such as minilayup.SyncSGD(2).")
    return by_name


def _assign_rules(methods: Mapping[str, Method], rule: Rule | Mapping[str, Rule] | None) -> dict[str, Rule]:
    """Return each method's optimizer, SGD by default, and reject optimizers for unknown method names."""
    if not isinstance(rule, Mapping):
        return dict.fromkeys(methods, rule or SGD())
    for name in rule:
        choose("rule", name, methods)
    return {name: rule.get(name) or SGD() for name in methods}
