"""Benchmark settings and exercise checks for lesson 11: a language model."""

from __future__ import annotations

import math
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...methods import DiLoCo, LayUp, LocalSGD, Method, SyncSGD
from ...runtime.transport import Link
from ...tasks import language_model_loss
from ..exercise import Asked, Exercise, is_number
from .checking import Problem, expects, is_within, require_function, require_numbers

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
        (1 / 4, "You counted parameters instead of bytes. A float32 has four bytes."),
        (1 / workers, "That is the volume of one worker. Give the total over all workers."),
        (1 / 2, "That is half. A ring has two phases, and a gossip message is answered with a reply of equal size."),
        (workers / 2, "That sends every gradient whole to every other worker. A ring sends it in parts of size 1/n."),
        (workers / (2 * (workers - 1)), "That is one copy per worker. In a ring, each worker sends 2(n − 1)/n copies."),
        (workers / (workers - 1), "Almost: each phase of a ring all-reduce has n − 1 steps, not n."),
        (steps, f"That is an all-reduce at every step. How many are needed with {steps:g} local steps per round?"),
        (2, "That is twice the volume. Count each message once. In what fraction of steps does LayUp gossip?"),
    ]
    hints = [hint for wrong, hint in mistakes if is_within(ratio, wrong, 0.02)]
    return hints[0] if hints else "Multiply the model's size in bytes by the number of copies that are sent."


@expects(
    lambda workers, weights, batches, steps: (
        f"the gigabytes that all {workers:g} workers send in total, for 'sync', 'local' and 'layup', within 2%"
    )
)
def _check_traffic(answer: Any, workers: float, weights: float, batches: float, steps: float) -> str:
    """Check exercise 11.1, in which the student predicts the traffic of synchronous SGD, local SGD and LayUp.

    The answer is a dict of the gigabytes that all workers send, with the keys "sync", "local" and "layup". It passes if
    each number is within 2% of the correct value.
    """
    correct = _gigabytes_sent(workers, weights, batches, steps)
    require_numbers(answer, correct, "Give a dict with three numbers: 'sync', 'local' and 'layup'.")

    yours = ", ".join(f"{name} {value:,.6g}" for name, value in answer.items())
    for name, gigabytes in correct.items():
        ratio = answer[name] / gigabytes
        if abs(ratio - 1) <= 0.02:
            continue
        hint = _traffic_hint(ratio, workers, steps)
        if ratio == 0:
            hint = "Not waiting is not the same as not sending. Asynchronous workers still exchange their weights."
        raise Problem(yours, f"Check '{name}'. {hint}")
    return yours


# -- 11.2 --------------------------------------------------------------------------------------------------------------
class BigramModel(nn.Module):
    """A bigram model over 8 tokens that predicts each token's successor. It maps tokens [B, T] to logits [B, T, 8]."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Parameter(3 * torch.eye(8).roll(1, dims=1))

    def forward(self, tokens: Tensor) -> Tensor:
        return F.embedding(tokens, self.table)


@expects("the exponential of the mean loss over all tokens, for any batch size")
def _check_perplexity(answer: Any) -> str:
    """Check exercise 11.2, in which the student computes a language model's perplexity in batches.

    The answer is a function ``(model, sequences, batch_size)``. It passes if it returns the perplexity of the whole
    dataset to within 0.1%, regardless of the batch size.

    One of the three batch sizes tested leaves a partial last batch. About half of the sequences count upward, as the
    model predicts, and the rest are random.
    """
    require_function(answer, "Submit the function: perplexity.")

    model = BigramModel()
    generator = torch.Generator().manual_seed(0)
    ordered = (torch.randint(8, (50, 1), generator=generator) + torch.arange(9)) % 8
    is_ordered = torch.rand(50, 1, generator=generator) < 0.5
    sequences = torch.where(is_ordered, ordered, torch.randint(8, (50, 9), generator=generator))
    with torch.no_grad():
        losses = [float(language_model_loss(model, sequence[None])) for sequence in sequences]

    correct = math.exp(sum(losses) / 50)
    by_size = {size: float(answer(model, sequences, size)) for size in (50, 10, 7)}
    yours = ", ".join(f"{value:.2f} with batch size {size}" for size, value in by_size.items())
    if all(is_within(value, correct, 1e-3) for value in by_size.values()):
        return yours

    if abs(by_size[50] - correct) > 1e-3 * correct:
        hint = "The result is wrong even with all sequences in one batch. "
        if abs(by_size[50] - math.log(correct)) < 1e-3:
            hint += "You returned the loss itself instead of its exponential."
        elif abs(by_size[50] - 2 ** math.log(correct)) < 1e-3:
            hint += "The loss is in nats, not bits, so the base is e, not 2."
        else:
            hint += "Average the loss over all sequences, then apply exp."
    elif abs(by_size[10] - correct) > 1e-3 * correct:
        hint = "Accuracies can be averaged over batches, but the mean of exponentials is not exp of the mean."
    else:
        hint = "Equal batches work. With batch size 7, the last batch has a single sequence. What is its weight?"
    raise Problem(yours, hint)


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


@expects(f"the smallest number of local steps H for which all-reduces take at most {MAX_WAIT:.0%} of the time")
def _check_local_steps(answer: Any) -> str:
    """Check exercise 11.3, in which the student chooses how often local SGD synchronizes.

    The answer is the number of local steps between all-reduces. It passes if it is the smallest for which communication
    takes at most 10% of the time.
    """
    if not is_number(answer) or not 1 <= answer < math.inf or answer != int(answer):
        raise Problem(f"{answer!r}, which is not a number of steps", "Give one positive integer.")
    wait = _wait_fraction(answer)
    wait_with_fewer = _wait_fraction(answer - 1)
    yours = f"H = {answer:g}: all-reduces take {wait:.1%} of the time"
    if wait > MAX_WAIT:
        hint = "That is too much. How long does one all-reduce take, and how many steps take nine times as long?"
        raise Problem(yours, hint)
    if wait_with_fewer <= MAX_WAIT:
        hint = f"Fewer steps also meet the limit: H = {answer - 1:g} gives {wait_with_fewer:.1%}. "
        hint += "The limit is a fraction of the total time, and all links of the ring send at once."
        raise Problem(yours, hint)
    return f"{yours}; with one step fewer, {wait_with_fewer:.1%}"


TRAFFIC_PARAMETERS = {
    "workers": Asked("by {:g} workers", 8, (16,), is_integer=True),
    "weights": Asked("with {:g} million parameters", 124, (350, 770)),
    "batches": Asked("{:,g} steps each", 1_000, (2_000,), is_integer=True),
    "steps": Asked("{:g} local steps", 50, (20,), is_integer=True),
}
EXERCISES = [
    Exercise("11.1", "Predict the communication volume", "predict", 10, _check_traffic, asked=TRAFFIC_PARAMETERS),
    Exercise("11.2", "Fix a perplexity computation", "repair", 20, _check_perplexity),
    Exercise("11.3", "Choose the number of local steps", "design", 15, _check_local_steps, graded=False),
]
