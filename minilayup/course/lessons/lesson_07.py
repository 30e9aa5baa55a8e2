"""The checks of lesson 07."""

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
from ..stored import small_task, stored
from .student_queues import written

ANSWERS = ("holds", "does not hold", "not shown")
LIMIT = 2.36  # of Student's t for eight pairs: chance alone is beyond it once in 20 times
EARLIER = 2.0  # the rule of copies that were handed out before; an answer that is right by it counts

CLAIMS = {  # what the claim says is larger, what it is compared with, and which stored number
    "a": ("threads.t12.hogwild_layer.rates", "threads.t12.hogwild_block.rates"),
    "b": ("threads.t12.pdasgd.rates", "threads.t12.dasgd.rates"),
    "c": ("threads.t12.pdasgd.rates", "threads.t12.hogwild_layer.rates"),
    "d": ("threads.t3.hogwild_layer.rates", "threads.t3.hogwild_block.rates"),
    "e": ("threads.t12.pdasgd_stashed.rates", "threads.t12.pdasgd.rates"),
}


def _relative(answer: Any, forward: float, backward: float, beta: float) -> Verdict:
    """PD-ASGD over as many Hogwild! threads; beta: how many times as long as a forward pass a backward pass takes."""
    threads, alone = int(forward + backward), theory.speed_up(int(forward), int(backward), beta)
    asked = (
        f"samples/s of PD-ASGD with {forward:g} forward : {backward:g} backward threads over those of {threads} "
        "Hogwild! threads, to within 0.03"
    )
    if not is_number(answer):
        return Verdict(False, asked, f"{answer!r}, which is no number", "Give one number, such as 1.5.")
    if abs(answer - alone / threads) <= 0.03:
        return Verdict(True, asked, f"{answer:g}")
    if abs(answer - 1) <= 0.03:
        hint = "Only if no thread ever waits. How many backward threads would the forward threads keep busy here?"
    elif abs(answer - alone) < 0.1:
        hint = "That is how many times as fast as ONE thread it is. The others are not one."
    elif answer > 1:
        hint = f"{threads} threads do the work of {threads} threads at most, however it is divided among them."
    elif abs(answer - backward / threads) <= 0.03:
        hint = f"Forward threads work, too: their share of a batch is 1 of 1 + {beta:g}."
    else:
        hint = "Which of the two groups is the slower one? How many batches does it do while one forward pass takes 1?"
    return Verdict(False, asked, f"{answer:g}", hint)


def _judge(larger: list[float], smaller: list[float], limit: float = LIMIT) -> str:
    """What pairs of one seed each show about "the first is larger": one of `ANSWERS`.

    Shown is what is more than ``limit`` standard errors of the paired differences away from nothing.
    """
    differences = [one - other for one, other in zip(larger, smaller, strict=True)]
    mean, error = statistics.fmean(differences), statistics.stdev(differences) / len(differences) ** 0.5
    return "not shown" if abs(mean) <= limit * error else "holds" if mean > 0 else "does not hold"


def _claims(answer: Any) -> Verdict:
    """Five claims about critical learning rates, judged by the stored pairs."""
    asked = (
        f"for each of the claims a to e one of {', '.join(map(repr, ANSWERS))}, by the rule of {LIMIT} standard errors"
    )
    if not isinstance(answer, dict) or set(answer) != set(CLAIMS):
        return Verdict(False, asked, f"{answer!r}", "Give a dict with the keys 'a', 'b', 'c', 'd' and 'e'.")
    unknown = [value for value in answer.values() if value not in ANSWERS]
    if unknown:
        return Verdict(False, asked, f"{unknown[0]!r}, which is none of the three", "Write one of the three answers.")
    results = stored("lesson07")

    def pairs(path: str) -> list[float]:
        found: Any = results
        for key in path.split("."):
            found = found[key]
        return list(found)

    truths = {claim: _judge(pairs(one), pairs(other)) for claim, (one, other) in CLAIMS.items()}
    earlier = {claim: _judge(pairs(one), pairs(other), EARLIER) for claim, (one, other) in CLAIMS.items()}
    wrong = [claim for claim in CLAIMS if answer[claim] not in (truths[claim], earlier[claim])]
    yours = f"{len(CLAIMS) - len(wrong)} of {len(CLAIMS)} are right"
    for claim in CLAIMS:
        if claim not in wrong and answer[claim] != truths[claim]:
            yours += f" ({claim} by two standard errors; by {LIMIT}, the 5 % limit for eight pairs, it is not shown)"
    if not wrong:
        return Verdict(True, asked, yours)
    claim = wrong[0]
    if truths[claim] == "not shown":
        hint = f"Look at {claim} again: take the difference seed by seed. Is its mean beyond {LIMIT} standard errors?"
    elif answer[claim] == "not shown":
        hint = f"Look at {claim} again: the two spreads overlap, but what of the differences of one seed each?"
    else:
        hint = f"Look at {claim} again: which of the two is larger? The rates are measured; staleness is not the judge."
    return Verdict(False, asked, yours, hint)


SECONDS, THREADS, TARGET = 120.0, 6, 0.7
EVERY, LAST = 320, 5  # one evaluation swings by ten points, so the mean of the last ones counts


def _design(answer: Any) -> Verdict:
    """(method, learning rate): at most 6 threads, 70 % in 120 virtual seconds on each of three seeds."""
    asked = (
        f"{TARGET:.0%} on each of three seeds, the mean of the last {LAST} evaluations, {SECONDS:g} virtual seconds, "
        f"at most {THREADS} threads"
    )
    if not is_method_with_rate(answer):
        return Verdict(False, asked, f"{answer!r}", "Give (method, learning rate), such as (lu.Hogwild(6), 0.01).")
    method, lr = answer
    if method.threads > THREADS:
        return Verdict(False, asked, f"{method} with {method.threads} threads", "Forward and backward threads count.")
    go: Callable[..., Any] = partial(
        train, small_task(), method, seconds=SECONDS, batch_size=32, rule=rules.SGD(lr=lr), engine=Virtual(jitter=0.3),
        trace=False, progress=False, evaluate_every=EVERY,
    )  # fmt: skip
    try:
        runs = [go(seed=seed) for seed in range(3)]
    except Diverged as error:
        return Verdict(False, asked, f"a run of {method} diverged", f"{error}")
    scores = [statistics.fmean(point.score for point in run.points[-LAST:]) for run in runs]
    yours = (
        f"{method}, learning rate {lr:g}: {', '.join(f'{score:.1%}' for score in scores)}, {runs[0].samples} samples"
    )
    if min(scores) >= TARGET:
        return Verdict(True, asked, yours)
    if method.threads < THREADS:
        hint = f"{THREADS} threads are allowed, and yours has {method.threads}."
    elif runs[0].samples < 0.75 * SECONDS / 3 * THREADS * 32:
        hint = "Six threads could train about 7,600 samples in this time. Which of yours wait, and for what?"
    elif lr < 0.03:
        hint = "Nothing is unstable here; it is only slow. A larger rate?"
    else:
        hint = "Some seeds do well and others badly: the rate is near the critical one. What lowers staleness?"
    return Verdict(False, asked, yours, hint)


ASKED = {
    "forward": Asked("with {:g} forward threads", 2, (3, 4)),
    "backward": Asked("and {:g} backward threads", 4),
    "beta": Asked("**{:g} times** as long", 3, (4, 5)),
}
EXERCISES = [
    Exercise("07.1", "Threads, divided or not", "predict", 10, _relative, asked=ASKED),
    Exercise("07.2", "Which claims hold?", "interpret", 25, _claims),
    Exercise("07.3", "Six threads, two minutes", "design", 30, _design, graded=False),
    Exercise("07.4", "Two queues", "write", 20, written, graded=False),
]
