"""Fair comparison of methods on one task, with the same initial weights, sample budget and tuning budget."""

import inspect
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

from ..display.progress import progress_bar
from ..errors import ArgumentError, check_type, number, positive_int, warn, with_defaults
from ..rules import Rule, Schedule
from ..runtime.comm.links import Links
from ..runtime.method import Method
from ..runtime.run import Diverged
from ..runtime.scheduling.stragglers import MovingStraggler, Slow
from ..task import Task
from ..trainer.checks.preflight import check_seeds, check_slow
from ..trainer.config.devices import check_devices
from ..trainer.from_core import METHOD_HINT, resolve_method
from ..trainer.train import Engine
from ..trainer.validation import (
    check_cluster,
    check_target,
    check_task,
    get_loader_options,
    resolve_budget,
    resolve_evaluation_interval,
    resolve_samples,
)
from .comparison import Comparison
from .offload import offload
from .options import (
    check_option_names,
    check_trial,
    has_worker_keys,
    keep_finished_runs,
    select_options,
    show_warnings_once,
)
from .scheduler_check import check_scheduler
from .trials import Outcome, Trial, TrialHasher, cache_path, expect_divergence, run_all, run_groups
from .tuning import Search, run_searches, score_curve

RATES = (0.025, 0.05, 0.1, 0.2, 0.4, 0.8)
TUNING_SEEDS = (100, 101)  # Disjoint from the seeds that a comparison uses by default.

Rates = Sequence[float] | Mapping[str, Sequence[float]]


def choose_defaults(task: object = None, methods: Any = (), *_: Any, **options: Any) -> dict[str, Any]:
    """Return the defaults of `compare` that depend on its task and methods."""
    defaults = get_loader_options(task)
    listed = list(methods.values()) if isinstance(methods, Mapping) else methods
    if isinstance(listed, Sequence) and any(getattr(method, "needs_processes", False) for method in listed):
        defaults["engine"] = "processes"
        if options.get("link") is not None and "engine" not in options:
            raise ArgumentError(
                "DDP with link= runs only on the virtual clock, which needs the seconds that your model's passes take. "
                "Pass them as in engine=lu.Virtual(forward=0.002, backward=0.004)."
            )
    return defaults


@with_defaults(choose_defaults)
def compare(
    task: Task,
    methods: Sequence[Method] | Mapping[str, Method],
    *,
    samples: int | None = None,
    seeds: int | Sequence[int] = 3,
    target: float | None = None,
    batch_size: int = 64,
    rule: Rule | Mapping[str, Rule] | None = None,
    rates: Rates | None = None,
    configurations: int | None = None,
    tuning_seeds: Sequence[int] = TUNING_SEEDS,
    schedule: Schedule | None = None,
    engine: str | Engine = "threads",
    devices: Sequence[str] | None = None,
    slow: Slow | None = None,
    link: Links | None = None,
    trace: bool = True,
    evaluate_every: int | str | None = None,
    cache: str | Path | None = None,
    progress: bool = True,
    title: str | None = None,
    into: Comparison | None = None,
    done: Callable[[str, Outcome], object] = lambda name, outcome: None,
    **options: Any,
) -> Comparison:
    """Train each method once per seed, from the same initial weights and with the same budget.

    A NaN or infinite score does not stop the comparison. Neither does an accuracy that raises an exception for a
    diverged model, whose score is then NaN. Tuning rules out a learning rate or configuration with such a score at any
    evaluation after the initial one. JSON has ``null`` for NaN and infinity, so a cached run shows an infinite loss as
    NaN.

    Args:
        task: The model, data and loss.
        methods: A list of methods, or ``{name: method}`` to choose their display names. The first is the baseline.
        samples: Training samples per run. Alternatively, pass ``epochs`` or ``seconds``.
        seeds: Number of seeds, counted from 0, or a list of seeds.
        target: Test score for the time-to-target columns. Reaching it does not stop a run.
        batch_size: Samples per batch on each worker. A training `DataLoader` replaces the default with its own.
        rule: One optimizer for all methods, or ``{name: optimizer}``.
        rates: Learning rates to try for each method, for the best mean test score over all evaluations, or
            ``{name: rates}``. The default, also for a method that is not named, is `RATES`, or no tuning if ``rule``,
            ``optimizer`` or ``lr`` is passed.
        configurations: Number of configurations to try for each method, instead of ``rates``. This tunes momentum and
            the method's own main parameters too, for the time to ``target``. See `minilayup.experiments.tuning`.
        tuning_seeds: Seeds of the tuning runs.
        schedule: Learning rate schedule, as in `minilayup.train`.
        engine: Engine name or object, as in `minilayup.train`. With `DDP` among the methods, the default is
            "processes", and a ``link`` needs an explicit `Virtual` engine.
        devices: Devices to train on. A method with fewer replicas than devices uses the first ones.
        slow: Stragglers, as ``{worker or thread group: slowdown factor}``. A method ignores keys that it does not have.
            Or a `MovingStraggler`.
        link: Simulated latency, bandwidth and message loss, as one `Link` or as ``{worker: Link}``.
        trace: Whether to record events and staleness.
        evaluate_every: Samples between evaluations, or "epoch". By default, a ``target`` adds early evaluations, as in
            `minilayup.train`.
        cache: Folder for finished runs. Cached runs are not repeated, so an interrupted comparison resumes, and runs
            on the virtual clock execute in parallel, unless a `DataLoader` has ``num_workers``. See
            `minilayup.experiments.trials`.
        progress: Whether to show a progress bar.
        title: Title of the comparison. Defaults to the task, the budget and the stragglers.
        into: A comparison to fill in place, so that finished runs survive an exception.
        done: Callback that receives the method's name and the outcome after each run. It may print. The outcome is a
            `Result` or a `Diverged` error. Tuning runs are not reported.
        **options: Any other arguments of `minilayup.train`, such as ``optimizer`` or ``cuda_graphs``, except ``seed``,
            ``save`` and ``save_every``. Pass ``{name: value}`` to set one for some methods only. Callbacks are called
            in every run, including tuning runs. A callback that keeps state should reset it when
            ``point.samples == 0``. With ``cuda_graphs="auto"``, only the methods that cannot use graphs run eagerly.

    Returns:
        The runs of all methods. Their models are on the CPU, regardless of ``devices``. After Ctrl-C, these are the
        runs that have finished.

    Raises:
        ArgumentError: If an argument is invalid for any of the methods. No run has trained at that point.
        DataError: If an evaluation fails in any run. ``into`` and ``cache`` keep the runs that finished earlier.
        KeyboardInterrupt: After Ctrl-C, if no run has finished, or if ``into`` or ``cache`` has kept the runs.
    """
    arguments = dict(locals())
    del arguments["options"]
    with show_warnings_once():
        experiment = Experiment(**arguments, **options)
        if len(experiment.methods) > 1:  # A single method is checked by its first run.
            experiment.check()
        comparison = experiment.comparison
        with keep_finished_runs(comparison, [comparison], is_stored=bool(into or cache)):
            experiment.run()
    return comparison


COMPARE_DEFAULTS = inspect.getfullargspec(inspect.unwrap(compare)).kwonlydefaults or {}


class Experiment:
    """A comparison that has not run yet. It takes the arguments of `compare`, without defaults.

    Every argument that is not named here is an option of `minilayup.train`.
    """

    def __init__(
        self,
        task: Task,
        methods: Sequence[Method] | Mapping[str, Method],
        *,
        seeds: int | Sequence[int],
        target: float | None,
        rates: Rates | None,
        configurations: int | None,
        tuning_seeds: Sequence[int],
        cache: str | Path | None,
        progress: bool,
        title: str | None,
        into: Comparison | None,
        done: Callable[[str, Outcome], object],
        **options: Any,
    ) -> None:
        check_option_names(options, ["methods", *COMPARE_DEFAULTS])
        self.task = task
        self.methods = name_methods(methods)
        self.seeds = check_seeds(seeds)
        self.configurations = _resolve_configurations(configurations, rates, options)
        self.grids = {} if self.configurations else _resolve_grids(rates, self.methods, options)
        self.tuning_seeds = check_seeds(tuning_seeds) if self.grids or self.configurations else ()
        self.cache = cache
        self.progress = progress
        self.on_run_end = done
        self.options = options
        hold = positive_int("hold", options.pop("hold", 1))  # Like the target, it does not stop a run.
        if hold > 1 and target is None:
            raise ArgumentError(f"hold={hold} needs a score to hold. Pass target=.")

        check_task(task)
        self.methods = {name: resolve_method(method, task) for name, method in self.methods.items()}
        slow = options["slow"] or {}
        # Only links that are given per worker must be checked against all methods. `train` validates any other link.
        link = options.get("link") if has_worker_keys(options.get("link")) else None
        options["slow"] = resolve_stragglers(self.methods.values(), link, slow)
        check_target(task, target)
        if (devices := options.pop("devices")) is not None:
            threads = max(method.threads for method in self.methods.values())
            options["devices"] = [str(device) for device in check_devices(devices, virtual=False, threads=threads)]

        budget = _describe_budget(options)
        stragglers = (
            f"stragglers: {slow if isinstance(slow, MovingStraggler) else dict(slow)}" if slow else "no straggler"
        )
        title = title or f"{task.name}, {budget}, {stragglers}"
        self.comparison = Comparison(title, results={}, target=target) if into is None else into
        self.comparison.hold = hold
        self.searches = {name: self._make_search(name) for name in self.methods} if self.configurations else {}
        for name in self.methods:
            check_scheduler(self._make_trial(name), name, self.grids.get(name, ()), is_searched=name in self.searches)

    def _make_search(self, name: str) -> Search:
        options = {
            **self._make_timed_trial(name).options,
            "target": self.comparison.target,
            "hold": self.comparison.hold,
        }
        search = Search(self.task, self.methods[name], options, self.configurations, self.tuning_seeds)
        if replaced := [f"{parameter}=" for parameter in search.replaced]:
            warn(
                f"{name}: {' and '.join(replaced)} has no effect, because configurations= searches for the best value. "
                "To keep your value, tune only the learning rate with rates=."
            )
        return search

    def _make_trial(self, name: str, **overrides: Any) -> Trial:
        return trial(self.task, self.methods[name], **select_options(self.options | overrides, name, self.methods))

    def _make_tuning_trials(self, name: str, lr: float) -> list[Trial]:
        return [self._make_trial(name, lr=lr, seed=seed, trace=False) for seed in self.tuning_seeds]

    def _make_timed_trial(self, name: str, **overrides: Any) -> Trial:
        """Create a trial that is evaluated as if it had the comparison's target, but does not stop there."""
        untimed = self._make_trial(name, **overrides)
        if self.comparison.target is None:
            return untimed
        get = untimed.options.get
        budget = resolve_budget(
            self.task,
            samples=resolve_samples(self.task, epochs=get("epochs"), samples=get("samples")),
            seconds=get("seconds"),
            target=self.comparison.target,
            batch_size=positive_int("batch_size", get("batch_size", COMPARE_DEFAULTS["batch_size"])),
        )
        every = resolve_evaluation_interval(self.task, budget, get("evaluate_every"))
        return replace(untimed, options={**untimed.options, "evaluate_every": every})

    def _make_final_trial(self, name: str, seed: int) -> Trial:
        if name not in self.searches:
            return self._make_timed_trial(name, seed=seed)
        best = self.searches[name].best
        return replace(self._make_timed_trial(name, rule=best.rule, seed=seed), method=best.method)

    def check(self, prefix: str = "") -> None:
        """Check the first run of each method, unless it is cached. ``prefix`` is added to error messages."""
        hasher = TrialHasher()
        with closing(progress_bar(len(self.methods), "methods", "Checking", self.progress)) as bar:
            for name in self.methods:
                if name in self.grids:
                    first = self._make_tuning_trials(name, self.grids[name][0])[0]
                else:
                    first = self._make_timed_trial(name, seed=self.seeds[0])
                path = cache_path(first, self.cache, hasher)
                if path is None or not path.exists():
                    check_trial(first, f"{prefix}{name}")
                bar.update()

    def run(self) -> Comparison:
        """Tune the methods, then train each method once per seed."""
        comparison = self.comparison
        comparison.results.update({name: [] for name in self.methods})
        candidates = self.configurations * len(self.methods) + sum(map(len, self.grids.values()))
        total_runs = candidates * len(self.tuning_seeds) + len(self.methods) * len(self.seeds)
        with closing(progress_bar(total_runs, "runs", comparison.title, self.progress)) as run_bar:
            if self.grids:
                self._tune(run_bar.update)
            if self.searches:
                self._search(run_bar.update)

            # Interleave the methods, so that a change in machine load affects all of them.
            keys = [(name, seed) for seed in self.seeds for name in self.methods]
            trials = [self._make_final_trial(name, seed) for name, seed in keys]
            for index, outcome in run_all(trials, self.cache):
                name, seed = keys[index]
                if not isinstance(outcome, Diverged):
                    offload(outcome)
                record_outcome(comparison, name, outcome, seed=seed, seed_order=self.seeds)
                run_bar.update()
                with run_bar.external_write_mode():
                    self.on_run_end(name, outcome)
        return comparison

    def _search(self, on_run_end: Callable[[], object]) -> None:
        """Search each method's hyperparameters, and record the best ones in the comparison."""
        run_searches(list(self.searches.values()), self.cache, on_run_end)
        self.comparison.tuned = {name: search.best for name, search in self.searches.items()}
        goal = "best mean test score" if self.comparison.target is None else "shortest time to the target"
        self.comparison.notes.append(
            f"Each method tried {self.configurations} configurations for the {goal} "
            f"(seeds: {', '.join(map(str, self.tuning_seeds))})."
        )
        for name, search in self.searches.items():
            if not search.has_finite_scores:
                self._report_untuned(name, "configuration", "the first one")

    def _tune(self, on_run_end: Callable[[], object]) -> None:
        """Try each method's learning rates, record the scores in the comparison, and use the best rates."""
        groups = {(name, lr): self._make_tuning_trials(name, lr) for name, grid in self.grids.items() for lr in grid}

        def summarize(outcome: Outcome) -> tuple[float, bool]:
            return score_curve(outcome, accuracy=self.task.accuracy is not None), isinstance(outcome, Diverged)

        with expect_divergence():
            summaries = run_groups(groups, self.cache, on_run_end, summarize)
        tried: dict[str, dict[float, float]] = {name: {} for name in self.grids}
        candidates: dict[str, dict[float, float]] = {name: {} for name in self.grids}
        for (name, lr), runs in summaries.items():
            scores, has_diverged = zip(*runs)
            tried[name][lr] = fmean(scores)
            if not math.isnan(tried[name][lr]) and not all(has_diverged):
                candidates[name][lr] = tried[name][lr]
        given = {name: self._make_trial(name).options.get("lr") for name in self.methods}
        self.options["lr"] = given | {
            name: best_rate(candidates[name]) if candidates[name] else min(grid) for name, grid in self.grids.items()
        }
        self.comparison.tried = tried
        self.comparison.notes.append(
            "Learning rates were tuned per method for the best mean test score over all evaluations "
            f"({self._describe_grids()}; seeds: {', '.join(map(str, self.tuning_seeds))})."
        )
        for name, grid in self.grids.items():
            if not candidates[name]:
                self._report_untuned(name, "learning rate", f"the smallest one, {min(grid):g}")

    def _describe_grids(self) -> str:
        """List the learning rates that are tried, by method unless all methods share them."""
        texts = {name: ", ".join(f"{lr:g}" for lr in self.grids.get(name, ())) for name in self.methods}
        distinct = set(texts.values())
        if len(distinct) == 1:
            return f"grid: {distinct.pop()}"
        return "; ".join(f"{name}: {text or 'not tuned'}" for name, text in texts.items())

    def _report_untuned(self, name: str, candidate: str, fallback: str) -> None:
        """Warn, and note in the comparison, that a method's tuning had no score to choose by."""
        self.comparison.notes.append(
            f"{name} is not tuned, because every {candidate} diverged or gave a test score of nan or inf. "
            f"It uses {fallback}."
        )
        warn(self.comparison.notes[-1])


def trial(task: Task, method: Method, **options: Any) -> Trial:
    """Create the `Trial` (the specification of one training run) for a method in a comparison.

    Methods can differ in worker count, so entries of ``slow``, ``link`` and ``devices`` that do not apply to this
    method are dropped.
    """
    if not isinstance(options["slow"], MovingStraggler):
        options["slow"] = {key: factor for key, factor in options["slow"].items() if key in method.slowable()}
    if has_worker_keys(options.get("link")):
        options["link"] = {key: link for key, link in options["link"].items() if key in range(method.threads)}
    if "devices" in options:
        options["devices"] = options["devices"][: method.max_devices]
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


def best_rate(scores: Mapping[float, float]) -> float:
    """Return the learning rate with the highest score. NaN is the lowest, and ties go to the smaller rate."""
    return max(sorted(scores), key=lambda lr: (not math.isnan(scores[lr]), scores[lr]))


def resolve_stragglers(methods: Collection[Method], link: Links | None, slow: Slow) -> Slow:
    """Check that each link and straggler applies to one of the methods, and return the stragglers that they share."""
    slowable = set().union(*(method.slowable() for method in methods))
    workers = sum(isinstance(key, int) for key in slowable)
    check_cluster(link, slow, workers)
    if isinstance(slow, MovingStraggler):  # Every method sees the same slow machine at the same time.
        return replace(slow, workers=slow.workers or workers)
    check_slow(slow, slowable)
    return slow


def name_methods(methods: Any) -> dict[str, Method]:
    """Validate the ``methods`` argument of `compare` and return the methods by display name."""
    if isinstance(methods, Method):
        raise ArgumentError(
            f"methods={methods!s} is a single method. Pass a list, [{methods!s}], or use minilayup.train."
        )

    if callable(methods):
        methods = [methods]  # The loop below rejects a plain function, and says how to turn it into a Method.
    pairs = methods.items() if isinstance(methods, Mapping) else [(str(method), method) for method in methods]
    by_name = {}
    for name, method in pairs:
        if not isinstance(method, Method):
            raise ArgumentError(f"methods: {method!r} is not a Method. Pass {METHOD_HINT}.")
        if name in by_name:
            raise ArgumentError(f"methods: {name} appears twice. Pass {{name: method}} to give each a distinct name.")
        by_name[name] = method

    if not by_name:
        raise ArgumentError("methods is empty. Pass at least one method, such as minilayup.SyncSGD(2).")
    return by_name


def _resolve_configurations(configurations: int | None, rates: Any, options: Mapping[str, Any]) -> int:
    """Return the number of configurations to try for each method, which is 0 if there is no search."""
    if configurations is None:
        return 0
    if rates is not None or options.get("lr") is not None:
        raise ArgumentError(
            f"configurations={configurations!r} tunes the learning rate, so omit rates= and lr=. "
            "To move the center of its grid, pass rule=lu.rules.SGD(lr=...)."
        )
    return positive_int("configurations", configurations)


def _resolve_grids(
    rates: Rates | None, methods: Collection[str], options: Mapping[str, Any]
) -> dict[str, tuple[float, ...]]:
    """Return the learning rates of each method that is tuned. By default, none is if an option sets the rate."""
    default = RATES if all(options.get(name) is None for name in ("rule", "optimizer", "lr")) else ()
    checked = {key: _check_grid(rates[key]) for key in rates} if isinstance(rates, Mapping) else _check_grid(rates)
    grids = {}
    for name in methods:
        selected = select_options({"rates": checked, "lr": options.get("lr")}, name, methods)
        grid = default if selected.get("rates") is None else selected["rates"]
        if grid and selected.get("lr") is not None:
            raise ArgumentError(
                f"lr={options['lr']!r} fixes the learning rate of {name}, but rates= tunes it. Pass only one."
            )
        if grid:
            grids[name] = grid
    return grids


def _check_grid(grid: Iterable[float] | None) -> tuple[float, ...] | None:
    """Check one list of learning rates, if there is one, and return it as a tuple."""
    if grid is None:
        return None
    check_type("rates", grid, Iterable, "a list of learning rates, such as [0.01, 0.1], or {name: list}")
    return tuple(number("rates", lr, 0) for lr in grid)


def _describe_budget(options: Mapping[str, Any]) -> str:
    """Check that all runs have the same stopping condition, and format it, such as "12,800 samples"."""
    limits = []
    if options["samples"] is not None:
        limits.append(f"{positive_int('samples', options['samples']):,} samples")
    for unit in ("epoch", "second"):
        if (value := options.get(f"{unit}s")) is not None:
            limit = number(f"{unit}s", value, 0, open_low=True)
            limits.append(f"1 {unit}" if limit == 1 else f"{limit:g} {unit}s")
    if not limits:
        raise ArgumentError("No stopping condition. Pass samples=, epochs= or seconds=.")
    return " or ".join(limits)
