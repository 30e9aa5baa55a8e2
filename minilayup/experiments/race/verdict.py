"""The outcome of `minilayup race`: who won under each condition, and why. `PairedTest` is its only test.

A race is a `Sweep` with two conditions: "equal" (no straggler) and "slowed" (one straggler). Single-worker SGD
never has a straggler, but results.json lists it under both.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from statistics import geometric_mean

from ...display.table import Table
from ..comparison import average_waiting, format_count, format_throughput, format_times
from ..significance import SIGNIFICANCE_LEVEL, PairedTest, log_time
from ..sweep import Sweep

SLOWDOWN = 4.0  # The straggler of a race, its last worker, computes this many times slower.
CONDITION_LABELS = {"equal": "No straggler", "slowed": "One straggler"}
METHOD_LABELS = {"SGD": "single-worker SGD", "SyncSGD": "synchronous SGD"}
STRAGGLER_NOTE = (
    f"A straggler is a slow worker, here one that takes {SLOWDOWN:g} times as long per batch. Single-worker SGD never "
    "has one, so it competes only without a straggler."
)
RULE = (
    "A method wins if it reaches the target accuracy in every run, and significantly sooner than each other method "
    f"that does (p < {SIGNIFICANCE_LEVEL}, paired by seed). If no other method does, it must need significantly fewer "
    "samples than each, where a missed run counts with all its samples. A run's first crossing of the target counts."
)
TABLE_NOTE = (
    "The time is the samples needed divided by the samples per second. All three are geometric means over the seeds, "
    "with the range of times in parentheses. Without a time, the samples per second are those of whole runs. 'waiting' "
    "is the fraction of a run in which threads waited for each other or for a batch. A small but steady gap can be "
    "significant where a large but erratic one is not. Without a winner, 'slower' is corrected for the number of "
    "pairs of methods. More seeds can decide a close race."
)


def label_method(name: str) -> str:
    """Return a method's display name for readers who do not know the class names."""
    return METHOD_LABELS.get(name, name)


def format_goal(target: float) -> str:
    """Return the heading that states what `minilayup race` measures."""
    return f"Time to {target:.0%} test accuracy on Fashion-MNIST"


class Standings:
    """The methods of a race under one condition, judged by `RULE`.

    Args:
        race: The runs under all conditions.
        condition: "equal" or "slowed".

    Attributes:
        label: The condition's display name.
        contest: The runs of the competing methods, by display name.
        seeds: The number of seeds that any method has run with.
        seconds: The geometric mean time to the target of each method that reached it in every run, fastest first.
        samples: The same mean of the samples that each of these methods needed.
        obstacle: Why the methods cannot be ranked, or "" if they can.
        leaders: The winner, or the methods between which the race is too close to call.
    """

    def __init__(self, race: Sweep, condition: str) -> None:
        self.label = CONDITION_LABELS[condition]
        self._reference = Standings(race, "equal") if condition == "slowed" else None
        comparison = race.comparisons[condition]
        names = {name: label_method(name) for name in comparison.results if (condition, name) != ("slowed", "SGD")}
        self.contest = contest = replace(
            comparison,
            results={label: comparison.results[name] for name, label in names.items()},
            diverged={label: comparison.diverged[name] for name, label in names.items() if name in comparison.diverged},
        )
        self.seeds = max(len(contest.to_target(name)) for name in contest.results)
        timed = [name for name in contest.completed if contest.has_reached_target(name)]
        timed = [name for name in timed if not contest.has_upper_bound(name)]
        seconds = {name: geometric_mean(contest.to_target(name)) for name in timed}
        self.seconds = dict(sorted(seconds.items(), key=lambda item: item[1]))
        self.samples = {name: geometric_mean(contest.to_target(name, "samples")) for name in timed}

        self.obstacle = self._find_obstacle()
        self.leaders = [] if self.obstacle else self._find_leaders()

    def _find_leaders(self) -> list[str]:
        contest = self.contest
        if len(self.seconds) > 1:
            times = {name: list(map(log_time, contest.to_target(name))) for name in self.seconds}
            return PairedTest(times, least=True).list_leaders()

        (only,) = self.seconds
        rivals = [name for name in contest.completed if name != only and name not in contest.diverged]
        if not rivals:
            return [only]
        leaders = PairedTest(
            {name: self._list_log_samples(name) for name in (only, *rivals)}, least=True
        ).list_leaders()
        return [only, *(name for name in rivals if name in leaders)]

    def _list_log_samples(self, name: str) -> list[float]:
        """Return the log of the samples that each run needed. A run that missed the target needs more than it had."""
        needed = self.contest.to_target(name, "samples")
        return [math.log(min(samples, run.samples)) for samples, run in zip(needed, self.contest.results[name])]

    def _find_obstacle(self) -> str:
        contest = self.contest
        stable = [runs for name, runs in contest.results.items() if name not in contest.diverged]
        if any(len(runs) < max(self.seeds, 1) for runs in stable):
            return "no winner, because the race stopped before every method had run with the same seeds"
        if not contest.completed:
            return "no winner, because every run diverged"
        if any(map(contest.has_upper_bound, contest.results)):
            return f"no winner, because {contest.format_target()} accuracy was reached too early to be timed"
        if not self.seconds:
            return f"no winner, because no method reached {contest.format_target()} accuracy in every run"
        if self.seeds == 1:
            return "too close to call, because one seed cannot tell a lead from noise (raise --seeds)"
        return ""

    def describe(self) -> str:
        """Return one sentence that says who won, and at most one more that says why and who lost the target again."""
        outcome = self.obstacle or self._describe_leaders()
        remarks = [self._explain_lead()] if len(self.leaders) == 1 < len(self.seconds) else []
        if lost := [name for name in self.contest.completed if self.contest._count_lost_targets(name)]:
            methods = _join(lost) if len(lost) <= 2 else f"{len(lost)} methods"
            remarks.append(f"some runs of {methods} lost the target again")
        second = ", and ".join(remarks)
        return f"{self.label}: {outcome}." + (f" {second[0].upper()}{second[1:]}." if second else "")

    def _describe_leaders(self) -> str:
        first, *others = self.seconds
        times = {name: self._format_time(seconds) for name, seconds in self.seconds.items()}
        is_won = len(self.leaders) == 1
        if not others:
            alone = f"reached {self.contest.format_target()} accuracy in every run"
            if is_won:
                return f"{first} won, because only it {alone} (in {times[first]})"
            return f"too close to call: only {first} {alone}, but its lead in samples may be noise"
        if is_won:
            return f"{first} won in {times[first]}, ahead of {others[0]} ({times[others[0]]})"
        if len(self.leaders) > 3:
            return f"too close to call between {len(self.leaders)} methods, led by {first} ({times[first]})"
        return f"too close to call between {_join([f'{name} ({times[name]})' for name in self.leaders])}"

    def _explain_lead(self) -> str:
        """State the larger of the two factors in the winner's lead over the second: throughput or samples needed."""
        winner, second, *_ = self.seconds
        samples = self.samples[winner] / self.samples[second]
        throughput = samples * self.seconds[second] / self.seconds[winner]
        if 1 / samples > throughput:
            return f"it needed {1 - samples:.0%} fewer samples"
        ours, theirs = (self.contest.results[name][0].threads for name in (winner, second))
        threads = f" with {ours} threads against {theirs}" if ours > theirs else ""
        return f"it had {throughput:.2f} times the throughput{threads}"

    def _compare_with_single_worker(self) -> list[str]:
        """Return a table note if training without the straggler, on one worker, beats every method."""
        single = label_method("SGD")
        alone = self._reference.seconds.get(single, math.inf) if self._reference else math.inf
        if alone < min(self.seconds.values(), default=0):
            return [f"Without a straggler, {single} took only {self._format_time(alone)}."]
        return []

    def _format_time(self, seconds: float) -> str:
        return f"{format_times([seconds])} {self.contest.first_run.unit_label}"

    def tabulate(self) -> Table:
        """Tabulate each method's result and the measurements behind it, fastest first. It needs a finished run."""
        contest = self.contest
        first = contest.first_run
        throughput = f"samples/{first.unit_label}"
        columns = ["result", contest.aim(), contest.aim("samples"), throughput]
        if first.trace.on:
            columns.append("waiting")
        if first.settings.get("target") is None:  # The preview's runs stop at the target.
            columns.append("final accuracy")

        rows = []
        for name in self.seconds | contest.results:
            cells = {"result": self.format_result(name)}
            if runs := contest.results[name]:
                cells[throughput] = format_throughput(runs)
                cells["final accuracy"] = contest.final(name)
                if first.trace.on:
                    cells["waiting"] = f"{average_waiting(runs):.0%}"
            if name in self.seconds:
                times = contest.to_target(name)
                spread = f" ({format_times([min(times)])}–{format_times([max(times)])})" if len(times) > 1 else ""
                cells[contest.aim()] = format_times([self.seconds[name]]) + spread
                cells[contest.aim("samples")] = f"{self.samples[name]:,.0f}"
                cells[throughput] = f"{self.samples[name] / self.seconds[name]:,.0f}"
            rows.append([name, *(cells.get(column, "–") for column in columns)])
        notes = [*self._compare_with_single_worker(), *contest._describe_limits(_advise_on_host_limit)]
        return Table(self.label, columns=["method", *columns], rows=rows, notes=notes)

    def format_result(self, name: str) -> str:
        """Return a method's result in a few words, such as "winner" or "1 of 3 missed"."""
        times = self.contest.to_target(name)
        if name in self.contest.diverged:
            return f"{len(self.contest.diverged[name])} of {len(times)} diverged"
        if math.inf in times:
            return f"{times.count(math.inf)} of {len(times)} missed"
        if self.obstacle:
            return "not ranked" if times else "not run"
        if name in self.leaders:
            return "winner" if len(self.leaders) == 1 else "too close to call"
        return "slower"


def _advise_on_host_limit(has_graphs: bool) -> str:
    return "only a larger model would show what the GPU can do" if has_graphs else "pass --cuda-graphs"


def _join(names: list[str]) -> str:
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last


def judge_race(race: Sweep) -> list[Standings]:
    """Return the standings under each condition that a race has started."""
    return [Standings(race, condition) for condition in race.comparisons]


def describe_race(conditions: Sequence[Standings]) -> list[str]:
    """Return a headline that names a race's goal, data and seeds, and then the outcome under each condition."""
    if not conditions:
        return []
    target = conditions[0].contest.target
    assert target is not None
    counts = {format_count(standings.seeds, "seed"): standings.label.lower() for standings in conditions}
    seeds = _join([f"{count} with {label}" for count, label in counts.items()] if len(counts) > 1 else list(counts))
    return [f"{format_goal(target)}, over {seeds}:", *(standings.describe() for standings in conditions)]
