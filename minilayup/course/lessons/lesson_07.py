"""Exercise checks for lesson 07: PD-ASGD."""

import statistics
from typing import Any, NamedTuple

import numpy as np

from ... import theory
from ...experiments.comparison import format_count
from ...methods import Method
from ...runtime.run import Diverged
from ...trainer.engines.in_process import Virtual
from ..exercise import Asked, Exercise
from ..resources import small_task, stored
from .checking import (
    Problem,
    expects,
    format_near,
    require_keys,
    require_method_with_rate,
    require_number,
    simulate,
)
from .student_pd_asgd import check_pd_asgd
from .student_queues import check_queues

ANSWERS = ("holds", "does not hold", "not shown")
T_LIMIT = 2.36  # The two-sided 5% critical value of Student's t for eight pairs.

CLAIMS = {  # Keys of the stored results: (thread count, method whose rates are claimed to be larger, other method).
    "a": ("t12", "hogwild_layer", "hogwild_block"),
    "b": ("t12", "pdasgd", "dasgd"),
    "c": ("t12", "pdasgd", "hogwild_layer"),
    "d": ("t3", "hogwild_layer", "hogwild_block"),
    "e": ("t12", "pdasgd_stashed", "pdasgd"),
}


@expects(
    lambda forward, backward, beta: (
        f"the throughput of PD-ASGD with F:B = {forward:g}:{backward:g} divided by that of "
        f"{forward + backward:g} Hogwild! threads, to within 0.015"
    )
)
def _check_relative_throughput(answer: Any, forward: float, backward: float, beta: float) -> str:
    """Check exercise 07.1, in which the student predicts the throughput of PD-ASGD relative to Hogwild!.

    The answer is the ratio of the two throughputs at equal thread counts. It passes within 0.015 of the theoretical
    ratio.

    ``beta`` is the duration of a backward pass divided by that of a forward pass.
    """
    threads = int(forward + backward)
    speedup = theory.speed_up(int(forward), int(backward), beta)
    require_number(answer, "Give one number, such as 0.5.")
    if abs(answer - speedup / threads) <= 0.015:  # The answers of two variants are at least 0.019 apart.
        return f"{answer:g}"

    if abs(answer - 1) <= 0.03:
        hint = "The ratio is 1 only if no thread ever waits. Can the backward threads keep up with the forward threads?"
    elif abs(answer - speedup) < 0.1:
        hint = f"That is the throughput relative to one thread. Compare with {threads} Hogwild! threads instead."
    elif answer > 1:
        hint = f"Hogwild! keeps all {threads} threads busy, so the ratio is at most 1."
    elif abs(answer - backward / threads) <= 0.03:
        hint = (
            f"The forward threads work too. A Hogwild! thread needs 1 + {beta:g} forward times per batch, not {beta:g}."
        )
    else:
        hint = f"That would mean that PD-ASGD trains {answer:.0%} as many batches as Hogwild! in the same time."
    raise Problem(f"{answer:g}", hint)


def _get_differences(claim: str) -> list[float]:
    """Return, for each seed, the stored rate that a claim says is larger minus the other method's rate."""
    threads, larger, smaller = CLAIMS[claim]
    results = stored("lesson07")["threads"][threads]
    return [first - second for first, second in zip(results[larger]["rates"], results[smaller]["rates"], strict=True)]


def _paired_test(differences: list[float]) -> str:
    """Test the claim that the mean of paired differences is positive, and return one of `ANSWERS`.

    The mean is significant if it is more than `T_LIMIT` standard errors away from zero.
    """
    mean = statistics.fmean(differences)
    error = statistics.stdev(differences) / len(differences) ** 0.5
    if abs(mean) <= T_LIMIT * error:
        return "not shown"
    return "holds" if mean > 0 else "does not hold"


@expects(
    f"one of {', '.join(map(repr, ANSWERS))} for each of the claims a to e, "
    f"by a paired t-test with a threshold of {T_LIMIT} standard errors"
)
def _check_claims(answer: Any) -> str:
    """Check exercise 07.2, in which the student judges five claims about maximum usable learning rates.

    The answer is a dict that maps each claim, "a" to "e", to one of `ANSWERS`. It passes if all five agree with a
    paired significance test on the stored results.
    """
    require_keys(answer, CLAIMS, "Give a dict with the keys 'a', 'b', 'c', 'd' and 'e'.")

    unknown = [value for value in answer.values() if value not in ANSWERS]
    if unknown:
        raise Problem(f"{unknown[0]!r}, which is not an option", "Use one of the three strings.")

    wrong = [claim for claim in CLAIMS if answer[claim] != _paired_test(_get_differences(claim))]
    yours = f"{len(CLAIMS) - len(wrong)} of {len(CLAIMS)} are correct"
    if not wrong:
        return yours

    mean = statistics.fmean(_get_differences(wrong[0]))
    hint = f"Claim {wrong[0]} is the first that differs from the paired test. Its mean difference is {mean:.4f}."
    raise Problem(yours, hint)


SECONDS = 120.0
THREADS = 6
BATCH_SIZE = 32
FULL_SAMPLES = THREADS * BATCH_SIZE * SECONDS / 3  # What six threads train if they never wait.

# The final accuracy varies between seeds as much as between methods, so the score averages over time and over seeds.
# Even so, tuned methods are only a few points apart. Staleness and samples separate them instead, because these depend
# on neither the learning rate nor rounding. See "design" in data/results/lesson07.json for the margins.
SEEDS = 8
TARGET = 0.55
MAX_STALENESS = 4.0
MIN_SAMPLES = 6_100
SCREENING_SEEDS = 3  # The check stops after these if their mean score is at least CLEAR_DISTANCE from the target.
CLEAR_DISTANCE = 0.025


class _Outcome(NamedTuple):
    """The test accuracy averaged over time, the mean staleness and the number of samples of a run."""

    score: float
    staleness: float
    samples: float


def _score_design(method: Method, lr: float, seed: int) -> _Outcome:
    """Train a design for `SECONDS` virtual seconds."""
    result = simulate(
        small_task(),
        method,
        lr=lr,
        seconds=SECONDS,
        batch_size=BATCH_SIZE,
        engine=Virtual(jitter=0.3),
        seed=seed,
        evaluate_every=320,
        trace=True,
    )
    seconds, accuracies = result.curve("seconds")
    score = float(np.interp(np.arange(0.5, SECONDS), seconds, accuracies).mean())
    return _Outcome(score, result.trace.mean_staleness(), result.samples)


def _average(runs: list[_Outcome]) -> _Outcome:
    return _Outcome(*map(statistics.fmean, zip(*runs)))


def _is_efficient(outcome: _Outcome) -> bool:
    """Return whether a method meets the two targets that do not depend on the learning rate."""
    return outcome.samples >= MIN_SAMPLES and outcome.staleness <= MAX_STALENESS


def _design_hint(outcome: _Outcome) -> str:
    """Return a hint for the first target that a design missed."""
    if outcome.samples < MIN_SAMPLES:
        return (
            f"There are too few samples. {THREADS} threads that never wait would train about {FULL_SAMPLES:,.0f}. "
            "Threads wait at a barrier, or if the F:B ratio does not match the pass times."
        )
    if outcome.staleness > MAX_STALENESS:
        return (
            "The staleness is too high, whatever the learning rate. It depends on when each layer is updated, and on "
            "the number of batches in flight, including those in a queue."
        )
    return (
        "Only the score misses its target. It falls if the learning rate is too low or too high, and some methods "
        "reach it at no rate."
    )


@expects(
    f"at most {THREADS} threads, at least {MIN_SAMPLES:,} samples, a mean staleness of at most {MAX_STALENESS:g}, "
    f"and a score (test accuracy averaged over all {SECONDS:g} virtual seconds) of at least {TARGET:.0%}"
)
def _check_method_design(answer: Any) -> str:
    """Check exercise 07.3, in which the student chooses a method that trains quickly on at most six threads.

    The answer is (method, learning rate). It passes if the test accuracy, averaged over 120 virtual seconds and over
    the seeds, is at least `TARGET`, and the runs meet `MIN_SAMPLES` and `MAX_STALENESS`.
    """
    require_method_with_rate(answer, "(lu.Hogwild(6), 0.01)")

    method, lr = answer
    yours = f"{method} with {format_count(method.threads, 'thread')}"
    if method.threads > THREADS:
        hint = "All threads count toward the limit, whichever passes they run."
        raise Problem(yours, hint)

    try:
        runs = [_score_design(method, lr, seed) for seed in range(SCREENING_SEEDS)]
        mean = _average(runs)
        if _is_efficient(mean) and abs(mean.score - TARGET) < CLEAR_DISTANCE:
            runs += [_score_design(method, lr, seed) for seed in range(SCREENING_SEEDS, SEEDS)]
            mean = _average(runs)
    except Diverged:
        hint = "The learning rate is above the stability limit for this staleness. Lower one of the two."
        raise Problem(f"a run of {method} diverged", hint) from None

    yours += (
        f", learning rate {lr:g}: score {format_near(mean.score, TARGET, 1, '%')}, "
        f"mean staleness {format_near(mean.staleness, MAX_STALENESS, 2)}, "
        f"{format_near(mean.samples, MIN_SAMPLES)} samples per run ({len(runs)} seeds)"
    )
    if _is_efficient(mean) and mean.score >= TARGET:
        return yours
    raise Problem(yours, _design_hint(mean))


THROUGHPUT_PARAMETERS = {
    "forward": Asked("with {:g} forward threads", 2, (3, 4), is_integer=True),
    "backward": Asked("and {:g} backward threads", 4, is_integer=True),
    "beta": Asked("**{:g} times** as long", 3, (4, 5)),
}
EXERCISES = [
    Exercise(
        "07.1",
        "Throughput relative to Hogwild!",
        "predict",
        10,
        _check_relative_throughput,
        asked=THROUGHPUT_PARAMETERS,
        is_plain=True,
    ),
    Exercise("07.2", "Which claims hold?", "interpret", 25, _check_claims, is_plain=True),
    Exercise("07.3", "Six threads, two minutes", "design", 30, _check_method_design, graded=False),
    Exercise("07.4", "PD-ASGD with minilayup's building blocks", "write", 20, check_queues, graded=False),
    Exercise("07.5", "PD-ASGD in plain PyTorch", "write", 40, check_pd_asgd, edition=2),
]
