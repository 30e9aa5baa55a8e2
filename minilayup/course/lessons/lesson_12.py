"""The checks of lesson 12."""

from __future__ import annotations

from typing import Any

from ...experiments.footprint import footprint
from ...methods import SyncPipeline
from ...run import Diverged
from ...runtime.engines.in_process import Virtual
from ...tasks import fashion_mnist
from ...train import train
from ..exercise import Asked, Exercise, Verdict, is_method_with_rate, is_number
from .student_blocks import learnt


# -- 12.1 --------------------------------------------------------------------------------------------------------------
def _bubble(answer: Any, blocks: float, parts: float) -> Verdict:
    """The share of the time in which a block of a synchronous pipeline waits."""
    asked = f"the share of the time in which one of {blocks:g} blocks waits, from 0 to 1, to within 0.005"
    if not is_number(answer):
        return Verdict(False, asked, f"{answer!r}, which is no number", "Give one number from 0 to 1, such as 0.5.")
    idle, steps = blocks - 1, parts + blocks - 1  # of a forward pass through the line, in passes of one part

    def near(share: float) -> bool:
        return bool(abs(answer - share) <= 0.005)

    if near(idle / steps):
        return Verdict(True, asked, f"{answer:.3g}")
    if near(0):
        hint = "All of them work only while the line is full. What does the last block do when the first one begins?"
    elif near(idle / parts):
        hint = "That is the waiting over the work. The share of the whole time is asked for, which has both in it."
    elif near(idle / blocks):
        hint = f"So it would be if the batch went through in one part. Here it has {parts:g}."
    elif near(parts / steps):
        hint = "That is the share in which a block works. How much of the time is left?"
    elif abs(answer - 100 * idle / steps) <= 0.5:
        hint = "That is in per cent. A share is a number from 0 to 1."
    elif not 0 <= answer <= 1:
        hint = "A share of the time lies between 0, which is never, and 1, which is always."
    else:
        hint = "Draw a row for each block and a column for each step. When does the last block get the last part?"
    return Verdict(False, asked, f"{answer:g}", hint)


ASKED = {
    "blocks": Asked("cut into **{:g} blocks**", 4, (3, 5)),
    "parts": Asked("in **{:g} equal parts**", 8, (10, 12)),
}


# -- 12.3 --------------------------------------------------------------------------------------------------------------
THREADS, MEGABYTES, SECONDS, TARGET = 4, 3.3, 100.0, 0.77
ROWS, PARTS = 64, 8  # of a batch, and its parts in a synchronous pipeline
EVERY, SEEDS = 640, (0, 1)  # one seed can be lucky


def _limits(answer: Any) -> Verdict:
    """(method, learning rate): few threads, little memory, and good soon."""
    asked = (
        f"{TARGET:.0%} within {SECONDS:g} virtual seconds on each of two seeds, with at most {THREADS} threads "
        f"and {MEGABYTES:g} MB"
    )
    if not is_method_with_rate(answer):
        return Verdict(False, asked, f"{answer!r}", "Give (method, learning rate), such as (lu.Hogwild(4), 0.05).")
    method, lr = answer
    if method.threads > THREADS:
        return Verdict(False, asked, f"{method} with {method.threads} threads", "The limit of threads is missed.")
    task, yours = fashion_mnist("cnn"), f"{method}, learning rate {lr:g}"
    parts = PARTS if isinstance(method, SyncPipeline) else 1
    given: dict[str, Any] = {"batch_size": ROWS, "lr": lr, "engine": Virtual(), "micro_batches": parts}
    try:
        most = footprint(task, method, samples=12 * ROWS, **given)
        yours += f": {(most.together + most.kept) / 1e6:.2f} MB"
        if most.together + most.kept > MEGABYTES * 1e6:
            large = "copies and other weights" if most.kept > most.together else "activations of the batches under way"
            hint = f"The limit of memory is missed, mostly by {large}. Who needs fewer?"
            return Verdict(False, asked, yours, hint)
        for seed in SEEDS:
            run = train(
                task, method, seconds=SECONDS, evaluate_every=EVERY, seed=seed, trace=False, progress=False, **given
            )
            if run.to_target(TARGET) < SECONDS:
                yours += f"; {TARGET:.0%} after {run.to_target(TARGET):.0f} s"
                continue
            in_time = [point.score for point in run.points if point.seconds <= SECONDS]  # the last batches end later
            yours += f"; {max(in_time, default=0.0):.1%} at best, with {run.samples:,} samples"
            few = run.samples < 0.6 * SECONDS / 3 * THREADS * ROWS
            why = "Its threads are too few, or they wait." if few else "It sees many samples. Is the rate a good one?"
            return Verdict(False, asked, yours, f"The limit of time is missed. {why}")
    except Diverged as error:
        return Verdict(False, asked, f"{yours}: a run diverged", f"{error}")
    return Verdict(True, asked, yours)


EXERCISES = [
    Exercise("12.1", "The bubble", "predict", 10, _bubble, asked=ASKED),
    Exercise("12.2", "Block-local learning", "write", 25, learnt),
    Exercise("12.3", "Under a limit", "design", 20, _limits, graded=False),
]
