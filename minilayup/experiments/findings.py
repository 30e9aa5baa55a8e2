"""Plain-language summaries of comparisons and races, computed from their runs and significance tests.

A race is a `Sweep` with two conditions: "equal" (no straggler) and "slowed" (one straggler).
"""

from __future__ import annotations

import math
from statistics import fmean

from ..runtime.results.result import Result
from ..runtime.results.table import Table
from .comparison import Comparison, log_time
from .paper.ratios import UNDECIDED, Ratio, Sample
from .significance import SIGNIFICANCE_LEVEL, compare_with_best, estimate_mean
from .sweep import Sweep

SLOWDOWN = 4.0  # The straggler of a race, its last worker, computes this many times slower.
CONDITION_LABELS = {"equal": "No straggler", "slowed": f"One straggler (a worker that is {SLOWDOWN:g} times slower)"}
METHOD_LABELS = {"SGD": "single-worker SGD", "SyncSGD": "synchronous SGD"}
TOO_FEW_SEEDS = "Too few runs finished to test for significance: that takes at least two seeds per method."


def label_method(name: str) -> str:
    """Return a method's display name for readers who do not know the class names."""
    return METHOD_LABELS.get(name, name)


def format_headline(target: float, workers: int) -> str:
    """Return the heading that states what `minilayup race` measures."""
    return f"Time to {target:.0%} test accuracy on Fashion-MNIST, {workers} workers"


def describe_race(race: Sweep) -> list[str]:
    """Return the findings of `minilayup race` as sentences, or explain why there are none."""
    return list_findings(race) or [TOO_FEW_SEEDS]


def list_findings(race: Sweep) -> list[str]:
    """Return the ranking under each condition of a race, and then LayUp against synchronous SGD under each."""
    return [
        f"{opening}, {text}"
        for describe in (_describe_ranking, _describe_layup)
        for condition, opening in (("equal", "Without a straggler"), ("slowed", "With the straggler"))
        if condition in race.comparisons and (text := describe(race.comparisons[condition]))
    ]


def _describe_ranking(comparison: Comparison) -> str:
    """Name the best method and all that tie with it, then the others. Return "" if there are too few seeds."""
    if not (verdicts := comparison.rank()):
        return ""
    best = next(iter(verdicts))
    *others, last = (label_method(name) for name, verdict in verdicts.items() if not verdict.is_behind)
    text = f"{', '.join(others)} and {last} tie for" if others else f"{last} has"
    if verdicts[best].by_time:
        text += f" the shortest time to {_describe_target(comparison)}."
    else:
        text += f" the best final {comparison.first_run.metric}."

    behind = []
    for name in comparison.results:
        if name not in verdicts:
            behind.append(f"{label_method(name)} (not every run finished or reached the target)")
        elif verdicts[name].is_behind:
            ratio = time_ratio(comparison, name, comparison, best)
            behind.append(label_method(name) + (f" ({ratio:.1f} times as long)" if ratio > 1 else ""))
    return f"{text} Behind: {', '.join(behind)}." if behind else text


def _describe_layup(comparison: Comparison) -> str:
    """Compare LayUp with synchronous SGD in time for equal samples and in accuracy, or return "" if runs are missing.

    Runs that stop at the target, as in the preview, train unequal samples and are not compared.
    """
    ours, rival = (comparison.results.get(name, []) for name in ("LayUp", "SyncSGD"))
    seeds = [[run.settings["seed"] for run in runs] for runs in (ours, rival)]
    if len(ours) < 2 or seeds[0] != seeds[1] or ours[0].settings.get("target") is not None:
        return ""
    times = [Sample(tuple(run.seconds for run in runs)) for runs in (ours, rival)]
    ratio = Ratio.of(times[1], times[0])
    speed = ratio.judge(better="LayUp is faster", worse="LayUp is slower")
    _, low, high = estimate_mean([mine.score - theirs.score for mine, theirs in zip(ours, rival)])
    accuracy = "LayUp is higher" if low > 0 else "LayUp is lower" if high < 0 else UNDECIDED
    return (
        f"{ours[0].method} trains {ours[0].samples:,} samples in {times[0].mean:.1f} {ours[0].unit_label} and "
        f"synchronous SGD in {times[1].mean:.1f}, a speedup of {ratio:.1f}: {speed}. Their final accuracies are "
        f"{fmean(run.score for run in ours):.1%} and {fmean(run.score for run in rival):.1%}: {accuracy}."
    )


def time_ratio(comparison: Comparison, name: str, baseline: Comparison, reference: str) -> float:
    """Divide the time to target score of method ``name`` in ``comparison`` by that of ``reference`` in ``baseline``.

    Returns:
        The geometric mean of the ratio over seeds. NaN if the difference is not significant, if the runs cannot be
        paired by seed, or if any run missed the target.
    """
    seeds = [run.settings["seed"] for run in comparison.results.get(name, [])]
    reference_seeds = [run.settings["seed"] for run in baseline.results.get(reference, [])]
    if len(seeds) < 2 or seeds != reference_seeds:
        return math.nan
    if not (comparison.has_reached_target(name) and baseline.has_reached_target(reference)):
        return math.nan

    log_times = list(map(log_time, comparison.to_target(name)))
    reference_log_times = list(map(log_time, baseline.to_target(reference)))
    _, p_values = compare_with_best({"method": log_times, "reference": reference_log_times}, least=True)
    if min(p_values.values()) >= SIGNIFICANCE_LEVEL:
        return math.nan
    return math.exp(fmean(log_times) - fmean(reference_log_times))


def tabulate_race(race: Sweep) -> Table:
    """Tabulate each method's time to target score with and without the straggler, and its final score."""
    equal = race.comparisons.get("equal")
    slowed = race.comparisons.get("slowed")
    if equal is None or not equal.completed:
        return Table("No run finished.", columns=["method"], rows=[])

    rows = []
    thread_notes = []
    for name in equal.completed:
        straggler_time = "not run"
        ratio = math.nan
        if slowed is not None and name in slowed.completed:
            straggler_time = slowed.reached(name)
            if slow_thread := _find_slow_thread(slowed.results[name][0]):
                group, count = slow_thread
                straggler_time += f" ({group} thread)"
                which = (
                    f"its only {group} thread, which every batch needs"
                    if count == 1
                    else f"one of its {count} {group} threads"
                )
                thread_notes.append(f"In {name}, the straggler is {which}.")
            if name != "SGD":  # A single worker is never slowed down.
                ratio = time_ratio(slowed, name, equal, name)
        slowdown = "–" if math.isnan(ratio) else f"{ratio:.1f}"
        rows.append([name, equal.reached(name), straggler_time, slowdown, equal.final(name)])

    run = equal.first_run
    final = f"final {run.metric}"
    columns = ["method", "without straggler", "with straggler", "slowdown", final]
    notes = [
        "Mean ± standard deviation over seeds. 'never' or '(1 of 3)': no run or only some runs reached the target.",
        f"Slowdown is the ratio of the two times, shown if significant. The {final} is without a straggler.",
        "SGD has one worker and never a straggler. F and B count the forward and backward threads of PD-ASGD.",
        "LayUp exchanges in every batch (probability=1.0).",
        *thread_notes,
    ]
    title = f"{run.task}: time to {_describe_target(equal)} ({run.unit_label})"
    return Table(title, columns=columns, rows=rows, notes=notes)


def _find_slow_thread(run: Result) -> tuple[str, int] | None:
    """Return the role of a run's straggler and how many threads have it, or None if all threads have the same role."""
    roles = [program.group for program in run.trace.programs]
    for program in run.trace.programs:
        if str(program.worker) in run.settings["slow"] and len(set(roles)) > 1:
            return program.group, roles.count(program.group)
    return None


def describe_comparison(comparison: Comparison, *, caveats: bool = True) -> str:
    """Summarize a comparison in one paragraph: the best method, those that tie with it, and those behind it.

    Args:
        comparison: The runs to summarize.
        caveats: Whether to append `list_caveats`. A report on several comparisons states those only once.
    """
    if not comparison.completed:
        return "No run finished."
    sentences = [_describe_ranking(comparison)]
    if caveats:
        sentences += list_caveats(comparison)
    return " ".join(sentences).strip()


def list_caveats(comparison: Comparison) -> list[str]:
    """Return advice for a comparison that is inconclusive because of too few seeds or timing noise."""
    verdicts = comparison.rank()
    caveats = []
    if not verdicts and len(comparison.completed) > 1:
        caveats.append(TOO_FEW_SEEDS)

    is_conclusive = bool(verdicts) and all(verdict.is_best or verdict.is_behind for verdict in verdicts.values())
    if comparison.first_run.unit == "s" and not is_conclusive:
        caveats.append("To exclude this machine's timing noise, run: minilayup race --engine virtual")
    return caveats


def _describe_target(comparison: Comparison) -> str:
    return f"{comparison.format_target()} test {comparison.first_run.metric}"
