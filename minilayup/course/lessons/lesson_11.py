"""Lesson 11, a language model: what the lesson compares, and the checks of its exercises."""

from __future__ import annotations

import math
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...methods import DiLoCo, LayUp, LocalSGD, Method, SyncSGD
from ...tasks import language_model_loss
from ...transport import Link
from ..exercise import Asked, Exercise, Verdict, is_number

# -- what the lesson compares ------------------------------------------------------------------------------------------
WORKERS = 4
BATCHES = {"gpt": 200, "cnn": 200, "cnn_early": 40}  # of each worker
SIZES = {"gpt": 8, "cnn": 16, "cnn_early": 16}  # rows of a batch
METHODS: dict[str, Method] = {
    "sync": SyncSGD(WORKERS),
    "local5": LocalSGD(WORKERS, steps=5),
    "local20": LocalSGD(WORKERS, steps=20),
    "diloco20": DiLoCo(WORKERS, steps=20),
    "layup": LayUp(WORKERS),
    "layup_push": LayUp(WORKERS, exchange="push-sum"),
    "layup_rare": LayUp(WORKERS, probability=0.05),
    "alone": LayUp(WORKERS, probability=0),
}


# -- 11.1 --------------------------------------------------------------------------------------------------------------
def _put(workers: float, weights: float, batches: float, steps: float) -> dict[str, float]:
    """The GB that three methods put in so many ``batches`` of each worker.  weights: in millions, of four bytes."""
    size = weights * 4 / 1e3
    ring = 2 * (workers - 1) * size
    return {"sync": batches * ring, "local": batches / steps * ring, "layup": workers * batches * 0.5 * 2 * size}


def _forgotten(over: float, workers: float, steps: float) -> str:
    """What was forgotten, told by how many times as large as the right number a wrong one is."""
    slips = [
        (1 / 4, "That many weights. A float32 has four bytes."),
        (1 / workers, "That is what one worker puts. All of them together are asked for."),
        (1 / 2, "Half of it. A ring sums the parts up and then hands the sums round; a pair average is answered."),
        (workers / 2, "That is everybody's whole gradient to everybody else. A ring sends it in parts of an nth."),
        (workers / (2 * (workers - 1)), "That is one copy each. In a ring each worker sends 2 (n − 1) parts of n."),
        (workers / (workers - 1), "Nearly: a ring has n − 1 steps, not n."),
        (steps, f"That is every step. How often do workers meet that take {steps:g} steps alone?"),
        (2, "Twice too many. How many of LayUp's batches are followed by an exchange at all?"),
    ]
    near = [said for slip, said in slips if abs(over / slip - 1) <= 0.02]
    return near[0] if near else "Bytes of all weights, times how often they are sent, times by how many."


def gigabytes(answer: Any, workers: float, weights: float, batches: float, steps: float) -> Verdict:
    """What three methods put, by the ring's and the pair average's arithmetic."""
    asked = f"gigabytes that all {workers:g} workers together put, for 'sync', 'local' and 'layup', to within 2 %"
    true = _put(workers, weights, batches, steps)
    if not isinstance(answer, dict) or set(answer) != set(true) or not all(map(is_number, answer.values())):
        return Verdict(False, asked, f"{answer!r}", "Give a dict with three numbers: 'sync', 'local' and 'layup'.")
    yours = ", ".join(f"{name} {value:,.6g}" for name, value in answer.items())
    for name, right in true.items():
        over = answer[name] / right
        if abs(over - 1) <= 0.02:
            continue
        hint = _forgotten(over, workers, steps)
        if over == 0:
            hint = "Not waiting is not the same as not sending: who puts nothing has learnt from nobody."
        return Verdict(False, asked, yours, f"Look at '{name}'. {hint}")
    return Verdict(True, asked, yours)


# -- 11.2 --------------------------------------------------------------------------------------------------------------
class Pairs(nn.Module):
    """A language model of 8 characters that expects the next one in their order: tokens [B, T] -> logits [B, T, 8]."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Parameter(3 * torch.eye(8).roll(1, dims=1))

    def forward(self, tokens: Tensor) -> Tensor:
        return F.embedding(tokens, self.table)


def perplexity(answer: Any) -> Verdict:
    """The repaired function, at three batch sizes of which one leaves a rest.  Half of the rows are in order."""
    asked = "exp of the mean loss over all characters, the same for each batch size"
    if not callable(answer):
        return Verdict(False, asked, f"{answer!r}, which is no function", "Hand over the function itself.")
    model, draw = Pairs(), torch.Generator().manual_seed(0)
    counted = (torch.randint(8, (50, 1), generator=draw) + torch.arange(9)) % 8
    rows = torch.where(torch.rand(50, 1, generator=draw) < 0.5, counted, torch.randint(8, (50, 9), generator=draw))
    with torch.no_grad():
        losses = [float(language_model_loss(model, row[None])) for row in rows]
    true = math.exp(sum(losses) / 50)
    found = {size: float(answer(model, rows, size)) for size in (50, 10, 7)}
    yours = ", ".join(f"{value:.2f} in batches of {size}" for size, value in found.items())
    if all(abs(value - true) < 1e-3 * true for value in found.values()):
        return Verdict(True, asked, yours)
    if abs(found[50] - true) > 1e-3 * true:
        hint = "Even all rows in one batch are wrong. "
        if abs(found[50] - math.log(true)) < 1e-3:
            hint += "That is the loss itself."
        elif abs(found[50] - 2 ** math.log(true)) < 1e-3:
            hint += "The loss is in nats, not in bits: e, not 2."
        else:
            hint += "Each row counts once: take the loss of all of them, then exp."
    elif abs(found[10] - true) > 1e-3 * true:
        hint = "Equal batches already disagree. Accuracies may be averaged; is exp of a mean the mean of the exps?"
    else:
        hint = "Equal batches agree now. In batches of 7 the last one has a single row: does it count like the others?"
    return Verdict(False, asked, yours, hint)


# -- 11.3 --------------------------------------------------------------------------------------------------------------
LINK, SECONDS, SHARE = Link(bandwidth=1e9), 0.25, 0.1  # of one worker to the next; of a batch; of the time
N, SIZE = 8, 124_000_000 * 4  # workers; bytes of the weights


def _waits(steps: float) -> float:
    """The share of the time that workers wait for the all-reduce after so many steps of their own."""
    wire = LINK.all_reduce_time(SIZE, N)
    return wire / (wire + steps * SECONDS)


def fewest_steps(answer: Any) -> Verdict:
    """The smallest H of local SGD at which the wire takes a tenth of the time at most."""
    asked = f"the smallest whole number of steps H with which local SGD waits {SHARE:.0%} of its time at most"
    if not is_number(answer) or not 1 <= answer < math.inf or answer != int(answer):
        return Verdict(False, asked, f"{answer!r}, which is no number of steps", "Give one whole number, at least 1.")
    yours = f"H = {answer:g}: {_waits(answer):.1%} of the time is the wire's"
    if _waits(answer) > SHARE:
        hint = "Too much. How long does one all-reduce take, and how many batches make nine times that?"
        return Verdict(False, asked, yours, hint)
    if _waits(answer - 1) <= SHARE:
        hint = f"Allowed, but fewer steps would be, too: at H = {answer - 1:g} it is {_waits(answer - 1):.1%}. "
        hint += "The wire's share is of the whole time, and all links of the ring send at once."
        return Verdict(False, asked, yours, hint)
    return Verdict(True, asked, f"{yours}; one step fewer, and it is {_waits(answer - 1):.1%}")


ASKED = {
    "workers": Asked("by {:g} workers", 8, (16,)),
    "weights": Asked("with {:g} million weights", 124, (350, 770)),
    "batches": Asked("{:,g} batches each", 1_000, (2_000,)),
    "steps": Asked("{:g} steps alone", 50, (20,)),
}
EXERCISES = [
    Exercise("11.1", "What will it put?", "predict", 10, gigabytes, asked=ASKED),
    Exercise("11.2", "A perplexity that depends on the batch size", "repair", 20, perplexity),
    Exercise("11.3", "As often as the wire allows", "design", 15, fewest_steps, graded=False),
]
