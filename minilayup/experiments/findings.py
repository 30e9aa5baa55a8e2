"""Plain-language summaries of comparisons and races. Their only test is the one that a `Comparison` displays.

A race is a `Sweep` with two conditions: "equal" (no straggler) and "slowed" (one straggler).
"""

from __future__ import annotations

from dataclasses import replace
from statistics import geometric_mean

from ..runtime.results.table import Table
from .comparison import Comparison, format_times
from .sweep import Sweep

SLOWDOWN = 4.0  # The straggler of a race, its last worker, computes this many times slower.
CONDITION_LABELS = {"equal": "No straggler", "slowed": f"One straggler (a worker that is {SLOWDOWN:g} times slower)"}
METHOD_LABELS = {"SGD": "single-worker SGD", "SyncSGD": "synchronous SGD"}
TOO_FEW_SEEDS = "Too few runs finished to test for significance: that takes at least two seeds per method."


def label_method(name: str) -> str:
    """Return a method's display name for readers who do not know the class names."""
    return METHOD_LABELS.get(name, name)


def format_headline(target: float, workers: int) -> str:
    """Return the heading that states what the preview of `minilayup race` measures."""
    return f"Time to {target:.0%} test accuracy on Fashion-MNIST, {workers} workers"


def describe_race(race: Sweep) -> list[str]:
    """Return the findings of `minilayup race` as sentences, or explain why there are none."""
    return list_findings(race) or [TOO_FEW_SEEDS]


def list_findings(race: Sweep) -> list[str]:
    """Return one sentence per condition of a race, on LayUp against synchronous SGD. It needs two seeds of both."""
    findings = []
    for condition, comparison in race.comparisons.items():
        label = CONDITION_LABELS.get(condition, condition).partition(" (")[0]
        pair = [comparison.results.get(name) for name in ("LayUp", "SyncSGD")]
        if None in pair:  # A race between the user's own methods.
            findings.append(f"{label}: {describe_comparison(comparison, caveats=False)}")
        elif all(runs and len(runs) > 1 for runs in pair):
            # The preview's runs stop at the target. The others train equal samples, which is the steadier measure.
            timed = replace(comparison, target=comparison.first_run.settings.get("target"))
            speed = timed._describe_speed("LayUp", "SyncSGD").replace("SyncSGD", label_method("SyncSGD"))
            findings.append(f"{label}: LayUp {speed}.")
    return findings


def tabulate_race(race: Sweep) -> Table:
    """Tabulate each method's time for equal samples and its final score, without and with the straggler."""
    equal = race.comparisons.get("equal")
    if equal is None or not equal.completed:
        return Table("No run finished.", columns=["method"], rows=[])

    first = equal.first_run
    slowed = race.comparisons.get("slowed", Comparison("", {}))

    def format_cells(comparison: Comparison, name: str) -> list[str]:
        if name in comparison.diverged:
            return [f"{len(comparison.diverged[name])} diverged", "–"]
        if name not in comparison.completed:
            return ["not run", "–"]
        # Whole rounds can exceed the samples. The ratio of two geometric means is the ratio of `list_findings`.
        times = [run.seconds * first.samples / run.samples for run in comparison.results[name]]
        mean, low, high = (format_times([select(times)]) for select in (geometric_mean, min, max))
        return [f"{mean} ({low}–{high})" if len(times) > 1 else mean, comparison.final(name)]

    return Table(
        f"{first.task}: time for {first.samples:,} samples ({first.unit_label}), and final {first.metric}",
        columns=["method", "time", first.metric, "time with straggler", f"{first.metric} with straggler"],
        rows=[[name, *format_cells(equal, name), *format_cells(slowed, name)] for name in equal.results],
        notes=["Over the seeds: geometric mean time (range), mean score ± standard deviation."],
    )


def describe_comparison(comparison: Comparison, *, caveats: bool = True) -> str:
    """Summarize a comparison in one paragraph: each method's speed relative to the first, and its final score.

    Args:
        comparison: The runs to summarize.
        caveats: Whether to append `list_caveats`.
    """
    if not comparison.completed:
        return "No run finished."
    return " ".join(comparison._describe_methods() + (list_caveats(comparison) if caveats else []))


def list_caveats(comparison: Comparison) -> list[str]:
    """Return advice for a comparison that is inconclusive because of too few seeds."""
    return [TOO_FEW_SEEDS] if any(len(runs) < 2 for runs in comparison.results.values()) else []
