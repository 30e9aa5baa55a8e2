"""What a race has shown, in sentences: only what is beyond noise, and every number from its runs."""

from __future__ import annotations

import math
import statistics

from ..runtime.results.table import Table
from .comparison import Comparison, in_logs
from .significance import CERTAIN, against_best
from .sweep import Sweep

SLOWDOWN = 4.0  # of the last worker, where one is slow
PLAIN = {"SGD": "one worker alone", "SyncSGD": "synchronous SGD"}  # for who has not seen the classes


def told(race: Sweep) -> list[str]:
    """The `findings`, or in a sentence that there are none."""
    seeds = max((len(runs) for c in race.comparisons.values() for runs in c.results.values()), default=0)
    alone = "With one seed nobody can tell a difference from noise."
    return findings(race) or [alone if seeds < 2 else "No difference between the methods is beyond noise."]


def findings(race: Sweep) -> list[str]:
    """What a slow worker costs each method, who is soonest at the target then, and whether one worker alone is sooner.

    Args:
        race: its comparisons are "equal" and "slowed"; while one is missing there is nothing to say.
    """
    if not {"equal", "slowed"} <= race.comparisons.keys():
        return []
    equal, slowed = race.comparisons["equal"], race.comparisons["slowed"]
    goal, said = slowed.aim().partition(" to ")[2], []
    costs = {name: longer(slowed, name, equal, name) for name in slowed.results if name != "SGD"}
    if costs := {name: times for name, times in costs.items() if times > 1}:  # not NaN either
        words = _in_turn(costs, f"needs %s as long to reach {goal}")
        said.append(f"With one worker {SLOWDOWN:g} times slower {words}.")
    verdicts = slowed.verdicts()
    best = next((name for name, verdict in verdicts.items() if verdict in ("fastest", "best")), "")
    late = {name: longer(slowed, name, slowed, best) for name in verdicts if verdicts[name].startswith("slower")}
    if late := {name: times for name, times in late.items() if times > 1}:
        said.append(f"{PLAIN.get(best, best)} is the first one there: {_in_turn(late, 'takes %s as long')}.")
    if worse := [PLAIN.get(name, name) for name, verdict in verdicts.items() if verdict.startswith("worse")]:
        metric = slowed.results[best][0].metric
        said.append(f"{PLAIN.get(best, best)} then ends with a better {metric} than {', '.join(worse)}.")
    if (times := longer(slowed, "SyncSGD", slowed, "SGD")) > 1:
        said.append(f"One worker alone is {times:.1f} times as fast as a team that waits for its slow one.")
    return [sentence[0].upper() + sentence[1:] for sentence in said]


def _in_turn(times: dict[str, float], verb: str) -> str:
    """The worst first, which has the verb: "A needs 3.8 times as long, B 1.3 times"."""
    first, *others = sorted(times, key=lambda name: -times[name])
    words = [f"{PLAIN.get(first, first)} {verb.replace('%s', f'{times[first]:.1f} times')}"]
    return ", ".join([*words, *(f"{PLAIN.get(name, name)} {times[name]:.1f} times" for name in others)])


def longer(one: Comparison, name: str, other: Comparison, reference: str) -> float:
    """How many times as long a method of one comparison takes to the target as one of the other.

    NaN if the difference may be noise, and if not every run of both has got there.
    """
    runs = [one.results.get(name, []), other.results.get(reference, [])]
    seeds = [[run.settings["seed"] for run in own] for own in runs]
    if len(seeds[0]) < 2 or seeds[0] != seeds[1]:
        return math.nan
    times = [one.to_target(name), other.to_target(reference)]
    if math.inf in times[0] + times[1]:
        return math.nan
    logs = [list(map(in_logs, own)) for own in times]
    _, chances = against_best({"one": logs[0], "other": logs[1]}, least=True)
    if min(chances.values()) >= CERTAIN:
        return math.nan
    return math.exp(statistics.fmean(logs[0]) - statistics.fmean(logs[1]))


def summary(race: Sweep) -> Table:
    """A row for each method: the time to the target with equal workers and with a slow one, and the final score."""
    equal, slowed = (race.comparisons.get(condition) for condition in ("equal", "slowed"))
    if equal is None or not any(equal.results.values()):
        return Table("No run was finished.", ["method"], [])
    metric = next(runs[0].metric for runs in equal.results.values() if runs)
    columns = ["method", f"all equal: {equal.aim()}", f"one {SLOWDOWN:g} times slower: {equal.aim()}", "times as long",
               f"final {metric}"]  # fmt: skip
    rows = []
    for name, runs in equal.results.items():
        if not runs:
            continue
        late = slowed.reached(name) if slowed is not None and slowed.results.get(name) else "not run"
        times = longer(slowed, name, equal, name) if slowed is not None and name != "SGD" else math.nan
        beyond = "–" if math.isnan(times) else f"{times:.1f}"
        rows.append([name, equal.reached(name), late, beyond, equal.final(name)])
    return Table(equal.title.rpartition(": ")[0], columns, rows)
