"""The checks of lesson 99, the last one."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import numpy as np

from ..exercise import Asked, Exercise, Verdict, is_number
from ..figures.claims import SEEN, Claim, Register, measure
from ..figures.verdict import half_width, in_words, verdict


# -- 99.1 --------------------------------------------------------------------------------------------------------------
def how_many(answer: Any, claimed: float, true: float, deviation: float) -> Verdict:
    """The least number of seeds that tells two ratios apart."""
    asked = "the least whole number of seeds for which half of the interval is no longer than the distance"
    if not is_number(answer) or not 1 <= answer < 1e6 or answer != int(answer):
        return Verdict(False, asked, f"{answer!r}, which is no number of seeds", "Give one whole number, at least 1.")
    seeds, distance = int(answer), abs(math.log(claimed / true))
    if seeds == 1:
        return Verdict(
            False, asked, "1 seed, which has no interval at all",
            "One faster curve proves nothing: nobody knows how much the next one will differ.",
        )  # fmt: skip
    half = half_width(deviation, seeds)
    yours = f"{seeds} seeds: half of the interval is {half:.3f}, the distance {distance:.3f}"
    if half > distance:
        if 1.96 * deviation / math.sqrt(seeds) <= distance:
            hint = "Nearly. You took 2 or 1.96 for t, which is right for very many seeds. From few, t is larger."
        elif seeds >= 0.85 * 8 * half_width(deviation, 8) / distance:  # as if it shrank with n, from 8 seeds on
            hint = "Half the interval takes four times the seeds, not twice: it is √n that it shrinks with."
        else:
            hint = "Compute half of the interval for some n, and go on until it is short enough."
        return Verdict(False, asked, yours, hint)
    if half_width(deviation, seeds - 1) <= distance:
        return Verdict(False, asked, yours, "That is enough, but fewer are, too. The least number is asked for.")
    return Verdict(True, asked, yours)


# -- 99.2 --------------------------------------------------------------------------------------------------------------
FEWEST, MOST = 3, 8
REPEATED = 1000  # the check's own first seed: who has picked seeds gains nothing


def two_conditions(answer: Any) -> Verdict:
    """One claim under two conditions: it holds under the first, and does not hold under the second."""
    asked = 'one claim, registered for two conditions: it "holds" under one and "does not hold" under the other'
    if not isinstance(answer, dict) or set(answer) != {"holds", "does not hold"}:
        return Verdict(False, asked, f"{answer!r}", 'Give {"holds": Claim(…), "does not hold": Claim(…)}.')
    if not all(isinstance(claim, Claim) for claim in answer.values()):
        return Verdict(False, asked, f"{answer!r}", "Both must be claims: claims.Claim(…).")
    one, other = answer["holds"], answer["does not hold"]
    if replace(one, condition=other.condition, seeds=other.seeds) != other:
        return Verdict(
            False, asked, f"two claims: {one}; {other}",
            "Only the condition and the seeds may differ. If threshold, metric or methods move, it is another claim.",
        )  # fmt: skip
    if one.condition == other.condition:
        return Verdict(False, asked, f"twice the condition {one.condition!r}", "What holds here, where does it not?")
    for claim in answer.values():
        if not FEWEST <= len(claim.seeds) <= MOST:
            return Verdict(
                False, asked, f"{len(claim.seeds)} seeds for {claim.condition!r}",
                f"Register {FEWEST} to {MOST} seeds. One faster curve has no interval; very many take very long.",
            )  # fmt: skip
        if seen := sorted(set(claim.seeds) & set(SEEN)):
            return Verdict(
                False, asked, f"the seeds {seen}, whose runs are in the figure or have chosen the learning rates",
                "What gave you the idea cannot also confirm it. Take seeds that nobody has seen.",
            )  # fmt: skip
    return _repeated(asked, answer)


def _repeated(asked: str, answer: dict[str, Claim]) -> Verdict:
    """Make the runs anew, with seeds of the check's own."""
    register, said, wrong = Register(), [], ""
    for expected, claim in answer.items():
        again = register.write(replace(claim, seeds=range(REPEATED, REPEATED + len(claim.seeds))))
        ratios = measure(again)
        said.append(f"{claim.condition}: {in_words(ratios, claim.times)}")
        found = verdict(ratios, claim.times)
        if found == expected or wrong:
            continue
        if None in ratios:
            wrong = (
                "A run that never reaches the target has no time to compare. Which condition do both methods master?"
            )
        elif found == "cannot be told":
            wrong = f"{claim.condition!r} is too close: its interval has the threshold in it. Move the threshold away "
            wrong += "from both measured values, or register more seeds."
        else:
            wrong = f"{claim.condition!r} says the opposite. Look at where the dots lie in the figure, all of them."
    yours = f"repeated with the seeds from {REPEATED} on. {' '.join(said)}"
    return Verdict(not wrong, asked, yours, wrong)


# -- 99.3 --------------------------------------------------------------------------------------------------------------
WORLDS, EFFECT, DEVIATION = 400, 1.3, 0.2


def no_peeking(answer: Any) -> Verdict:
    """A judge that is rarely wrong where the claim is false by a hair, and sees an effect that is there."""
    asked = f"says True in at most 5 % of {WORLDS} worlds where the claim is false by a hair, in 95 % where it is true"
    if not callable(answer):
        return Verdict(False, asked, f"{answer!r}, which is no function", "Hand over the function itself.")
    random = np.random.default_rng(99)

    def share(true: float) -> float:
        found = 0
        for _ in range(WORLDS):
            ratios = (true * np.exp(random.normal(0, DEVIATION, 20))).tolist()
            found += bool(answer(ratios.__getitem__, 1.5))
        return found / WORLDS

    false, true = share(1.5 * 0.9999), share(1.5 * EFFECT)
    yours = f"True in {false:.0%} of the worlds where the claim is false, in {true:.0%} of those where it is true"
    if false <= 0.05 and true >= 0.95:
        return Verdict(True, asked, yours)
    if false > 0.3:
        hint = "That is about a coin's throw: is there an interval in it at all?"
    elif false > 0.05:
        hint = "Each look at the interval is another chance to be wrong. How often does it look, and when does it stop?"
    else:
        hint = "It is careful, but blind: it may use all twenty seeds."
    return Verdict(False, asked, yours, hint)


ASKED = {
    "claimed": Asked("claims a ratio of {:g}", 1.32, (1.3, 1.35)),
    "true": Asked("the true one is {:g}", 1.2),
    "deviation": Asked("s = {:g}. How many", 0.2, (0.25, 0.3)),
}
EXERCISES = [
    Exercise("99.1", "How many seeds?", "predict", 10, how_many, asked=ASKED),
    Exercise("99.2", "One claim, two conditions", "design", 25, two_conditions),
    Exercise("99.3", "Until it is significant", "repair", 15, no_peeking, graded=False),
]
