"""Exercise checks for lesson 99, the capstone: testing a claim statistically."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import numpy as np

from ..exercise import Asked, Exercise, Verdict, is_number
from ..figures.claims import SEEN, Claim, Register, measure
from ..figures.verdict import describe_verdict, half_width, verdict


# -- 99.1 --------------------------------------------------------------------------------------------------------------
def _check_seed_count(answer: Any, claimed: float, true: float, deviation: float) -> Verdict:
    """Check exercise 99.1, in which the student computes how many seeds are needed to refute a claimed speedup.

    The answer is a seed count. It passes if it is the smallest whose 95% confidence interval is narrow enough to tell
    the ``claimed`` speedup from the ``true`` one.
    """
    expected = "the least whole number of seeds for which half of the interval is no longer than the distance"
    if not is_number(answer) or not 1 <= answer < 1e6 or answer != int(answer):
        return Verdict(
            False, expected, f"{answer!r}, which is no number of seeds", "Give one whole number, at least 1."
        )

    seeds = int(answer)
    distance = abs(math.log(claimed / true))
    if seeds == 1:
        return Verdict(
            False,
            expected,
            "1 seed, which has no interval at all",
            "One faster curve proves nothing: nobody knows how much the next one will differ.",
        )

    half = half_width(deviation, seeds)
    yours = f"{seeds} seeds: half of the interval is {half:.3f}, the distance {distance:.3f}"
    if half > distance:
        if 1.96 * deviation / math.sqrt(seeds) <= distance:
            hint = "Nearly. You took 2 or 1.96 for t, which is right for very many seeds. From few, t is larger."
        elif seeds >= 0.85 * 8 * half_width(deviation, 8) / distance:  # Extrapolated from 8 seeds as 1/n.
            hint = "Half the interval takes four times the seeds, not twice: it is √n that it shrinks with."
        else:
            hint = "Compute half of the interval for some n, and go on until it is short enough."
        return Verdict(False, expected, yours, hint)
    if half_width(deviation, seeds - 1) <= distance:
        return Verdict(False, expected, yours, "That is enough, but fewer are, too. The least number is asked for.")
    return Verdict(True, expected, yours)


# -- 99.2 --------------------------------------------------------------------------------------------------------------
MIN_SEEDS = 3
MAX_SEEDS = 8
FIRST_SEED = 1000  # The check uses its own seeds, so cherry-picking seeds does not help.


def _check_two_conditions(answer: Any) -> Verdict:
    """Check exercise 99.2, in which the student shows that a speedup depends on the experimental condition.

    The answer is a dict that maps "holds" and "does not hold" to two `Claim` objects, which may differ only in
    condition and seeds. It passes if runs with unseen seeds give both predicted outcomes.
    """
    expected = 'one claim, registered for two conditions: it "holds" under one and "does not hold" under the other'
    if not isinstance(answer, dict) or set(answer) != {"holds", "does not hold"}:
        return Verdict(False, expected, f"{answer!r}", 'Give {"holds": Claim(…), "does not hold": Claim(…)}.')
    if not all(isinstance(claim, Claim) for claim in answer.values()):
        return Verdict(False, expected, f"{answer!r}", "Both must be claims: claims.Claim(…).")

    holding = answer["holds"]
    failing = answer["does not hold"]
    if replace(holding, condition=failing.condition, seeds=failing.seeds) != failing:
        return Verdict(
            False,
            expected,
            f"two claims: {holding}; {failing}",
            "Only the condition and the seeds may differ. If threshold, metric or methods move, it is another claim.",
        )
    if holding.condition == failing.condition:
        return Verdict(
            False, expected, f"twice the condition {holding.condition!r}", "What holds here, where does it not?"
        )

    for claim in answer.values():
        if not MIN_SEEDS <= len(claim.seeds) <= MAX_SEEDS:
            return Verdict(
                False,
                expected,
                f"{len(claim.seeds)} seeds for {claim.condition!r}",
                f"Register {MIN_SEEDS} to {MAX_SEEDS} seeds. "
                "One faster curve has no interval; very many take very long.",
            )
        if seen := sorted(set(claim.seeds) & set(SEEN)):
            return Verdict(
                False,
                expected,
                f"the seeds {seen}, whose runs are in the figure or have chosen the learning rates",
                "What gave you the idea cannot also confirm it. Take seeds that nobody has seen.",
            )
    return _replicate(expected, answer)


def _replicate(expected: str, answer: dict[str, Claim]) -> Verdict:
    """Measure both of a student's speedup claims with fresh seeds, and compare the outcomes with the predicted ones."""
    register = Register()
    summaries = []
    hint = ""
    for predicted, claim in answer.items():
        replication = register.write(replace(claim, seeds=range(FIRST_SEED, FIRST_SEED + len(claim.seeds))))
        ratios = measure(replication)
        summaries.append(f"{claim.condition}: {describe_verdict(ratios, claim.times)}")
        outcome = verdict(ratios, claim.times)
        if outcome == predicted or hint:
            continue
        if None in ratios:
            hint = "A run that never reaches the target has no time to compare. Which condition do both methods master?"
        elif outcome not in answer:  # Neither "holds" nor "does not hold".
            hint = f"{claim.condition!r} is too close: its interval has the threshold in it. Move the threshold away "
            hint += "from both measured values, or register more seeds."
        else:
            hint = f"{claim.condition!r} says the opposite. Look at where the dots lie in the figure, all of them."

    yours = f"repeated with the seeds from {FIRST_SEED} on. {' '.join(summaries)}"
    return Verdict(not hint, expected, yours, hint)


# -- 99.3 --------------------------------------------------------------------------------------------------------------
SIMULATIONS = 400
EFFECT = 1.3
DEVIATION = 0.2


def _check_significance_test(answer: Any) -> Verdict:
    """Check exercise 99.3, in which the student implements a significance test for a claimed speedup.

    The answer is a function ``(measure, claimed)`` that returns whether the claim holds, where ``measure(seed)`` gives
    one speedup. It passes if it accepts at most 5% of simulated false claims and at least 95% of true ones.
    """
    expected = (
        f"says True in at most 5 % of {SIMULATIONS} worlds where the claim is false by a hair, in 95 % where it is true"
    )
    if not callable(answer):
        return Verdict(False, expected, f"{answer!r}, which is no function", "Hand over the function itself.")

    rng = np.random.default_rng(99)

    def acceptance_rate(true_ratio: float) -> float:
        accepted = 0
        for _ in range(SIMULATIONS):
            ratios = (true_ratio * np.exp(rng.normal(0, DEVIATION, 20))).tolist()
            accepted += bool(answer(ratios.__getitem__, 1.5))
        return accepted / SIMULATIONS

    false_positives = acceptance_rate(1.5 * 0.9999)
    power = acceptance_rate(1.5 * EFFECT)
    yours = (
        f"True in {false_positives:.0%} of the worlds where the claim is false, "
        f"in {power:.0%} of those where it is true"
    )
    if false_positives <= 0.05 and power >= 0.95:
        return Verdict(True, expected, yours)

    if false_positives > 0.3:
        hint = "That is about a coin's throw: is there an interval in it at all?"
    elif false_positives > 0.05:
        hint = "Each look at the interval is another chance to be wrong. How often does it look, and when does it stop?"
    else:
        hint = "It is careful, but blind: it may use all twenty seeds."
    return Verdict(False, expected, yours, hint)


SEED_PARAMETERS = {
    "claimed": Asked("claims a ratio of {:g}", 1.32, (1.3, 1.35)),
    "true": Asked("the true one is {:g}", 1.2),
    "deviation": Asked("s = {:g}. How many", 0.2, (0.25, 0.3)),
}
EXERCISES = [
    Exercise("99.1", "How many seeds?", "predict", 10, _check_seed_count, asked=SEED_PARAMETERS),
    Exercise("99.2", "One claim, two conditions", "design", 25, _check_two_conditions),
    Exercise("99.3", "Until it is significant", "repair", 15, _check_significance_test, graded=False),
]
