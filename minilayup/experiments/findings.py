"""Plain-language summaries of comparisons and races, computed from their runs and significance tests.

A race is a `Sweep` with two conditions: "equal" (no straggler) and "slowed" (one straggler).
"""

from __future__ import annotations

import math
from statistics import fmean

from ..runtime.results.result import Result
from ..runtime.results.table import Table
from .comparison import Comparison, format_times, log_time
from .significance import SIGNIFICANCE_LEVEL, compare_with_best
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
    """Return the significant findings of `minilayup race` as sentences, or explain why there are none."""
    if findings := list_findings(race):
        return findings

    slowed = race.comparisons.get("slowed")
    if slowed is None or not (verdicts := slowed.rank()):
        return [TOO_FEW_SEEDS]

    sentences = ["With a straggler, no tested method is significantly behind the best one."]
    if untested := [name for name in slowed.results if name not in verdicts]:
        sentences.append(f"Not tested, because runs missed the target or did not finish: {', '.join(untested)}.")
    return sentences


def list_findings(race: Sweep) -> list[str]:
    """Return one sentence for each statistically significant finding about the straggler in `minilayup race`.

    The findings cover how much the straggler delays each method, which method then wins, and whether a single worker
    beats synchronous SGD. The list is empty until both conditions have run.
    """
    if not {"equal", "slowed"} <= race.comparisons.keys():
        return []
    equal = race.comparisons["equal"]
    slowed = race.comparisons["slowed"]
    findings = []

    slowdowns = {name: time_ratio(slowed, name, equal, name) for name in slowed.results if name != "SGD"}
    if delayed := _format_ratios(slowdowns):
        findings.append(f"The straggler increases the time to {_describe_target(slowed)}: {delayed}.")

    if winner := describe_straggler_winner(slowed):
        findings.append(winner)

    verdicts = slowed.rank()
    ratio = time_ratio(slowed, "SyncSGD", slowed, "SGD")
    are_ranked = {"SGD", "SyncSGD"} <= verdicts.keys()
    is_reported = are_ranked and verdicts["SGD"].is_best and verdicts["SyncSGD"].is_behind
    if ratio > 1 and not is_reported:
        findings.append(f"A single worker is {ratio:.1f} times as fast as synchronous SGD waiting for the straggler.")
    return findings


def describe_straggler_winner(slowed: Comparison) -> str:
    """Name the best method under a straggler and those significantly behind it. Return "" if none is behind."""
    verdicts = slowed.rank()
    behind = [name for name, verdict in verdicts.items() if verdict.is_behind]
    if not behind:
        return ""

    best = next(iter(verdicts))
    subject = f"With the straggler, {label_method(best)}"
    if verdicts[best].by_time:
        ratios = {name: time_ratio(slowed, name, slowed, best) for name in behind}
        return f"{subject} is fastest: {_format_ratios(ratios)}."
    return f"{subject} has a better final test {slowed.first_run.metric} than {', '.join(map(label_method, behind))}."


def _format_ratios(ratios: dict[str, float]) -> str:
    """List the time ratios above 1, largest first and without NaNs: "A takes 3.8 times as long, B 1.3 times"."""
    names = sorted((name for name in ratios if ratios[name] > 1), key=lambda name: -ratios[name])
    if not names:
        return ""
    slowest, *others = names
    clauses = [f"{label_method(slowest)} takes {ratios[slowest]:.1f} times as long"]
    clauses += [f"{label_method(name)} {ratios[name]:.1f} times" for name in others]
    return ", ".join(clauses)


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
    """Summarize a comparison in one paragraph: the fastest and slowest method, and which gaps are significant.

    Args:
        comparison: The runs to summarize.
        caveats: Whether to append `list_caveats`. A report on several comparisons states those only once.
    """
    if not comparison.completed:
        return "No run finished."

    on_target = [name for name in comparison.completed if comparison.has_reached_target(name)]
    describe = _describe_times if len(on_target) > 1 else _describe_scores
    sentences = [describe(comparison, on_target)]

    if verdicts := comparison.rank():
        best, *others = verdicts
        if behind := [name for name in others if verdicts[name].is_behind]:
            sentences.append(f"Significantly behind {best}: {', '.join(behind)}.")
        if tied := [name for name in others if not verdicts[name].is_behind]:
            sentences.append(f"Not significantly different from {best}: {', '.join(tied)}.")

    if caveats:
        sentences += list_caveats(comparison)
    return " ".join(sentences)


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


def _describe_times(comparison: Comparison, on_target: list[str]) -> str:
    """Name the first and the last method to reach the target score, and the methods that missed it."""

    def format_cost(name: str) -> str:
        seconds = fmean(comparison.to_target(name, "seconds"))
        samples = fmean(comparison.to_target(name, "samples"))
        return f"{format_times([seconds])} {comparison.first_run.unit_label} and {samples:,.0f} samples"

    # Sort on a log scale to agree with `Comparison.rank`.
    first, *_, last = sorted(on_target, key=lambda name: fmean(map(log_time, comparison.to_target(name))))
    text = (
        f"{first} reached {_describe_target(comparison)} first, after {format_cost(first)}. "
        f"{last} was last, after {format_cost(last)}."
    )
    if missed := [name for name in comparison.completed if name not in on_target]:
        text += f" Missed the target with at least one seed: {', '.join(missed)}."
    return text


def _describe_scores(comparison: Comparison, on_target: list[str]) -> str:
    """Name the method with the best final score, when at most one method reached the target score."""
    scores = {name: fmean(run.score for run in runs) for name, runs in comparison.completed.items()}
    if comparison.first_run.metric == "accuracy":
        best = max(scores, key=lambda name: scores[name])
        text = f"{best} had the highest final accuracy, {scores[best]:.1%}."
    else:
        best = min(scores, key=lambda name: scores[name])
        text = f"{best} had the lowest final loss, {scores[best]:.4g}."

    if comparison.target is None:
        return text
    subject = f"Only {on_target[0]}" if on_target else "No method"
    return f"{subject} reached {_describe_target(comparison)} with every seed. {text}"


def _describe_target(comparison: Comparison) -> str:
    return f"{comparison.format_target()} test {comparison.first_run.metric}"
