"""Benchmark settings and exercise checks for lesson 11: a language model."""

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

# -- Benchmark settings ------------------------------------------------------------------------------------------------
WORKERS = 4
BATCHES = {"gpt": 200, "cnn": 200, "cnn_early": 40}  # Batches per worker.
SIZES = {"gpt": 8, "cnn": 16, "cnn_early": 16}  # Samples per batch.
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
def _gigabytes_sent(workers: float, weights: float, batches: float, steps: float) -> dict[str, float]:
    """Return the total gigabytes sent by synchronous SGD, local SGD and LayUp.

    Args:
        workers: The number of workers.
        weights: The number of float32 parameters, in millions.
        batches: The number of batches per worker.
        steps: The number of local SGD steps between all-reduces.
    """
    size = weights * 4 / 1e3
    ring = 2 * (workers - 1) * size
    return {"sync": batches * ring, "local": batches / steps * ring, "layup": workers * batches * 0.5 * 2 * size}


def _traffic_hint(ratio: float, workers: float, steps: float) -> str:
    """Return a hint for an incorrect communication volume, given its ratio to the correct one."""
    mistakes = [
        (1 / 4, "That many weights. A float32 has four bytes."),
        (1 / workers, "That is what one worker puts. All of them together are asked for."),
        (1 / 2, "Half of it. A ring sums the parts up and then hands the sums round; a pair average is answered."),
        (workers / 2, "That is everybody's whole gradient to everybody else. A ring sends it in parts of an nth."),
        (workers / (2 * (workers - 1)), "That is one copy each. In a ring each worker sends 2 (n − 1) parts of n."),
        (workers / (workers - 1), "Nearly: a ring has n − 1 steps, not n."),
        (steps, f"That is every step. How often do workers meet that take {steps:g} steps alone?"),
        (2, "Twice too many. How many of LayUp's batches are followed by an exchange at all?"),
    ]
    hints = [hint for wrong, hint in mistakes if abs(ratio / wrong - 1) <= 0.02]
    return hints[0] if hints else "Bytes of all weights, times how often they are sent, times by how many."


def _check_traffic(answer: Any, workers: float, weights: float, batches: float, steps: float) -> Verdict:
    """Check exercise 11.1, in which the student predicts the traffic of synchronous SGD, local SGD and LayUp.

    The answer is a dict of the gigabytes that all workers send, with the keys "sync", "local" and "layup". It passes if
    each number is within 2% of the correct value.
    """
    expected = f"gigabytes that all {workers:g} workers together put, for 'sync', 'local' and 'layup', to within 2 %"
    correct = _gigabytes_sent(workers, weights, batches, steps)
    if not isinstance(answer, dict) or set(answer) != set(correct) or not all(map(is_number, answer.values())):
        return Verdict(False, expected, f"{answer!r}", "Give a dict with three numbers: 'sync', 'local' and 'layup'.")

    yours = ", ".join(f"{name} {value:,.6g}" for name, value in answer.items())
    for name, gigabytes in correct.items():
        ratio = answer[name] / gigabytes
        if abs(ratio - 1) <= 0.02:
            continue
        hint = _traffic_hint(ratio, workers, steps)
        if ratio == 0:
            hint = "Not waiting is not the same as not sending: who puts nothing has learnt from nobody."
        return Verdict(False, expected, yours, f"Look at '{name}'. {hint}")
    return Verdict(True, expected, yours)


# -- 11.2 --------------------------------------------------------------------------------------------------------------
class BigramModel(nn.Module):
    """A bigram model over 8 tokens that predicts each token's successor. It maps tokens [B, T] to logits [B, T, 8]."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Parameter(3 * torch.eye(8).roll(1, dims=1))

    def forward(self, tokens: Tensor) -> Tensor:
        return F.embedding(tokens, self.table)


def _check_perplexity(answer: Any) -> Verdict:
    """Check exercise 11.2, in which the student computes a language model's perplexity in batches.

    The answer is a function ``(model, sequences, batch_size)``. It passes if it returns the perplexity of the whole
    dataset to within 0.1%, regardless of the batch size.

    One of the three batch sizes tested leaves a partial last batch. About half of the sequences count upward, as the
    model predicts, and the rest are random.
    """
    expected = "exp of the mean loss over all characters, the same for each batch size"
    if not callable(answer):
        return Verdict(False, expected, f"{answer!r}, which is no function", "Hand over the function itself.")

    model = BigramModel()
    generator = torch.Generator().manual_seed(0)
    ordered = (torch.randint(8, (50, 1), generator=generator) + torch.arange(9)) % 8
    is_ordered = torch.rand(50, 1, generator=generator) < 0.5
    sequences = torch.where(is_ordered, ordered, torch.randint(8, (50, 9), generator=generator))
    with torch.no_grad():
        losses = [float(language_model_loss(model, sequence[None])) for sequence in sequences]

    correct = math.exp(sum(losses) / 50)
    by_size = {size: float(answer(model, sequences, size)) for size in (50, 10, 7)}
    yours = ", ".join(f"{value:.2f} in batches of {size}" for size, value in by_size.items())
    if all(abs(value - correct) < 1e-3 * correct for value in by_size.values()):
        return Verdict(True, expected, yours)

    if abs(by_size[50] - correct) > 1e-3 * correct:
        hint = "Even all rows in one batch are wrong. "
        if abs(by_size[50] - math.log(correct)) < 1e-3:
            hint += "That is the loss itself."
        elif abs(by_size[50] - 2 ** math.log(correct)) < 1e-3:
            hint += "The loss is in nats, not in bits: e, not 2."
        else:
            hint += "Each row counts once: take the loss of all of them, then exp."
    elif abs(by_size[10] - correct) > 1e-3 * correct:
        hint = "Equal batches already disagree. Accuracies may be averaged; is exp of a mean the mean of the exps?"
    else:
        hint = "Equal batches agree now. In batches of 7 the last one has a single row: does it count like the others?"
    return Verdict(False, expected, yours, hint)


# -- 11.3 --------------------------------------------------------------------------------------------------------------
LINK = Link(bandwidth=1e9)  # Between neighbors in the ring.
BATCH_SECONDS = 0.25
MAX_WAIT = 0.1  # As a fraction of the total time.
RING_WORKERS = 8
MODEL_BYTES = 124_000_000 * 4


def _wait_fraction(steps: float) -> float:
    """Return the fraction of time that local SGD spends in all-reduce, with ``steps`` local steps per round."""
    all_reduce_seconds = LINK.all_reduce_time(MODEL_BYTES, RING_WORKERS)
    return all_reduce_seconds / (all_reduce_seconds + steps * BATCH_SECONDS)


def _check_local_steps(answer: Any) -> Verdict:
    """Check exercise 11.3, in which the student chooses how often local SGD synchronizes.

    The answer is the number of local steps between all-reduces. It passes if it is the smallest for which communication
    takes at most 10% of the time.
    """
    expected = f"the smallest whole number of steps H with which local SGD waits {MAX_WAIT:.0%} of its time at most"
    if not is_number(answer) or not 1 <= answer < math.inf or answer != int(answer):
        return Verdict(
            False, expected, f"{answer!r}, which is no number of steps", "Give one whole number, at least 1."
        )
    yours = f"H = {answer:g}: {_wait_fraction(answer):.1%} of the time is the wire's"
    if _wait_fraction(answer) > MAX_WAIT:
        hint = "Too much. How long does one all-reduce take, and how many batches make nine times that?"
        return Verdict(False, expected, yours, hint)
    if _wait_fraction(answer - 1) <= MAX_WAIT:
        hint = f"Allowed, but fewer steps would be, too: at H = {answer - 1:g} it is {_wait_fraction(answer - 1):.1%}. "
        hint += "The wire's share is of the whole time, and all links of the ring send at once."
        return Verdict(False, expected, yours, hint)
    return Verdict(True, expected, f"{yours}; one step fewer, and it is {_wait_fraction(answer - 1):.1%}")


TRAFFIC_PARAMETERS = {
    "workers": Asked("by {:g} workers", 8, (16,)),
    "weights": Asked("with {:g} million weights", 124, (350, 770)),
    "batches": Asked("{:,g} batches each", 1_000, (2_000,)),
    "steps": Asked("{:g} steps alone", 50, (20,)),
}
EXERCISES = [
    Exercise("11.1", "What will it put?", "predict", 10, _check_traffic, asked=TRAFFIC_PARAMETERS),
    Exercise("11.2", "A perplexity that depends on the batch size", "repair", 20, _check_perplexity),
    Exercise("11.3", "As often as the wire allows", "design", 15, _check_local_steps, graded=False),
]
