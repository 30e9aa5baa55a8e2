"""The result of `minilayup.compare`: the runs of each method, with tables, plots and file export."""

import csv
import html
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import fmean, mode, stdev
from typing import Any

import numpy as np
lazy from matplotlib import pyplot as plt
lazy from matplotlib.axes import Axes

from ..display.json_output import replace_non_finite, write_json
from ..display.table import Table
from ..errors import ArgumentError, Diverged
from ..trainer.checkpoint.restart import UNKNOWN_DATA
from ..trainer.engines.in_process import Virtual
from ..trainer.results.result import LOADING_LIMIT, Result, advise_on_host_limit
from ..trainer.results.score import is_target_met
from ..trainer.resume import parse_engine
from .significance import SIGNIFICANCE_LEVEL, MethodVerdict, PairedTest, log_time
from .tuning import Configuration
lazy from ..display.curves import draw_curves

# User code looks columns up by their headings, so reports explain the short headings instead of changing them.
COLUMN_LEGEND = (
    "In the tables, 'waiting' is the fraction of time that threads were idle. 'staleness' and 'max' are the mean and "
    "maximum number of updates that a layer received between a batch's forward pass and its update. 'drift' is the "
    "relative squared distance of the replicas from the averaged model, averaged over time. 'MB put' is the data sent "
    "between replicas. '(2 of 3)' means that two of three runs reached the target."
)
VERDICT_NOTE = (
    " Each method is tested against the best, paired by seed, with a correction for the number of pairs of methods. "
    f"'unclear' means not significant (p >= {SIGNIFICANCE_LEVEL})."
)
BOUND_NOTE = (
    "A run had only its untrained score before it met the target, so its time is an upper bound ('≤') and the methods "
    "are not ranked. Pass a harder target=, or a smaller evaluate_every=."
)
DISPLAY_WIDTH = 120
LEAD = 1.25  # An inconclusive verdict says how many seeds detect a method that is this many times as fast.


@dataclass
class Comparison:
    """The training runs of several methods on one task.

    Printed or displayed, it shows how each method compares with the first one, and then the measurements.
    `table` compares each method with the best one instead. Both follow from one test, `PairedTest`.

    Attributes:
        title: Description of the task and the conditions.
        results: For each method, one `Result` per seed.
        target: Test score for which the table reports the time and samples needed.
        notes: Sentences to show below the table.
        diverged: For each method, the error messages of its diverged runs. These runs count as missing the target and
            are excluded from means.
        tried: Tuning scores as ``{method: {learning rate: score}}``. Empty if the learning rates were not tuned. A rate
            has NaN if one of its test scores was not finite.
        tuned: Each method's best hyperparameters, if they were searched with ``configurations=``.
        hold: Number of consecutive evaluations at which a run must meet the target.
    """

    title: str
    results: dict[str, list[Result]]
    target: float | None = None
    notes: list[str] = field(default_factory=list)
    diverged: dict[str, list[str]] = field(default_factory=dict)
    tried: dict[str, dict[float, float]] = field(default_factory=dict)
    tuned: dict[str, Configuration] = field(default_factory=dict)
    hold: int = 1

    def __repr__(self) -> str:
        return "\n".join(
            [*self._describe_methods(), *self._describe_limits(), "", self._tabulate().fitted(DISPLAY_WIDTH)]
        )

    def _repr_html_(self) -> str:
        texts = [*self._describe_methods(), *self._describe_limits()]
        sentences = "".join(f"<p>{html.escape(text)}</p>" for text in texts)
        return sentences + self._tabulate()._repr_html_()

    @property
    def completed(self) -> dict[str, list[Result]]:
        """The entries of ``results`` that have at least one finished run."""
        self._check_data()
        return {name: runs for name, runs in self.results.items() if runs}

    def _check_data(self) -> None:
        """Raise `ArgumentError` if the runs may have used different data."""
        hashes = [run.settings.get("data_hash") for runs in self.results.values() for run in runs]
        if len(set(hashes)) > 1 or hashes.count(UNKNOWN_DATA) > 1:
            raise ArgumentError(
                f"The runs may have used different data (data_hash {list(dict.fromkeys(hashes))}), so their scores "
                "are not comparable. Repeat them with one task."
            )

    @property
    def _first_runs(self) -> dict[str, Result]:
        """The first finished run of each method that has one."""
        return {name: runs[0] for name, runs in self.completed.items()}

    @property
    def first_run(self) -> Result:
        """The first finished run. All runs of a comparison share its task, metric and time unit.

        Raises:
            Diverged: If every run has diverged.
            ArgumentError: If there is no run.
        """
        if not self.completed:
            error = Diverged if self.diverged else ArgumentError
            raise error("\n".join(["The comparison has no finished run.", *self._describe_divergences()]))
        return next(iter(self._first_runs.values()))

    def to_target(self, method: str, axis: str = "seconds") -> list[float]:
        """Return the "seconds", "samples" or "updates" that each run of a method needed to reach the target score.

        The value is infinite for runs that missed the target or diverged. See also `has_upper_bound`.
        """
        assert self.target is not None
        values = [run.to_target(self.target, axis, self.hold) for run in self.results[method]]
        return values + [math.inf] * len(self.diverged.get(method, []))

    def has_reached_target(self, method: str) -> bool:
        """Return whether there is a target score and every run of a method reached it."""
        return self.target is not None and all(map(math.isfinite, self.to_target(method)))

    def has_upper_bound(self, method: str) -> bool:
        """Return whether any value of `to_target` is only an upper bound (see `Result.is_upper_bound`)."""
        target = self.target
        return target is not None and any(run.is_upper_bound(target, self.hold) for run in self.results[method])

    def _count_lost_targets(self, method: str) -> int:
        """Return how many runs of a method reached the target, and no longer met it at a later evaluation."""
        if self.target is None:
            return 0
        count = 0
        for run in self.results[method]:
            first = run._find_target(self.target, self.hold)
            if first is not None and not _has_own_target(run):
                later = run.points[first:]
                count += not all(is_target_met(point.score, self.target, run.metric == "accuracy") for point in later)
        return count

    def _list_final_runs(self, method: str) -> list[Result]:
        """Return the runs that give a method's final score and its curve: the whole runs, or all if none is whole."""
        runs = self.results[method]
        return [run for run in runs if not _has_own_target(run)] or runs

    def _list_non_finite_methods(self) -> list[str]:
        """Return the methods of which a run has ended with a NaN or infinite score."""
        return [name for name, runs in self.results.items() if not all(math.isfinite(run.score) for run in runs)]

    def list_non_finite_notes(self) -> list[str]:
        """Return a table note that names the methods which `rank` omits for their scores, if there are any."""
        names = ", ".join(self._list_non_finite_methods())
        return [f"These methods are not ranked, because a run's final score is nan or inf: {names}."] if names else []

    def list_bound_notes(self) -> list[str]:
        """Return a table note that explains upper bounds, if there are any."""
        return [BOUND_NOTE] if any(map(self.has_upper_bound, self.results)) else []

    def longest(self) -> float:
        """Return the duration of the longest run in seconds, or NaN if no run finished."""
        return max((run.seconds for runs in self.results.values() for run in runs), default=math.nan)

    def rank(self) -> dict[str, MethodVerdict]:
        """Test each method for a significant difference from the best method.

        Methods are ranked by time to target if at least two reach it with every seed, and by final score otherwise.

        Returns:
            A verdict per method, the best method first. Methods that lack the ranked value for some seed are omitted,
            and so are those with a NaN or infinite final score in any run.
            The result is empty with fewer than two seeds or two such methods, or if any method `has_upper_bound`.
        """
        seeds = {name: sorted(run.settings["seed"] for run in runs) for name, runs in self.results.items()}
        all_seeds = sorted(set().union(*seeds.values()))
        non_finite = self._list_non_finite_methods()
        eligible = [name for name in self.completed if seeds[name] == all_seeds and name not in non_finite]
        if len(all_seeds) < 2 or len(eligible) < 2 or any(map(self.has_upper_bound, self.results)):
            return {}

        on_target = [name for name in eligible if self.has_reached_target(name)]
        by_time = len(on_target) >= 2
        if by_time:  # Speedups are ratios, so times are compared on a log scale.
            values = {name: list(map(log_time, self.to_target(name))) for name in on_target}
        else:
            values = {name: [run.score for run in self.results[name]] for name in eligible}

        test = PairedTest(values, least=by_time or self.first_run.metric != "accuracy")
        p_values = {name: test.compute_p_value(name, test.best) for name in values if name != test.best}
        return {test.best: MethodVerdict(by_time)} | {
            name: MethodVerdict(by_time, p_value) for name, p_value in p_values.items()
        }

    def verdicts(self) -> dict[str, str]:
        """Return each method's significance test outcome from `rank` as text.

        The best method is "fastest" (by time) or "best" (by final score). Other methods are "slower", "worse" or, if
        the difference is not significant, "unclear", followed by the p-value: "slower, p 0.003". A method with
        a final score that is not finite has "not ranked, nan" or "not ranked, inf".
        """
        verdicts = {name: str(verdict) for name, verdict in self.rank().items()}
        for name in self._list_non_finite_methods():
            verdicts[name] = f"not ranked, {sum(run.score for run in self.results[name])}"
        return verdicts

    def format_target(self) -> str:
        """Format the target score: an accuracy as a percentage, a loss as a plain number."""
        assert self.target is not None
        is_accuracy = self.completed and self.first_run.metric == "accuracy"
        return f"{100 * self.target:.12g}%" if is_accuracy else f"{self.target:.12g}"

    def _describe_target(self) -> str:
        """Format the target score with its metric, such as "80% accuracy" or "a loss of 8"."""
        target = self.format_target()
        return f"{target} accuracy" if self.first_run.metric == "accuracy" else f"a loss of {target}"

    def aim(self, axis: str = "seconds") -> str:
        """Return the column heading for the values of `to_target`, such as "virtual s to 75%"."""
        unit = self.first_run.unit_label if self.completed and axis == "seconds" else axis
        return f"{unit} to {self.format_target()}"

    def reached(self, method: str, axis: str = "seconds") -> str:
        """Format how long a method takes to reach the target score, as mean ± standard deviation in ``axis`` units.

        If only some runs reached the target, append their count, such as "(2 of 3)". If none did, return "never".
        If the method `has_upper_bound`, so has the mean, as in "≤ 640".
        """
        values = self.to_target(method, axis)
        reached = [value for value in values if math.isfinite(value)]
        if not reached:
            return "never" if values else "no run"

        if not any(values):
            return "before training"

        is_bound = self.has_upper_bound(method)
        shown = [fmean(reached)] if is_bound else reached
        text = "≤ " * is_bound + (format_mean(shown, ",.0f") if axis == "samples" else format_times(shown))
        if len(reached) < len(values):
            text += f" ({len(reached)} of {len(values)})"
        return text

    def final(self, method: str) -> str:
        """Format a method's final test score as mean ± standard deviation over seeds."""
        scores = [run.score for run in self._list_final_runs(method)]
        if self.results[method][0].metric == "accuracy":
            return format_mean([score * 100 for score in scores], ".1f", unit="%")
        return format_mean(scores, ".4g")

    def _describe_methods(self) -> list[str]:
        """Return one verdict per method. The baseline is the first method that has a finished run."""
        baseline = next(iter(self.completed), "")
        verdicts = []
        for name, runs in self.results.items():
            if not runs:
                verdicts.append(f"{name} has no finished run.")
                continue
            answer = "is the baseline"
            if name != baseline:
                answer = self._describe_speed(name, baseline)
            elif self.target is not None and (self.has_upper_bound(name) or not self.has_reached_target(name)):
                answer += f" and {self._describe_misses(name)}"
            verdict = f"{name} {answer}; its final {runs[0].metric} is {self.final(name)}."
            if lost := self._count_lost_targets(name):
                verdict += f" It lost the target again in {lost} of {format_count(len(self.to_target(name)), 'run')}."
            verdicts.append(verdict)
        return verdicts

    def _describe_limits(self, advise: Callable[[bool], str] = advise_on_host_limit) -> list[str]:
        """Return a sentence for each cause, other than the methods themselves, that has determined their speeds.

        Args:
            advise: Function that returns the remedy for a host limit, given whether the runs used CUDA graphs.
        """
        return [*self._describe_loading(), *self._describe_host_limit(advise), *self._describe_eager_runs()]

    def _describe_loading(self) -> list[str]:
        """Return a sentence that names the methods which waited for data much of the time, if there are any."""
        fractions = {name: fmean(run.loading for run in runs) for name, runs in self.completed.items()}
        limited = [f"{fraction:.0%} in {name}" for name, fraction in fractions.items() if fraction >= LOADING_LIMIT]
        if not limited:
            return []
        return [
            f"Loading limited these runs (time spent waiting for data: {', '.join(limited)}), so pass a DataLoader "
            "with more num_workers before you compare the methods' speeds."
        ]

    def _describe_host_limit(self, advise: Callable[[bool], str]) -> list[str]:
        """Return a sentence that names the methods whose GPUs waited for Python in most runs, if there are any."""
        limited = {
            name: runs for name, runs in self.completed.items() if fmean(run.is_host_limited for run in runs) >= 0.5
        }
        if not limited:
            return []
        loads = ", ".join(f"{fmean(run.host_load for run in runs):.0%} in {name}" for name, runs in limited.items())
        advice = advise(all(has_graphs(run) for runs in limited.values() for run in runs))
        return [f"The host, not the GPU, limited these runs (time that Python was busy: {loads}), so {advice}."]

    def _describe_eager_runs(self) -> list[str]:
        """Return a sentence that names the methods which ran without CUDA graphs, if other runs used them."""
        eager = [name for name, runs in self.completed.items() if not all(map(has_graphs, runs))]
        if not eager or not any(has_graphs(run) for runs in self.results.values() for run in runs):
            return []
        return [
            f"Runs of {', '.join(eager)} used no CUDA graphs, unlike the others, so a difference in time can come "
            "from the graphs."
        ]

    def _describe_misses(self, name: str) -> str:
        """State in how many runs a method missed the target, or met it too early to be timed."""
        times = self.to_target(name)
        target = self._describe_target()
        if untrained := times.count(0):
            return f"had {target} before training in {untrained} of {format_count(len(times), 'run')}"
        if misses := times.count(math.inf):
            return f"missed {target} in {misses} of {format_count(len(times), 'run')}"
        if self.has_upper_bound(name):
            return f"reached {target} in {self.reached(name)} {self.first_run.unit_label}"
        return f"reached {target} in every run"

    def _describe_speed(self, name: str, baseline: str) -> str:
        """State a method's speed relative to the baseline, as the geometric mean of the ratios for equal seeds."""
        if self.has_upper_bound(name) or self.has_upper_bound(baseline):
            return f"{self._describe_misses(name)}, and has no ratio to {baseline}, because the target is met too early"
        if self.target is not None and not (self.has_reached_target(name) and self.has_reached_target(baseline)):
            throughput = replace(self, target=None)._describe_speed(name, baseline)
            return (
                f"{self._describe_misses(name)}, and {baseline} {self._describe_misses(baseline)}. {name} {throughput}"
            )
        inconclusive = f"against {baseline} is inconclusive"
        if self.diverged.keys() & {name, baseline}:
            return f"{inconclusive}, because some runs diverged"

        logs = self._pair_log_times(name, baseline)
        if not logs[name]:
            return f"{inconclusive}, because they share no seed"
        measure = "the throughput" if self.target is None else f"as fast to {self._describe_target()}"
        detect = f"to detect a {LEAD - 1:.0%} lead"
        if len(logs[name]) == 1:
            ratio = math.exp(logs[baseline][0] - logs[name][0])
            return f"{inconclusive} with one seed: {ratio:.2f} times {measure}, and it often takes 10 seeds {detect}"

        test = PairedTest(logs, least=True)
        ratio, low, high = map(math.exp, test.estimate_difference(baseline, name))
        interval = f"(95% interval {low:.2f}–{high:.2f})"
        if low <= 1 <= high:
            seeds = test.count_seeds(baseline, name, math.log(LEAD))
            advice = (
                f"it takes about {seeds} seeds" if seeds > len(logs[name]) else f"{seeds} seeds would have sufficed"
            )
            return f"{inconclusive}: {ratio:.2f} times {measure} {interval}, and {advice} {detect}"
        if self.target is None:
            return f"has {ratio:.2f} times the throughput of {baseline} {interval}"
        return f"is {ratio:.2f} times as fast as {baseline} to {self._describe_target()} {interval}"

    def _pair_log_times(self, first: str, second: str) -> dict[str, list[float]]:
        """Return the log times for the seeds that two methods share, of every method that has all those times."""
        logs = {name: self._get_log_times(name) for name in self.completed if name not in self.diverged}
        seeds = [seed for seed in logs[first] if seed in logs[second]]
        paired = {name: [times.get(seed, math.inf) for seed in seeds] for name, times in logs.items()}
        return {name: times for name, times in paired.items() if name in (first, second) or math.inf not in times}

    def _get_log_times(self, name: str) -> dict[int, float]:
        """Return the log of each seed's time to the target or, without a target, of its time per sample."""
        runs = self.results[name]
        times = [run.seconds / max(run.samples, 1) for run in runs] if self.target is None else self.to_target(name)
        return {run.settings["seed"]: log_time(time) for run, time in zip(runs, times)}

    def table(self) -> Table:
        """Return a table with one row per method: mean ± standard deviation over seeds, and its entry of `verdicts`."""
        table = self._tabulate(self.verdicts())
        return replace(table, notes=[*self._describe_limits(), *table.notes])

    def _tabulate(self, verdicts: Mapping[str, str] | None = None) -> Table:
        """Tabulate the runs, with a column for ``verdicts`` if they are given."""
        if not self.completed:
            return Table(
                f"{self.title}: no run finished", columns=["method"], rows=[], notes=self._describe_divergences()
            )

        rows = []
        for name, runs in self.completed.items():
            outcome = self._format_outcome(name, verdicts)
            first = runs[0]
            rows.append(
                [name, str(first.threads), f"{first.settings['lr']:g}", *outcome.values(), *_format_diagnostics(runs)]
            )
        statistics = self._describe_statistics() + (VERDICT_NOTE if verdicts and self.rank() else "")
        return Table(
            self.title,
            columns=["method", "threads", "lr", *outcome, "waiting", "staleness", "max", "drift", "MB put"],
            rows=rows,
            notes=[*self.notes, *self._describe_hardware(), statistics, *self._list_caveats()],
            brief=["method", *outcome],
        )

    def _format_outcome(self, name: str, verdicts: Mapping[str, str] | None) -> dict[str, str]:
        """Return a method's cells in the main columns, by heading. All methods have the same headings."""
        cells = {}
        if self.target is not None:
            cells = {self.aim(axis): self.reached(name, axis) for axis in ("seconds", "samples")}
        if verdicts is not None:
            cells["against the best"] = verdicts.get(name, "–")
        cells[f"final {self.first_run.metric}"] = self.final(name)
        for metric in self.first_run.metrics:
            if metric not in ("accuracy", "loss"):
                values = [run.metrics.get(metric, math.nan) for run in self._list_final_runs(name)]
                cells[f"final {metric}"] = format_mean(values, ".4g")
        cells[f"samples/{self.first_run.unit_label}"] = format_throughput(self.results[name])
        return cells

    def _describe_hardware(self) -> list[str]:
        """Return one table note for each engine and set of devices that the methods used."""
        notes = []
        for run in self._first_runs.values():
            settings = run.settings
            engine = parse_engine(settings["engine"])
            graphs = " and CUDA graphs" if has_graphs(run) else ""
            note = f"Trained on {', '.join(settings['devices'])} with the engine {type(engine).__name__}{graphs}."
            if isinstance(engine, Virtual):
                step = engine.forward + engine.backward + engine.overhead
                note += f" A step takes {step:g} virtual s; set yours with Virtual(forward=..., backward=...)."
            notes.append(note)
        return list(dict.fromkeys(notes))

    def _describe_statistics(self) -> str:
        """Return the table note that states the number of seeds and the time unit."""
        seed_counts = sorted({len(runs) for runs in self.completed.values()})
        unit = self.first_run.unit_label
        if seed_counts == [1]:
            return f"One seed; times in {unit}."
        return f"Mean ± standard deviation over {' or '.join(map(str, seed_counts))} seeds; times in {unit}."

    def describe_unused_link(self) -> list[str]:
        """Return a table note that names the methods to which ``link=`` does not apply, if there are any."""
        names = [name for name, run in self._first_runs.items() if run.is_link_unused]
        return [f"link= does not apply to {', '.join(names)}: they send nothing over the network."] if names else []

    def _describe_divergences(self) -> list[str]:
        """Return the first error message of each method that has diverged."""
        return [
            f"{name}: {format_count(len(errors), 'run')} diverged, first with {errors[0]}"
            for name, errors in self.diverged.items()
        ]

    def _list_caveats(self) -> list[str]:
        """Return a table note for each circumstance that could make the comparison unfair."""
        first_runs = self._first_runs
        rates = {name: run.settings["lr"] for name, run in first_runs.items()}
        notes = []

        at_edge = [
            f"{name} ({rates[name]:g})"
            for name, grid in self.tried.items()
            if len(grid) > 1 and rates.get(name) in (min(grid), max(grid))
        ]
        if at_edge:
            notes.append(f"Learning rate at the edge of the grid (a wider grid may do better): {', '.join(at_edge)}.")

        if self.tuned:
            notes.append(f"Tuned: {'; '.join(f'{name}: {best}' for name, best in self.tuned.items())}.")
        if any(best.edges for best in self.tuned.values()):
            notes.append("'(edge)' marks a value at the edge of its grid, where a wider grid may do better.")
        if any(map(self._count_lost_targets, first_runs)):
            notes.append("Times count until a run first reached the target, even if it lost the target again.")
        notes += [*self.list_bound_notes(), *self.describe_unused_link()]
        notes += [*self.list_non_finite_notes(), *self._describe_divergences()]

        per_update = {name: _count_samples_per_update(run) for name, run in first_runs.items()}
        if max(per_update.values()) > 1.5 * min(per_update.values()) and len(set(rates.values())) == 1:
            listed = ", ".join(f"{count} in {name}" for name, count in per_update.items())
            notes.append(
                f"The methods differ in updates per sample. Samples between two updates of a replica: {listed}. At "
                "the same learning rate, a method with fewer updates tends to learn less from the same samples."
            )

        unaffected = [name for name, run in first_runs.items() if not run.settings["slow"]]
        if 0 < len(unaffected) < len(first_runs):
            notes.append(f"These methods ran without a straggler: {', '.join(unaffected)}.")

        threads = mode(run.threads for run in first_runs.values())
        outliers = [f"{name} ({run.threads})" for name, run in first_runs.items() if run.threads != threads]
        if outliers:
            notes.append(
                f"These methods do not use {format_count(threads, 'thread')}, so a difference in time can come from "
                f"the number of threads: {', '.join(outliers)}."
            )
        return notes

    def plot(self, x: str = "samples", ax: Axes | None = None, metric: str | None = None) -> Axes:
        """Plot each method's mean test score against "samples", "updates" or "seconds", shading the range of seeds.

        With a target, one row per method marks where each run first reached it. If that is early in the runs, the
        horizontal axis is logarithmic. ``metric`` names another test metric to plot, such as "loss".
        """
        first = self.first_run
        curves = {name: self.mean_curve(name, x, metric) for name in self.completed}
        if ax is None:
            _, ax = plt.subplots(figsize=(6.4, 4.8))
        target = self.target if metric in (None, first.metric) else None
        crossings = {} if target is None else {name: self.to_target(name, x) for name in curves}
        draw_curves(ax, curves, list(self.results), crossings, target, is_accuracy=first.metric == "accuracy")

        label = f"time ({first.unit_label})" if x == "seconds" else x
        ax.set_xlabel(label + ", log scale" * (ax.get_xscale() == "log"))
        ax.set_ylabel(f"test {metric or first.metric} of the averaged model", parse_math=False)
        return ax

    def mean_curve(self, method: str, x: str = "samples", metric: str | None = None) -> tuple[Any, Any, Any, Any]:
        """Interpolate a method's learning curves onto a common grid of "samples", "updates" or "seconds".

        The curve averages the same runs as the `final` score, so it ends at that score. The grid consists of their
        evaluations, and a shorter run keeps its final score.

        Returns:
            Four arrays of equal length: the grid, and the mean, minimum and maximum over seeds of the test score, or
            of the test metric that ``metric`` names.
        """
        curves = [run.curve(x, metric) for run in self._list_final_runs(method)]
        grid = np.unique(np.concatenate([positions for positions, _ in curves]))
        table = np.array([np.interp(grid, *curve) for curve in curves])
        return grid, table.mean(0), table.min(0), table.max(0)

    def rows(self) -> list[dict[str, Any]]:
        """Return one flat dictionary per run for further analysis.

        The time to a missed target score is None. Metrics other than the score have keys such as "test_loss".
        """
        return [self._flatten_run(name, run) for name, runs in self.completed.items() for run in runs]

    def _flatten_run(self, name: str, run: Result) -> dict[str, Any]:
        row = {
            "method": name,
            "seed": run.settings["seed"],
            "lr": run.settings["lr"],
            "threads": run.threads,
            "samples": run.samples,
            "updates": run.updates,
            "seconds": run.seconds,
            "unit": run.unit_label,
            run.metric: run.score,
        }
        if self.target is not None:
            for axis in ("seconds", "samples"):
                row[f"{axis}_to_target"] = replace_non_finite(run.to_target(self.target, axis, self.hold))
            row["is_upper_bound"] = run.is_upper_bound(self.target, self.hold)
        if run.trace.on:
            row["staleness"] = run.trace.mean_staleness()
            row["waiting"] = fmean(run.waiting)
        row["drift"] = run.mean_drift
        row["bytes_put"] = run.bytes_put
        # The prefix keeps a metric from replacing another column, and a spreadsheet from reading its name as a formula.
        return row | {f"test_{metric}": value for metric, value in run.metrics.items() if metric != run.metric}

    def to_csv(self, path: str | Path) -> Path:
        """Write a CSV file with one line per run and return its path."""
        return write_csv(path, self.rows())

    def to_dict(self) -> dict[str, Any]:
        """Return the comparison and all its runs as a JSON-serializable dictionary."""
        self._check_data()
        tried = {name: {f"{lr:g}": score for lr, score in scores.items()} for name, scores in self.tried.items()}
        return {
            "title": self.title,
            "target": self.target,
            "notes": self.notes,
            "diverged": self.diverged,
            "tried": replace_non_finite(tried),
            "tuned": {name: {**best.values, "edges": list(best.edges)} for name, best in self.tuned.items()},
            "results": {name: [run.to_dict() for run in runs] for name, runs in self.results.items()},
        }

    def to_json(self, path: str | Path) -> Path:
        """Write the comparison and all its runs to a JSON file and return its path."""
        return write_json(path, self.to_dict())


def has_graphs(run: Result) -> bool:
    """Return whether a run replayed its passes from CUDA graphs."""
    return bool(run.settings.get("cuda_graphs", False))


def _has_own_target(run: Result) -> bool:
    """Return whether a run was told to stop at a target, as most runs of `minilayup race` are."""
    return run.settings.get("target") is not None


def _format_diagnostics(runs: Sequence[Result]) -> list[str]:
    """Format the waiting, the mean and maximum staleness, the drift and the megabytes sent of a method's runs."""
    traced = ["not traced"] * 3
    if runs[0].trace.on:
        mean_staleness = fmean(run.trace.mean_staleness() for run in runs)
        max_staleness = max(run.trace.max_staleness() for run in runs)
        traced = [f"{average_waiting(runs):.0%}", f"{mean_staleness:.2f}", str(max_staleness)]

    drift = fmean(run.mean_drift for run in runs)
    megabytes_sent = fmean(run.bytes_put for run in runs) / 1e6
    return [*traced, f"{drift:.1e}", f"{megabytes_sent:,.1f}"]


def _count_samples_per_update(run: Result) -> int:
    """Return the samples that all workers together train on between two optimizer steps of one replica."""
    replicas = len(run.masses)
    return replicas * int(run.settings["batch_size"]) if replicas > 1 else run.samples // max(run.updates, 1)


def write_csv(path: str | Path, rows: Sequence[dict[str, Any]]) -> Path:
    """Write dictionaries to a CSV file whose header is the union of their keys, and return its path."""
    path = Path(path)
    columns = list(dict.fromkeys(name for row in rows for name in row))
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, columns)
        writer.writeheader()
        writer.writerows(rows)
    return path


def average_waiting(runs: Sequence[Result]) -> float:
    """Return the fraction of time that threads were idle, averaged over the threads of traced runs."""
    return fmean(fmean(run.waiting) for run in runs)


def format_throughput(runs: Sequence[Result]) -> str:
    """Format the mean samples per second of whole runs."""
    return f"{fmean(run.samples_per_second for run in runs):,.0f}"


def format_times(values: Sequence[float]) -> str:
    """Format durations as mean ± standard deviation, with enough decimals to show at least three digits."""
    if min(values) >= 100:
        return format_mean(values, ",.0f")
    return format_mean(values, ",.1f" if min(values) >= 10 else ",.2f")


def format_mean(values: Sequence[float], spec: str, unit: str = "") -> str:
    """Format values as mean ± standard deviation using the format ``spec``. A single value has no deviation.

    If a value is not finite, the text is only the mean: "nan" or "inf".
    """
    if not all(map(math.isfinite, values)):
        return str(sum(values))
    deviation = f" ± {stdev(values):{spec}}" if len(values) > 1 else ""
    return f"{fmean(values):{spec}}{unit}{deviation}"


def format_count(count: int, noun: str) -> str:
    """Format a count with a singular or plural noun, such as "1 seed" or "3 seeds"."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"
