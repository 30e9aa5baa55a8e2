"""Exercise checks for lesson 99, the capstone: testing a claim statistically."""

import math
from collections.abc import Sequence
from dataclasses import replace
from statistics import geometric_mean
from typing import Any

import numpy as np

from ..exercise import Asked, Exercise
from ..figures.claims import Claim, Register, measure
from ..figures.verdict import describe_verdict, half_width, interval, verdict
from ..resources import stored
from .checking import Problem, expects, format_near, is_count, require_form, require_function


# -- 99.1 --------------------------------------------------------------------------------------------------------------
@expects("the smallest number of seeds for which the interval's half-width is at most ln(claimed / true)")
def _check_seed_count(answer: Any, claimed: float, true: float, deviation: float) -> str:
    """Check exercise 99.1, in which the student computes how many seeds are needed to tell two speedups apart.

    The answer is a seed count. It passes if it is the smallest whose 95% confidence interval is narrow enough to tell
    the ``claimed`` speedup from the ``true`` one.
    """
    require_form(answer, is_count(answer) and answer < 1e6, "Give a positive integer.", kind="a number of seeds")

    seeds = int(answer)
    distance = abs(math.log(claimed / true))
    if seeds == 1:
        raise Problem(
            "1 seed, which gives no confidence interval",
            "A single pair of runs does not show how much the speedup varies between seeds.",
        )

    half = half_width(deviation, seeds)
    yours = (
        f"{seeds} seeds: the half-width is {format_near(half, distance, 3)}, "
        f"and ln(claimed / true) is {format_near(distance, half, 3)}"
    )
    if half > distance:
        if 1.96 * deviation / math.sqrt(seeds) <= distance:
            hint = "Almost. That would be enough with t = 1.96, the limit for many seeds. With few seeds, t is larger."
        else:
            hint = (
                "The interval is still too wide, and halving it takes about four times as many seeds. Increase the "
                "number, and continue until the half-width is small enough."
            )
        raise Problem(yours, hint)
    if half_width(deviation, seeds - 1) <= distance:
        raise Problem(yours, "That is enough, but fewer are enough too. Find the smallest number.")
    return yours


# -- 99.2 --------------------------------------------------------------------------------------------------------------
MIN_SEEDS = 3
MAX_SEEDS = 8
OUTCOMES = {"reached": "holds", "not reached": "does not hold"}  # {key in the answer: verdict}


@expects("one claim whose threshold is reached under one condition and not reached under another")
def _check_two_conditions(answer: Any) -> str:
    """Check exercise 99.2, in which the student shows that a speedup depends on the experimental condition.

    The answer is a dict that maps "reached" and "not reached" to two `Claim` objects, which may differ only in
    condition and seeds. It passes if both outcomes agree with the stored practice runs.
    """
    require_form(
        answer,
        isinstance(answer, dict) and set(answer) == set(OUTCOMES),
        'Give {"reached": Claim(…), "not reached": Claim(…)}.',
    )
    require_form(
        answer,
        all(isinstance(claim, Claim) for claim in answer.values()),
        "Both values must be claims. Create them with claims.Claim(…).",
    )

    by_verdict = {OUTCOMES[key]: claim for key, claim in answer.items()}
    first, second = by_verdict.values()
    if replace(first, condition=second.condition, seeds=second.seeds) != second:
        hint = "Only the condition and the seeds may differ. Another threshold, metric or method makes another claim."
        raise Problem(f"two different claims: {first}; {second}", hint)
    if first.condition == second.condition:
        hint = "Choose two different conditions. Which ones does claims.conditions() offer?"
        raise Problem(f"the condition {first.condition!r} twice", hint)

    for claim in by_verdict.values():
        if not MIN_SEEDS <= len(claim.seeds) <= MAX_SEEDS:
            hint = f"Register {MIN_SEEDS} to {MAX_SEEDS} seeds. Fewer give no useful interval, and more take too long."
            raise Problem(f"{len(claim.seeds)} seeds for {claim.condition!r}", hint)
        if seen := Register()._find_seen_seeds(claim):
            yours = f"seeds {seen} for {claim.condition!r}, whose results the lesson has shown or used for tuning"
            hint = "The runs that suggested a claim cannot also test it. Choose fresh seeds, such as 200 to 299."
            raise Problem(yours, hint)
    return " ".join(_test_claim(claim, predicted) for predicted, claim in by_verdict.items())


def _test_claim(claim: Claim, predicted: str) -> str:
    """Describe the runs of a claim's own seeds, and raise `Problem` unless the predicted verdict is established.

    The practice runs decide what is true, so that neither lucky nor unlucky seeds do. Only where their interval
    contains the threshold must the student's own runs be conclusive.
    """
    ratios = measure(claim)
    yours = f"{claim.condition}, with your seeds: {describe_verdict(ratios, claim.times)}"
    practice = _get_practice_ratios(claim, ratios) if any(ratios) else []
    outcomes = {verdict(ratios, claim.times), verdict(practice, claim.times)}
    if not any(practice) or (None in ratios and predicted not in outcomes):
        hint = "A run that misses the target has no time to compare. Choose a condition in which both reach it."
        raise Problem(yours, hint)

    if outcomes.isdisjoint(OUTCOMES.values()):
        _, low, high = interval(list(filter(None, ratios)))
        hint = (
            f"The interval for {claim.condition!r}, {low:g} to {high:g}, contains the threshold. A verdict needs a "
            f"threshold farther from that speedup, or a narrower interval. The limit is {MAX_SEEDS} seeds."
        )
        raise Problem(yours, hint)

    speedup = geometric_mean(filter(None, practice))
    yours += f" The practice runs give {format_near(speedup, claim.times, 2)}."
    is_contradicted = (speedup >= claim.times) != (predicted == "holds")
    if predicted not in outcomes or is_contradicted:
        hint = (
            f"For {claim.condition!r}, {'the practice runs' if is_contradicted else 'your own runs'} show the opposite "
            "of what you predicted. Compare the practice runs with your threshold again."
        )
        raise Problem(yours, hint)
    return yours


def _get_practice_ratios(claim: Claim, ratios: Sequence[float | None]) -> list[float | None]:
    """Return a claim's speedup in each pair of practice runs, or None if a run missed the target."""
    # Only their seconds are stored. The ratio of the throughputs converts them, and hardly depends on the seed.
    in_seconds = measure(replace(claim, metric="seconds"))
    factor = geometric_mean(ratio / other for ratio, other in zip(ratios, in_seconds) if ratio and other)

    runs = stored("baselines")["virtual"]["methods"]
    times = (runs[method][claim.condition]["seconds_to_target"] for method in (claim.than, claim.better))
    return [factor * than / better if than and better else None for than, better in zip(*times)]


# -- 99.3 --------------------------------------------------------------------------------------------------------------
SIMULATIONS = 4000
SIMULATION_SEED = 189  # Its experiments give 24 common tests their true error rates, within 0.3 percentage points.
MARGIN = 0.005  # For the simulation's sampling error, so that a test whose true rate is exactly 5% passes.
EFFECT = 1.3
DEVIATION = 0.2


@expects(
    f"a false positive rate of at most 5% and a power of at least 95%, over {SIMULATIONS:,} simulated experiments "
    "(half a percentage point is allowed for sampling error)"
)
def _check_significance_test(answer: Any) -> str:
    """Check exercise 99.3, in which the student implements a significance test for a claimed speedup.

    The answer is a function ``(measure, claimed)`` that returns whether the claim holds, where ``measure(seed)`` gives
    one speedup. It passes if it accepts at most 5% of simulated false claims and at least 95% of true ones.
    """
    require_function(answer)

    rng = np.random.default_rng(SIMULATION_SEED)

    def acceptance_rate(effect: float) -> float:
        accepted = 0
        for claimed in rng.uniform(0.5, 4, SIMULATIONS).tolist():
            ratios = rng.lognormal(math.log(effect * claimed), DEVIATION, 20).tolist()
            accepted += bool(answer(ratios.__getitem__, claimed))
        return accepted / SIMULATIONS

    false_positives = acceptance_rate(0.9999)
    power = acceptance_rate(EFFECT)
    yours = f"a false positive rate of {false_positives:.2%} and a power of {power:.2%}"
    if false_positives > 0.05 + MARGIN:
        hint = (
            "It accepts too many false claims. Each comparison with the threshold is another chance of a false "
            "positive: 2.5% for the lower end of a 95% interval, and 50% for the mean."
        )
    elif power < 0.95 - MARGIN:
        hint = (
            "It has too little power: it misses real speedups. Power falls with fewer seeds and with a stricter test."
        )
    else:
        return yours
    raise Problem(yours, hint)


SEED_PARAMETERS = {
    "claimed": Asked("claims a speedup of {:g}", 1.32, (1.3, 1.35)),
    "true": Asked("the true speedup is {:g}", 1.2),
    "deviation": Asked("s = {:g}. How many", 0.2, (0.25, 0.3)),
}
EXERCISES = [
    Exercise("99.1", "How many seeds?", "predict", 10, _check_seed_count, asked=SEED_PARAMETERS, is_plain=True),
    Exercise("99.2", "One claim, two conditions", "design", 25, _check_two_conditions),
    Exercise("99.3", "Optional stopping", "repair", 15, _check_significance_test, graded=False),
]
