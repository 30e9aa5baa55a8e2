"""What a comparison shows at a glance: a few words that are computed from its runs."""

from __future__ import annotations

import math
import statistics

from .comparison import Comparison, in_digits, in_logs


def at_a_glance(comparison: Comparison) -> str:
    """Who was first at the target and who last, after how many seconds and samples, and what of it may be noise."""
    names = [name for name, runs in comparison.results.items() if runs]
    if not names:
        return "No run was finished."
    first = comparison.results[names[0]][0]
    verdicts = comparison.verdicts()
    there = {}
    if comparison.target is not None:
        times = {name: comparison.to_target(name) for name in names}
        there = {name: statistics.fmean(own) for name, own in times.items() if all(map(math.isfinite, own))}
    if len(there) > 1:
        words = [_by_time(comparison, there)]
        if late := [name for name in names if name not in there]:
            words.append(f"Not there with every seed: {', '.join(late)}.")
    else:
        words = [_by_score(comparison, names, list(there))]
    best = next((name for name, verdict in verdicts.items() if verdict in ("fastest", "best")), "")
    clear = [name for name, verdict in verdicts.items() if verdict.startswith(("slower", "worse"))]
    unclear = [name for name, verdict in verdicts.items() if verdict.startswith("unclear")]
    if clear:
        words.append(f"Behind {best} by more than noise: {', '.join(clear)}.")
    if not verdicts and len(names) > 1:
        words.append("With one seed nobody can tell a difference from noise.")
    elif unclear:
        words.append(f"What separates {', '.join(unclear)} from {best} may be noise.")
    if first.unit == "s" and (unclear or not verdicts):
        words.append("The same race without this machine's noise: minilayup race --engine virtual")
    return " ".join(words)


def _by_time(comparison: Comparison, there: dict[str, float]) -> str:
    def needs(name: str) -> str:
        samples = statistics.fmean(comparison.to_target(name, "samples"))
        return f"{in_digits([there[name]])} {comparison.results[name][0].unit} and {samples:,.0f} samples"

    # as the verdicts have it, which compare logarithms
    order = sorted(there, key=lambda name: statistics.fmean(map(in_logs, comparison.to_target(name))))
    goal = comparison.aim().partition(" to ")[2]
    return (
        f"{order[0]} was the first at {goal}, after {needs(order[0])}; {order[-1]} the last, after {needs(order[-1])}."
    )


def _by_score(comparison: Comparison, names: list[str], there: list[str]) -> str:
    runs = comparison.results
    metric = runs[names[0]][0].metric
    scores = {name: statistics.fmean(run.score for run in runs[name]) for name in names}
    best = (max if metric == "accuracy" else min)(scores, key=lambda name: scores[name])
    found = f"{scores[best]:.1%}" if metric == "accuracy" else f"{scores[best]:.4g}"
    text = f"{best} ended with the best {metric}, {found}."
    if comparison.target is None:
        return text
    who = f"Only {there[0]}" if there else "No method"
    return f"{who} reached {comparison.aim().partition(' to ')[2]} with every seed. {text}"
