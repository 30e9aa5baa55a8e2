"""The protocol of fair comparisons: tune all methods equally under each condition, then time them on fresh seeds."""

import math
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any

from ...display.json_output import machine_info, replace_non_finite, round_floats
from ...display.progress import progress_bar
from ...errors import Diverged, number, positive_int
from ...methods import Method
from ...task import Task
from ...trainer.results.result import Result
from ..compare import TUNING_SEEDS
from ..trials import Outcome, Trial, run_groups
from ..tuning import Configuration, Search, run_searches
from .ratios import Sample

HOLD = 2  # The target must be met at this many consecutive evaluations.


@dataclass(frozen=True)
class Protocol:
    """The settings that all methods of an experiment share.

    Attributes:
        target: Test score to reach.
        samples: Training samples after which a run has missed the target.
        evaluations: Number of evaluations in a run that uses all its samples.
        batch_size: Samples per batch on each worker.
        seeds: Number of measured seeds in each set. They differ from the tuning seeds.
        configurations: Number of configurations that each method tries under each condition.
        tuning_seeds: Seeds on which each configuration is tried.
        late_configurations: How many of the configurations are tried after all searches have a first optimum,
            starting with the method's optima under its other conditions.
        seed_sets: Number of independent sets of measured seeds. A verdict must hold in each of them.
        final_seeds: Seeds on which the better half of the configurations is tried again, to choose among them. The
            lowest of many noisy times is often a lucky one.
    """

    target: float = 0.75
    samples: int = 25_600
    evaluations: int = 32
    batch_size: int = 32
    seeds: int = 10
    configurations: int = 8
    tuning_seeds: tuple[int, ...] = TUNING_SEEDS
    late_configurations: int = 0
    seed_sets: int = 1
    final_seeds: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        number("target", self.target, 0, open_low=True)
        positive_int("samples", self.samples)
        positive_int("seeds", self.seeds)
        positive_int("configurations", self.configurations)

    @property
    def measured_seeds(self) -> list[int]:
        """The first seeds that are not tuning seeds, for all sets."""
        count = self.seed_sets * self.seeds
        used = self.tuning_seeds + self.final_seeds
        return [seed for seed in range(count + len(used)) if seed not in used][:count]

    def describe(self) -> str:
        """Return the protocol as a sentence for reports."""
        final = f"the better half again on {len(self.final_seeds)} more, " if self.final_seeds else ""
        return (
            f"Each method tried {self.configurations} configurations per condition on {len(self.tuning_seeds)} seeds, "
            f"{final}and its best one then ran on {len(self.measured_seeds)} other seeds, in batches of "
            f"{self.batch_size}. A run must meet the target score of {self.target:g} at {HOLD} consecutive "
            f"evaluations, within {self.samples:,} samples."
        )


@dataclass(frozen=True)
class Contestant:
    """A method under a name that identifies it, with the main parameters that define it and its own `train` options."""

    name: str
    method: Method = field(compare=False)
    fixed: tuple[str, ...] = ()
    options: Mapping[str, Any] = field(default_factory=dict, compare=False)


@dataclass(frozen=True)
class Condition:
    """A task and the options of `minilayup.train` that describe the machines, such as ``slow`` and ``link``.

    Attributes:
        name: Description for tables. It identifies the condition.
        task: The model, data and loss.
        options: Arguments of `minilayup.train`.
        base: A simpler condition. A method's search here starts from its optimum there.
    """

    name: str
    task: Task = field(compare=False)
    options: Mapping[str, Any] = field(default_factory=dict, compare=False)
    base: Condition | None = field(default=None, compare=False)


Cell = tuple[Condition, Contestant]


@dataclass(frozen=True)
class TunedRuns:
    """The runs of one tuned method under one condition.

    Attributes:
        configuration: The best configuration of the search.
        outcomes: One outcome per seed.
        target: The score to reach.
    """

    configuration: Configuration
    outcomes: Sequence[Outcome]
    target: float

    @property
    def runs(self) -> list[Result]:
        """The runs that did not diverge."""
        return [outcome for outcome in self.outcomes if not isinstance(outcome, Diverged)]

    @property
    def times(self) -> Sample:
        """The time to the target per seed. A miss counts as its run's duration, a divergence as the longest one."""
        longest = max((run.seconds for run in self.runs), default=math.nan)
        values = []
        misses = 0
        for outcome in self.outcomes:
            seconds = math.inf if isinstance(outcome, Diverged) else outcome.to_target(self.target, hold=HOLD)
            if math.isinf(seconds):
                misses += 1
                seconds = longest if isinstance(outcome, Diverged) else outcome.seconds
            values.append(seconds)
        return Sample(tuple(values), misses, sum(run.is_upper_bound(self.target, HOLD) for run in self.runs))

    @property
    def megabytes(self) -> float:
        """The mean data that a run sent until it stopped, without the final averaging."""
        return fmean(run.bytes_put for run in self.runs) / 1e6 if self.runs else math.nan


class Study:
    """A collection of measurements that follow one `Protocol`.

    Args:
        protocol: The shared settings.
        cache: Folder for finished runs, as in `minilayup.compare`. Without one, nothing runs in parallel.
        progress: Whether to show progress.

    Attributes:
        measurements: The results so far, by condition and contestant.
    """

    def __init__(self, protocol: Protocol, cache: str | Path | None = None, progress: bool = True) -> None:
        self.protocol = protocol
        self.cache = cache
        self.progress = progress
        self.measurements: dict[Cell, TunedRuns] = {}
        self._searches: dict[Cell, Search] = {}

    def __getitem__(self, cell: Cell) -> TunedRuns:
        return self.measurements[cell]

    def tune(self, title: str, cells: Sequence[Cell]) -> None:
        """Search the hyperparameters of each contestant under its condition, unless that has been done."""
        bases = [(condition.base, contestant) for condition, contestant in cells if condition.base]
        untuned = [cell for cell in dict.fromkeys([*bases, *cells]) if cell not in self._searches]
        protocol = self.protocol
        finalists = math.ceil(protocol.configurations / 2)
        runs = protocol.configurations * len(protocol.tuning_seeds) + finalists * len(protocol.final_seeds)
        with closing(progress_bar(len(untuned) * runs, "runs", f"{title}, tuning", self.progress)) as bar:
            for has_base in (False, True):
                searches = {cell: self._make_search(*cell) for cell in untuned if bool(cell[0].base) == has_base}
                run_searches(list(searches.values()), self.cache, bar.update)
                self._searches |= searches
            new = [self._searches[cell] for cell in untuned]
            for search in new:
                search.extend(protocol.configurations, self._searches.values())
            run_searches(new, self.cache, bar.update)
            if protocol.final_seeds:
                run_searches(
                    [search.restart(finalists, protocol.final_seeds) for search in new], self.cache, bar.update
                )

    def shortlist(
        self, condition: Condition, contestants: Sequence[Contestant], within: float = 1.0
    ) -> list[Contestant]:
        """Return the contestants that took at most ``within`` times as long as the fastest on the tuning seeds.

        Choosing on the tuning seeds keeps the measured seeds free of selection bias.
        """
        costs = [self._searches[condition, contestant].best_cost for contestant in contestants]
        fewest_misses, lowest = min(costs)
        limit = (fewest_misses, lowest + math.log(within))
        return [contestant for contestant, cost in zip(contestants, costs) if cost <= limit]

    def measure(self, title: str, cells: Sequence[Cell]) -> None:
        """Tune each contestant under its condition and run it on the measured seeds, unless that has been done."""
        self.tune(title, cells)
        searches = {cell: self._searches[cell] for cell in cells if cell not in self.measurements}
        groups = {
            cell: [search.make_trial(search.best, seed=seed) for seed in self.protocol.measured_seeds]
            for cell, search in searches.items()
        }
        for cell, outcomes in self.run(title, groups).items():
            self.measurements[cell] = TunedRuns(searches[cell].best, outcomes, searches[cell].options["target"])

    def run(self, title: str, groups: Mapping[Any, Sequence[Trial]]) -> dict[Any, list[Outcome]]:
        """Run groups of trials that need no tuning, and return their outcomes under the same keys."""
        runs = sum(map(len, groups.values()))
        with closing(progress_bar(runs, "runs", title, self.progress)) as bar:
            return run_groups(groups, self.cache, bar.update)

    def _make_search(self, condition: Condition, contestant: Contestant) -> Search:
        protocol = self.protocol
        options = {
            "samples": protocol.samples,
            "target": protocol.target,
            "hold": HOLD,
            "score_worker0": False,
            "batch_size": protocol.batch_size,
            "evaluate_every": max(1, protocol.samples // protocol.evaluations),
            "engine": "virtual",
            **condition.options,
            **contestant.options,
        }
        return Search(
            condition.task,
            contestant.method,
            options,
            max(1, protocol.configurations - protocol.late_configurations),
            protocol.tuning_seeds,
            fixed=contestant.fixed,
            start=self._searches[condition.base, contestant] if condition.base else None,
        )

    def to_dict(self, **results: Any) -> dict[str, Any]:
        """Return ``results``, the protocol, the machine and every measurement as rounded, JSON-serializable data."""
        measurements = [
            {
                "condition": condition.name,
                "method": contestant.name,
                "configuration": str(measurement.configuration),
                "mean": measurement.times.mean,
                "seconds": list(measurement.times.values),
                "misses": measurement.times.misses,
                "upper_bounds": measurement.times.upper_bounds,
                "megabytes": measurement.megabytes,
            }
            for (condition, contestant), measurement in self.measurements.items()
        ]
        details = {"protocol": self.protocol.describe(), "machine": machine_info(), "measurements": measurements}
        return dict(round_floats(replace_non_finite(results | details)))
