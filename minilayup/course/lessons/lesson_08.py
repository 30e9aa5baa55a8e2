"""A toy task and exercise checks for lesson 08: gossip."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from ...task import Task
from ...topology import peers_of
from ..exercise import Asked, Exercise, Verdict, is_number
from ..figures.gossip_steps import Gossip, exchanges_to_agree

# -- Experiments -------------------------------------------------------------------------------------------------------


def _zero_model() -> nn.Module:
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model


def _quadratic_loss(module: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
    """Return half the mean squared distance between the model's single weight and the batch's targets."""
    targets = batch[0]
    weight: Tensor = module(torch.ones_like(targets))
    return (weight - targets).square().mean() / 2


def tug_of_war(workers: int) -> Task:
    """Return a task whose single weight converges to worker 0's share of the averaged model.

    The weight starts at 0. The samples of worker 0 pull it toward 1, and those of all other workers toward 0.
    """
    owner = torch.arange(workers).repeat_interleave(100)  # Serves as the label, by which shards are sorted.
    samples = (owner == 0).float()[:, None], owner
    return Task(_zero_model, samples, samples, _quadratic_loss, name="tug of war", skew=1.0)


# -- 08.1 --------------------------------------------------------------------------------------------------------------
def _check_lost_message(answer: Any, x0: float, x1: float, x2: float) -> Verdict:
    """Check exercise 08.1, in which the student predicts the result of push-sum after a lost message.

    Three workers start at ``x0``, ``x1`` and ``x2``. Worker 0 sends to worker 1, whose message to worker 2 is then
    lost. The answer is the value to which they converge. It passes within 0.02 of the simulated value.
    """
    expected = "the number on which the three agree in the end, to within 0.02"
    start = [x0, x1, x2]
    if not is_number(answer):
        return Verdict(False, expected, f"{answer!r}, which is no number", "Give one number, such as 4.5.")

    gossip = Gossip("push-sum", "complete", 3, delay=0, lost=2, start=start)
    for pair in ((0, 1), (1, 2)):
        gossip.step(pair)

    state = gossip.state()
    if abs(answer - state.mean) <= 0.02:
        return Verdict(True, expected, f"{answer:g}")

    if abs(answer - sum(start) / 3) <= 0.02:
        hint = "That is the mean of the starts. What was in the lost message, besides a number?"
    elif abs(answer - sum(mass * x for mass, x in zip(state.weights, state.values)) / 3) <= 0.02:
        hint = "You divided by three workers. How much mass is left among them?"
    elif abs(answer - sum(state.values) / 3) <= 0.02:
        hint = "That is the plain mean of what they hold after the loss. Do all three count the same?"
    else:
        hint = "Write down each worker's number and mass after each message. Who sends keeps half of its mass."
    return Verdict(False, expected, f"{answer:g}", hint)


# -- 08.2 --------------------------------------------------------------------------------------------------------------
SHARD_SIZES = [600, 200, 100, 100]


def _check_weighted_exchange(answer: Any) -> Verdict:
    """Check exercise 08.2, in which the student implements pairwise averaging weighted by shard size.

    The answer is a pair of functions: ``receive`` updates the receiver, and ``settle`` applies the reply to the sender.
    To pass, repeated exchanges must bring four workers to the same value.

    The exchange must conserve the weighted sum, even if the sender trains while it waits for the reply.
    """
    expected = "rows_x·x + rows_y·y is the same after an exchange, what is trained meanwhile is added, and all agree"
    if not (isinstance(answer, (tuple, list)) and len(answer) == 2 and all(map(callable, answer))):
        return Verdict(False, expected, f"{answer!r}", "Hand over both functions: (receive, settle).")

    receive, settle = answer
    for local_step in (0.0, 0.5):
        y, reply = receive(1.0, 0.0, 600, 200)
        x = settle(1.0 + local_step, reply)
        before = 600 * (1.0 + local_step)
        after = 600 * x + 200 * y
        if abs(after - before) < 1e-6:
            continue
        yours = f"600 rows at 1 meet 200 rows at 0: 600·x + 200·y should be {before:g} and is {after:g}"
        if local_step:
            yours += f", if x has moved on by {local_step:g} before the answer is there"
            hint = "What x's worker has trained meanwhile must not be undone. Which answer is still right then?"
        elif abs(x - 1) < 1e-9:
            hint = "Only one side moves. What the receiver gains, weighted by rows, the sender has to give."
        else:
            hint = "Who has more rows should move less. Where is the midpoint weighted by rows?"
        return Verdict(False, expected, yours, hint)

    values = _simulate_exchanges(receive, settle)
    spread = max(values) - min(values)
    if spread > 1e-3:
        return Verdict(
            False,
            expected,
            f"the sum is kept, but after 200 exchanges four workers are still {spread:.2g} apart",
            "An exchange in which nobody moves, or both trade places, keeps everything, too. They are to meet.",
        )
    return Verdict(True, expected, f"four workers with {SHARD_SIZES} rows agree on {values[0]:.3f}, as they should")


def _simulate_exchanges(receive: Callable[..., Any], settle: Callable[..., Any]) -> list[float]:
    """Return the values of four workers after 200 random pairwise exchanges, starting from [1, 0, 0, 0]."""
    values = [1.0, 0.0, 0.0, 0.0]
    rng = random.Random(0)
    for _ in range(200):
        i, j = rng.sample(range(4), 2)
        values[j], reply = receive(values[i], values[j], SHARD_SIZES[i], SHARD_SIZES[j])
        values[i] = settle(values[i], reply)
    return [float(value) for value in values]


# -- 08.3 --------------------------------------------------------------------------------------------------------------
WORKERS = 16
MAX_DEGREE = 3
MAX_EXCHANGES = 40


def _check_graph(answer: Any) -> Verdict:
    """Check exercise 08.3, in which the student designs a communication graph for 16 workers.

    The answer is the graph. It passes if no worker has more than three neighbors and pairwise averaging shrinks the
    differences between replicas to 1% within `MAX_EXCHANGES` exchanges per worker.
    """
    expected = (
        f"{WORKERS} workers with at most {MAX_DEGREE} neighbours each; "
        "a hundredth of the differences is left after at "
        f"most {MAX_EXCHANGES} exchanges a worker"
    )
    edges = {frozenset((i, j)) for i, peers in enumerate(peers_of(answer, WORKERS)) for j in peers}
    degree = max(sum(i in edge for edge in edges) for i in range(WORKERS))
    needed = exchanges_to_agree(answer, WORKERS)
    yours = f"up to {degree} neighbours, {needed:.0f} exchanges"
    if degree > MAX_DEGREE:
        return Verdict(False, expected, yours, "Too many neighbours for one worker. Spread the edges.")
    if needed <= MAX_EXCHANGES:
        return Verdict(True, expected, yours)

    hint = "News goes from neighbour to neighbour. How many hops are there between those farthest apart?"
    return Verdict(False, expected, yours, hint)


CONSENSUS_PARAMETERS = {
    "x0": Asked("worker 0's is {:g}", 6, (8, 9, 10)),
    "x1": Asked("worker 1's is {:g}", 0),
    "x2": Asked("worker 2's is {:g}", 3, (5,)),
}
EXERCISES = [
    Exercise("08.1", "A message is lost", "predict", 10, _check_lost_message, asked=CONSENSUS_PARAMETERS),
    Exercise("08.2", "Who has more rows counts more", "repair", 25, _check_weighted_exchange),
    Exercise("08.3", "Three neighbours each", "design", 20, _check_graph, graded=False),
]
