"""What a comparison leaves: the runs of each method, as a table, as curves, and as files."""

from __future__ import annotations

import csv
import json
import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..runtime.results.result import Result, finite
from ..runtime.results.table import Table
from .significance import CERTAIN, against_best

if TYPE_CHECKING:
    from matplotlib.axes import Axes


@dataclass
class Comparison:
    """The runs of several methods: ``results[method]`` has one `Result` for each seed.

    Attributes:
        title: what was compared, under which conditions.
        target: the score whose time and samples the table gives.
        notes: sentences below the table.
        diverged: {method: what each of its diverged runs said}; they reach no target, and are in no mean.
        tried: {method: {learning rate: score}}, what the methods' learning rates were chosen by; empty if they were
            given.
    """

    title: str
    results: dict[str, list[Result]]
    target: float | None = None
    notes: list[str] = field(default_factory=list)
    diverged: dict[str, list[str]] = field(default_factory=dict)
    tried: dict[str, dict[float, float]] = field(default_factory=dict)

    # -- the table ---------------------------------------------------------------------------------------------------
    def table(self) -> Table:
        """One row a method: means over the seeds, ± the standard deviation."""
        finished = [runs for runs in self.results.values() if runs]
        if not finished:
            return Table(f"{self.title}: no run was finished", ["method"], [])
        first = finished[0][0]
        unit, metric = first.unit, first.metric
        aims = [] if self.target is None else [self.aim(axis) for axis in ("seconds", "samples")]
        columns = ["method", "threads", "lr", *aims, "against the best", f"final {metric}", f"samples/{unit}",
                   "waiting", "staleness", "max", "drift", "MB put"]  # fmt: skip
        verdicts = self.verdicts()
        rows = [self._row(name, runs, verdicts.get(name, "–")) for name, runs in self.results.items() if runs]
        brief = ["method", *aims, "against the best", f"final {metric}"]
        return Table(self.title, columns, rows, [*self.notes, *self._words(finished)], brief)

    def _row(self, name: str, runs: list[Result], verdict: str) -> list[str]:
        first = runs[0]
        row = [name, str(first.threads), f"{first.settings['lr']:g}"]
        if self.target is not None:
            row += [self.reached(name, axis) for axis in ("seconds", "samples")]
        row += [verdict, self.final(name)]
        row.append(f"{_mean(run.samples_per_second for run in runs):,.0f}")
        if first.trace.on:
            row += [
                f"{_mean(_mean(run.waiting) for run in runs):.0%}",
                f"{_mean(run.trace.mean_staleness() for run in runs):.2f}",
                str(max(run.trace.max_staleness() for run in runs)),
            ]
        else:
            row += ["not traced"] * 3
        return [
            *row,
            f"{_mean(r.points[-1].drift for r in runs):.1e}",
            f"{_mean(r.bytes_put for r in runs) / 1e6:,.1f}",
        ]

    def to_target(self, method: str, axis: str = "seconds") -> list[float]:
        """What each run of a method took to the target, in "seconds", "samples" or "updates"; infinity if it never got
        there, or diverged."""
        assert self.target is not None
        found = [run.to_target(self.target, axis) for run in self.results[method]]
        return found + [math.inf] * len(self.diverged.get(method, []))

    def aim(self, axis: str = "seconds") -> str:
        """The column of `to_target`, such as "virtual s to 75%"."""
        assert self.target is not None
        first = next((runs[0] for runs in self.results.values() if runs), None)
        score = f"{self.target:.0%}" if first is None or first.metric == "accuracy" else f"{self.target:g}"
        return f"{first.unit if first and axis == 'seconds' else axis} to {score}"

    def longest(self) -> float:
        """The seconds of the longest run."""
        return max((run.seconds for runs in self.results.values() for run in runs), default=math.nan)

    def reached(self, method: str, axis: str = "seconds") -> str:
        """`to_target` in words: mean and deviation of the runs that got there, and how many did if not all."""
        every = self.to_target(method, axis)
        reached = [value for value in every if math.isfinite(value)]
        if not reached:
            return "never"
        text = spread(reached, ",.0f") if axis == "samples" else in_digits(reached)
        return text + (f" ({len(reached)} of {len(every)})" if len(reached) < len(every) else "")

    def final(self, method: str) -> str:
        """The score at the end in words: mean and deviation."""
        runs = self.results[method]
        percent = runs[0].metric == "accuracy"
        return spread([run.score * (100 if percent else 1) for run in runs], ".1f" if percent else ".4g", "%" * percent)

    def verdicts(self) -> dict[str, str]:
        """For each method, in words, whether it is behind the best by more than noise.

        The judge is the time to the target, where two methods or more reach it with every seed, else the final score.
        Methods that have not finished, or not reached it, with every seed are not judged.
        """
        seeds = {name: [run.settings["seed"] for run in runs] for name, runs in self.results.items()}
        every = sorted(set().union(*seeds.values()))
        whole = {name: runs for name, runs in self.results.items() if sorted(seeds[name]) == every}
        if len(every) < 2 or len(whole) < 2:
            return {}
        values, words = {}, ("fastest", "slower")
        if self.target is not None:  # logarithms: a method is so many times faster, not so many seconds
            times = {name: self.to_target(name) for name in whole}
            values = {name: list(map(in_logs, own)) for name, own in times.items() if all(map(math.isfinite, own))}
        if by_score := len(values) < 2:
            values, words = {name: [run.score for run in runs] for name, runs in whole.items()}, ("best", "worse")
        higher = by_score and next(iter(whole.values()))[0].metric == "accuracy"
        best, chances = against_best(values, least=not higher)
        found = {best: words[0]}
        for name, p in chances.items():
            sign = "<0.001" if p < 0.001 else f"{p:.3f}" if p < CERTAIN else f"{p:.2f}"
            found[name] = f"{words[1]}, p {sign}" if p < CERTAIN else f"unclear, p {sign}"
        return found

    def _words(self, finished: list[list[Result]]) -> list[str]:
        """What must be said below the table."""
        first = finished[0][0]
        seeds = "/".join(map(str, sorted({len(runs) for runs in finished})))
        notes = ["One seed" if seeds == "1" else f"Mean over {seeds} seeds, ± standard deviation"]
        notes[0] += f"; times in {first.unit}."
        if seeds != "1":
            notes[0] += " Against the best: p of a paired test over the seeds; 'unclear' is what may be noise."
        edges = {name: [lr for lr in (min(own), max(own)) if lr == runs[0].settings["lr"]]
                 for name, own in self.tried.items() if len(own) > 1 and (runs := self.results[name])}  # fmt: skip
        if any(edges.values()):
            which = ", ".join(f"{name} ({lr:g})" for name, (lr, *_) in ((n, e) for n, e in edges.items() if e))
            notes.append(f"At the edge of the grid, so that a rate beyond it might do better: {which}.")
        for name, said in self.diverged.items():
            notes.append(f"{name}: {len(said)} run{'s' * (len(said) > 1)} diverged. The first: {said[0]}")
        updates = {runs[0].updates / runs[0].samples for runs in finished}
        if max(updates) > 1.5 * min(updates) and len({runs[0].settings["lr"] for runs in finished}) == 1:
            notes.append(
                "Updates for each sample differ: a synchronous round of N workers is one update where the others make "
                "N, so at equal learning rates it learns less from the same samples."
            )
        unslowed = [name for name, runs in self.results.items() if runs and not runs[0].settings["slow"]]
        if unslowed and len(unslowed) < len(finished):
            notes.append(f"Nothing of them was slowed: {', '.join(unslowed)}.")
        threads = {name: runs[0].threads for name, runs in self.results.items() if runs}
        usual = statistics.mode(threads.values())
        if others := ", ".join(f"{name} ({count})" for name, count in threads.items() if count != usual):
            notes.append(f"Another number of threads than {usual}, so compare samples, not times: {others}.")
        return notes

    # -- curves ------------------------------------------------------------------------------------------------------
    def plot(self, x: str = "samples", ax: Axes | None = None) -> Axes:
        """The methods' mean curves against "samples", "updates" or "seconds", with the range over seeds as a band."""
        from matplotlib import pyplot as plt

        from ..runtime.results.plotting import STYLES

        ax = ax or plt.subplots(figsize=(6.4, 4))[1]
        for k, (name, runs) in enumerate(self.results.items()):
            if not runs:
                continue
            colour, marker, _ = STYLES[k % len(STYLES)]
            dash = STYLES[(k + k // len(STYLES)) % len(STYLES)][2]  # in a second round each colour has another dash
            grid, mean, low, high = self.mean_curve(name, x)
            ax.plot(grid, mean, color=colour, marker=marker, linestyle=dash, markersize=4, label=name)
            ax.fill_between(grid, low, high, color=colour, alpha=0.15, linewidth=0)
        first = next(runs[0] for runs in self.results.values() if runs)
        ax.set_xlabel(f"{x} ({first.unit})" if x == "seconds" else x)
        ax.set_ylabel(f"test {first.metric} of the mean model")
        ax.legend()
        return ax

    def mean_curve(self, method: str, x: str = "samples") -> tuple[Any, Any, Any, Any]:
        """A method's score against "samples", "updates" or "seconds": where, mean, lowest and highest of the seeds."""
        import numpy as np

        curves = [run.curve(x) for run in self.results[method]]
        grid = np.linspace(0, min(xs[-1] for xs, _ in curves), 11)
        ys = np.array([np.interp(grid, *curve) for curve in curves])
        return grid, ys.mean(0), ys.min(0), ys.max(0)

    # -- files -------------------------------------------------------------------------------------------------------
    def rows(self) -> list[dict[str, Any]]:
        """One flat dict a run, for statistics of one's own; what was never reached is None."""
        found = []
        for name, runs in self.results.items():
            for run in runs:
                row = {"method": name, "seed": run.settings["seed"], "lr": run.settings["lr"], "threads": run.threads,
                       "samples": run.samples, "updates": run.updates, "seconds": run.seconds, "unit": run.unit,
                       run.metric: run.score}  # fmt: skip
                for axis in ("seconds", "samples") if self.target is not None else ():
                    reached = run.to_target(self.target or 0, axis)
                    row[f"{axis}_to_target"] = reached if math.isfinite(reached) else None
                if run.trace.on:
                    row |= {"staleness": run.trace.mean_staleness(), "waiting": _mean(run.waiting)}
                found.append({**row, "drift": run.points[-1].drift, "bytes_put": run.bytes_put})
        return found

    def to_csv(self, path: str | Path) -> Path:
        """Write `rows`: a line for each run."""
        return write_csv(path, self.rows())

    def to_dict(self) -> dict[str, Any]:
        """Everything, ready for JSON."""
        runs = {name: [result.to_dict() for result in results] for name, results in self.results.items()}
        tried = {name: {f"{lr:g}": finite(score) for lr, score in own.items()} for name, own in self.tried.items()}
        return {
            "title": self.title,
            "target": self.target,
            "notes": self.notes,
            "diverged": self.diverged,
            "tried": tried,
            "results": runs,
        }

    def to_json(self, path: str | Path) -> Path:
        """Write `to_dict` as JSON."""
        path = Path(path)
        path.write_text(json.dumps(self.to_dict(), indent=1, allow_nan=False), encoding="utf-8")
        return path


def write_csv(path: str | Path, rows: Sequence[dict[str, Any]]) -> Path:
    """A line for each row, and one with the names of all columns above."""
    path, columns = Path(path), list(dict.fromkeys(name for row in rows for name in row))
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, columns)
        writer.writeheader()
        writer.writerows(rows)
    return path


def _mean(values: Iterable[float]) -> float:
    return statistics.fmean(values)


def in_logs(seconds: float) -> float:
    """The logarithm of a time; one of 0, of a target that was reached from the start, counts as a nanosecond."""
    return math.log(max(seconds, 1e-9))


def in_digits(values: Sequence[float]) -> str:
    """`spread`, with three digits or more."""
    least = min(values)
    return spread(values, f",.{0 if least >= 100 else 1 if least >= 10 else 2}f")


def spread(values: Sequence[float], form: str, unit: str = "") -> str:
    """Mean and standard deviation in words; one value has no deviation."""
    deviation = f" ± {statistics.stdev(values):{form}}" if len(values) > 1 else ""
    return f"{statistics.fmean(values):{form}}{unit}{deviation}"
