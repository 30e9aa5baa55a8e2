"""Exercise checks for lesson 07: PD-ASGD."""

from __future__ import annotations

import statistics
from collections.abc import Callable
from functools import partial
from typing import Any

from ... import rules
from ...experiments import theory
from ...run import Diverged
from ...runtime.engines.in_process import Virtual
from ...train import train
from ..exercise import Asked, Exercise, Verdict, is_method_with_rate, is_number
from ..resources import small_task, stored
from .student_queues import check_queues

ANSWERS = ("holds", "does not hold", "not shown")
T_LIMIT = 2.36  # The two-sided 5% critical value of Student's t for eight pairs.
LEGACY_T_LIMIT = 2.0  # Earlier handouts state this threshold, so answers based on it are accepted too.

CLAIMS = {  # Paths into the stored results: (rates claimed to be larger, rates claimed to be smaller).
    "a": ("threads.t12.hogwild_layer.rates", "threads.t12.hogwild_block.rates"),
    "b": ("threads.t12.pdasgd.rates", "threads.t12.dasgd.rates"),
    "c": ("threads.t12.pdasgd.rates", "threads.t12.hogwild_layer.rates"),
    "d": ("threads.t3.hogwild_layer.rates", "threads.t3.hogwild_block.rates"),
    "e": ("threads.t12.pdasgd_stashed.rates", "threads.t12.pdasgd.rates"),
}


def _check_relative_throughput(answer: Any, forward: float, backward: float, beta: float) -> Verdict:
    """Check exercise 07.1, in which the student predicts the throughput of PD-ASGD relative to Hogwild!.

    The answer is the ratio of the two throughputs at equal thread counts. It passes within 0.03 of the theoretical
    ratio.

    ``beta`` is the duration of a backward pass divided by that of a forward pass.
    """
    threads = int(forward + backward)
    speedup = theory.speed_up(int(forward), int(backward), beta)
    expected = (
        f"samples/s of PD-ASGD with {forward:g} forward : {backward:g} backward threads over those of {threads} "
        "Hogwild! threads, to within 0.03"
    )
    if not is_number(answer):
        return Verdict(False, expected, f"{answer!r}, which is no number", "Give one number, such as 1.5.")
    if abs(answer - speedup / threads) <= 0.03:
        return Verdict(True, expected, f"{answer:g}")

    if abs(answer - 1) <= 0.03:
        hint = "Only if no thread ever waits. How many backward threads would the forward threads keep busy here?"
    elif abs(answer - speedup) < 0.1:
        hint = "That is how many times as fast as ONE thread it is. The others are not one."
    elif answer > 1:
        hint = f"{threads} threads do the work of {threads} threads at most, however it is divided among them."
    elif abs(answer - backward / threads) <= 0.03:
        hint = f"Forward threads work, too: their share of a batch is 1 of 1 + {beta:g}."
    else:
        hint = "Which of the two groups is the slower one? How many batches does it do while one forward pass takes 1?"
    return Verdict(False, expected, f"{answer:g}", hint)


def _paired_test(larger: list[float], smaller: list[float], limit: float = T_LIMIT) -> str:
    """Test the claim that ``larger`` exceeds ``smaller``, paired by seed, and return one of `ANSWERS`.

    The mean difference is significant if it is more than ``limit`` standard errors away from zero.
    """
    differences = [first - second for first, second in zip(larger, smaller, strict=True)]
    mean = statistics.fmean(differences)
    error = statistics.stdev(differences) / len(differences) ** 0.5
    if abs(mean) <= limit * error:
        return "not shown"
    return "holds" if mean > 0 else "does not hold"


def _check_claims(answer: Any) -> Verdict:
    """Check exercise 07.2, in which the student judges five claims about maximum usable learning rates.

    The answer is a dict that maps each claim, "a" to "e", to one of `ANSWERS`. It passes if all five agree with a
    paired significance test on the stored results.
    """
    expected = (
        f"for each of the claims a to e one of {', '.join(map(repr, ANSWERS))}, "
        f"by the rule of {T_LIMIT} standard errors"
    )
    if not isinstance(answer, dict) or set(answer) != set(CLAIMS):
        return Verdict(False, expected, f"{answer!r}", "Give a dict with the keys 'a', 'b', 'c', 'd' and 'e'.")

    unknown = [value for value in answer.values() if value not in ANSWERS]
    if unknown:
        return Verdict(
            False, expected, f"{unknown[0]!r}, which is none of the three", "Write one of the three answers."
        )

    results = stored("lesson07")

    def look_up(path: str) -> list[float]:
        value: Any = results
        for key in path.split("."):
            value = value[key]
        return list(value)

    correct = {claim: _paired_test(look_up(first), look_up(second)) for claim, (first, second) in CLAIMS.items()}
    legacy = {
        claim: _paired_test(look_up(first), look_up(second), LEGACY_T_LIMIT)
        for claim, (first, second) in CLAIMS.items()
    }
    wrong = [claim for claim in CLAIMS if answer[claim] not in (correct[claim], legacy[claim])]
    yours = f"{len(CLAIMS) - len(wrong)} of {len(CLAIMS)} are right"
    for claim in CLAIMS:
        if claim not in wrong and answer[claim] != correct[claim]:
            yours += f" ({claim} by two standard errors; by {T_LIMIT}, the 5 % limit for eight pairs, it is not shown)"

    if not wrong:
        return Verdict(True, expected, yours)

    claim = wrong[0]
    if correct[claim] == "not shown":
        hint = f"Look at {claim} again: take the difference seed by seed. Is its mean beyond {T_LIMIT} standard errors?"
    elif answer[claim] == "not shown":
        hint = f"Look at {claim} again: the two spreads overlap, but what of the differences of one seed each?"
    else:
        hint = f"Look at {claim} again: which of the two is larger? The rates are measured; staleness is not the judge."
    return Verdict(False, expected, yours, hint)


SECONDS = 120.0
THREADS = 6
TARGET = 0.7
EVALUATE_EVERY = 320
LAST_EVALUATIONS = 5  # A single evaluation fluctuates by ten points, so the last few are averaged.


def _check_method_design(answer: Any) -> Verdict:
    """Check exercise 07.3, in which the student chooses a method that trains quickly on at most six threads.

    The answer is (method, learning rate). It passes if each of three seeds has at least 70% test accuracy, averaged
    over the last evaluations of a run of 120 virtual seconds.
    """
    expected = (
        f"{TARGET:.0%} on each of three seeds, the mean of the last {LAST_EVALUATIONS} evaluations, "
        f"{SECONDS:g} virtual seconds, "
        f"at most {THREADS} threads"
    )
    if not is_method_with_rate(answer):
        return Verdict(False, expected, f"{answer!r}", "Give (method, learning rate), such as (lu.Hogwild(6), 0.01).")

    method, lr = answer
    if method.threads > THREADS:
        return Verdict(
            False, expected, f"{method} with {method.threads} threads", "Forward and backward threads count."
        )

    train_method: Callable[..., Any] = partial(
        train,
        small_task(),
        method,
        seconds=SECONDS,
        batch_size=32,
        rule=rules.SGD(lr=lr),
        engine=Virtual(jitter=0.3),
        trace=False,
        progress=False,
        evaluate_every=EVALUATE_EVERY,
    )
    try:
        runs = [train_method(seed=seed) for seed in range(3)]
    except Diverged as error:
        return Verdict(False, expected, f"a run of {method} diverged", f"{error}")

    scores = [statistics.fmean(point.score for point in run.points[-LAST_EVALUATIONS:]) for run in runs]
    yours = (
        f"{method}, learning rate {lr:g}: {', '.join(f'{score:.1%}' for score in scores)}, {runs[0].samples} samples"
    )
    if min(scores) >= TARGET:
        return Verdict(True, expected, yours)

    if method.threads < THREADS:
        hint = f"{THREADS} threads are allowed, and yours has {method.threads}."
    elif runs[0].samples < 0.75 * SECONDS / 3 * THREADS * 32:
        hint = "Six threads could train about 7,600 samples in this time. Which of yours wait, and for what?"
    elif lr < 0.03:
        hint = "Nothing is unstable here; it is only slow. A larger rate?"
    else:
        hint = "Some seeds do well and others badly: the rate is near the critical one. What lowers staleness?"
    return Verdict(False, expected, yours, hint)


THROUGHPUT_PARAMETERS = {
    "forward": Asked("with {:g} forward threads", 2, (3, 4)),
    "backward": Asked("and {:g} backward threads", 4),
    "beta": Asked("**{:g} times** as long", 3, (4, 5)),
}
EXERCISES = [
    Exercise("07.1", "Threads, divided or not", "predict", 10, _check_relative_throughput, asked=THROUGHPUT_PARAMETERS),
    Exercise("07.2", "Which claims hold?", "interpret", 25, _check_claims),
    Exercise("07.3", "Six threads, two minutes", "design", 30, _check_method_design, graded=False),
    Exercise("07.4", "Two queues", "write", 20, check_queues, graded=False),
]
