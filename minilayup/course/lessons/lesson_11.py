"""Exercise checks for lesson 11: a language model."""

import math
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...runtime.comm.transport import Link
from ...tasks import language_model_loss
from ..exercise import Asked, Exercise
from .checking import Problem, expects, find_hint, is_count, is_within, require_form, require_function, require_numbers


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


def _traffic_hint(name: str, ratios: dict[str, float], workers: float, steps: float) -> str:
    """Return a hint for the incorrect volume of one method, given each method's ratio to its correct volume."""
    ratio = ratios[name]
    mistakes = [
        (0, "Not waiting is not the same as not sending. The workers of every method exchange data."),
        (1 / 4, "That is a quarter, as if a parameter had one byte. A float32 has four bytes."),
        (1 / workers, "That is the volume of one worker. Give the total over all workers."),
    ]
    hint = "It is too high." if ratio > 1 else "It is too low."
    if all(is_within(other, ratio, 0.04) for other in ratios.values()):
        hint += (
            " All three numbers are off by the same factor. They have in common the model's size, the number of "
            "steps and the unit, which is 1 GB = 10⁹ bytes."
        )
    elif name == "layup":
        mistakes += [
            (1 / 2, "That is half. A gossip message is answered with a reply of equal size."),
            (2, "That is twice the volume, as if each worker gossiped in every step."),
        ]
    else:
        mistakes += [
            (1 / 2, "That is half, or the volume of one of the ring's two phases."),
            (workers / 2, "That sends the whole model to every other worker. A ring sends it in parts of size 1/n."),
            (workers / (2 * (workers - 1)), "That is one copy per worker. In a ring, each sends 2(n − 1)/n copies."),
            (workers / (workers - 1), "Almost: each phase of a ring all-reduce has n − 1 steps, not n."),
            (steps, f"That is {steps:g} times the volume. A round of local steps has only one all-reduce."),
        ]
    return find_hint(mistakes, lambda wrong: is_within(ratio, wrong, 0.02), hint)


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
    ratios = {name: answer[name] / gigabytes for name, gigabytes in correct.items()}
    for name, ratio in ratios.items():
        if not is_within(ratio, 1, 0.02):
            raise Problem(yours, f"Check '{name}'. {_traffic_hint(name, ratios, workers, steps)}")
    return yours


# -- 11.2 --------------------------------------------------------------------------------------------------------------
class BigramModel(nn.Module):
    """A bigram model over 8 tokens that predicts each token's successor. It maps tokens [B, T] to logits [B, T, 8]."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Parameter(3 * torch.eye(8).roll(1, dims=1))

    def forward(self, tokens: Tensor) -> Tensor:
        return F.embedding(tokens, self.table)


def _evaluate(answer: Any, sequences: Tensor, batch_size: int) -> float:
    """Return the perplexity that a student's function computes, and raise `Problem` if it exceeds the batch size."""

    def require_batch(module: nn.Module, inputs: Any, logits: Tensor) -> None:
        if (count := logits.shape[:-2].numel()) > batch_size:
            hint = "A real test set does not fit in memory, so the model may get at most batch_size sequences at once."
            raise Problem(f"the model got {count} sequences at once with batch size {batch_size}", hint)

    model = BigramModel()
    model.register_forward_hook(require_batch)
    value = answer(model, sequences, batch_size)
    try:
        return float(value.detach() if isinstance(value, Tensor) else value)
    except TypeError, ValueError, RuntimeError:
        raise Problem(f"a function that returns {value!r}", "Return the perplexity as one number.") from None


@expects("the exponential of the mean loss over all tokens, computed batch by batch, for any batch size")
def _check_perplexity(answer: Any) -> str:
    """Check exercise 11.2, in which the student computes a language model's perplexity in batches.

    The answer is a function ``(model, sequences, batch_size)``. It passes if it returns the perplexity of the whole
    dataset to within 0.1%, regardless of the batch size, and never passes a larger batch to the model.

    One of the three batch sizes tested leaves a partial last batch. About half of the sequences count upward, as the
    model predicts, and the rest are random.
    """
    require_function(answer, "Submit the function: perplexity.")

    generator = torch.Generator().manual_seed(0)
    ordered = (torch.randint(8, (50, 1), generator=generator) + torch.arange(12)) % 8
    is_ordered = torch.rand(50, 1, generator=generator) < 0.5
    sequences = torch.where(is_ordered, ordered, torch.randint(8, (50, 12), generator=generator))
    correct = language_model_loss(BigramModel(), sequences).exp().item()

    by_size = {size: _evaluate(answer, sequences, size) for size in (50, 10, 7)}
    yours = ", ".join(f"{value:.3f} with batch size {size}" for size, value in by_size.items())
    if all(is_within(value, correct, 1e-3) for value in by_size.values()):
        return yours

    if not is_within(by_size[50], correct, 1e-3):
        hint = "The result is wrong even with all sequences in one batch. "
        if abs(by_size[50] - math.log(correct)) < 1e-3:
            hint += "You returned the loss itself instead of its exponential."
        elif abs(by_size[50] - 2 ** math.log(correct)) < 1e-3:
            hint += "The loss is in nats, not bits, so the base is e, not 2."
        else:
            hint += "In that case, the exercise's original function gives the right result."
    elif not is_within(by_size[10], correct, 1e-3):
        hint = "One batch works, but five equal batches do not. Follow each batch's loss into the result."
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
    require_form(answer, is_count(answer), "Give one positive integer.", kind="a number of steps")
    wait = _wait_fraction(answer)
    wait_with_fewer = _wait_fraction(answer - 1)
    yours = f"H = {answer:g}: all-reduces take {wait:.1%} of the time"
    if wait > MAX_WAIT:
        hint = "That is too much. With more local steps per round, the all-reduces take a smaller share."
        raise Problem(yours, hint)
    if wait_with_fewer <= MAX_WAIT:
        hint = f"Fewer steps also meet the limit: H = {answer - 1:g} gives {wait_with_fewer:.1%}."
        raise Problem(f"{yours}, but this H is not the smallest", hint)
    return f"{yours}; with one step fewer, {wait_with_fewer:.1%}"


TRAFFIC_PARAMETERS = {
    "workers": Asked("by {:g} workers", 8, (16,), is_integer=True),
    "weights": Asked("with {:g} million parameters", 124, (350, 770)),
    "batches": Asked("{:,g} steps each", 1_000, (2_000,), is_integer=True),
    "steps": Asked("{:g} local steps", 50, (20,), is_integer=True),
}
EXERCISES = [
    Exercise(
        "11.1",
        "Predict the communication volume",
        "predict",
        10,
        _check_traffic,
        asked=TRAFFIC_PARAMETERS,
        is_plain=True,
    ),
    Exercise("11.2", "Fix a perplexity computation", "repair", 20, _check_perplexity),
    Exercise("11.3", "Choose the number of local steps", "design", 15, _check_local_steps, graded=False, is_plain=True),
]
