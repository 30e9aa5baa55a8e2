"""Lesson 08, gossip: a task in which workers pull at one weight, and the checks of the exercises."""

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

# -- what the lesson runs ----------------------------------------------------------------------------------------------


def _zero() -> nn.Module:
    line = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(line.weight)
    return line


def _pull(module: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
    """Half of the squared distance between the weight and what these rows want it to be."""
    wanted = batch[0]
    weight: Tensor = module(torch.ones_like(wanted))
    return (weight - wanted).square().mean() / 2


def tug_of_war(workers: int) -> Task:
    """One weight, 0 at first.  Worker 0's rows want it to be 1, those of the others 0: where it settles is worker 0's
    share in the mean model."""
    owner = torch.arange(workers).repeat_interleave(100)  # as labels, which the shards are sorted by
    rows = (owner == 0).float()[:, None], owner
    return Task(_zero, rows, rows, _pull, name="tug of war", skew=1.0)


# -- 08.1 --------------------------------------------------------------------------------------------------------------
def _lost_message(answer: Any, x0: float, x1: float, x2: float) -> Verdict:
    """Push-sum: worker 0 sends to 1, then 1 sends to 2, which is lost; where do they agree?"""
    asked, start = "the number on which the three agree in the end, to within 0.02", [x0, x1, x2]
    if not is_number(answer):
        return Verdict(False, asked, f"{answer!r}, which is no number", "Give one number, such as 4.5.")
    gossip = Gossip("push-sum", "complete", 3, delay=0, lost=2, start=start)
    for pair in ((0, 1), (1, 2)):
        gossip.step(pair)
    values, masses, _, true, _ = gossip.state()
    if abs(answer - true) <= 0.02:
        return Verdict(True, asked, f"{answer:g}")
    if abs(answer - sum(start) / 3) <= 0.02:
        hint = "That is the mean of the starts. What was in the lost message, besides a number?"
    elif abs(answer - sum(m * x for m, x in zip(masses, values)) / 3) <= 0.02:
        hint = "You divided by three workers. How much mass is left among them?"
    elif abs(answer - sum(values) / 3) <= 0.02:
        hint = "That is the plain mean of what they hold after the loss. Do all three count the same?"
    else:
        hint = "Write down each worker's number and mass after each message. Who sends keeps half of its mass."
    return Verdict(False, asked, f"{answer:g}", hint)


# -- 08.2 --------------------------------------------------------------------------------------------------------------
ROWS = [600, 200, 100, 100]


def _weighted(answer: Any) -> Verdict:
    """(receive, settle): an exchange that keeps the sum weighted by rows, also when the sender trains meanwhile."""
    asked = "rows_x·x + rows_y·y is the same after an exchange, what is trained meanwhile is added, and all agree"
    if not (isinstance(answer, (tuple, list)) and len(answer) == 2 and all(map(callable, answer))):
        return Verdict(False, asked, f"{answer!r}", "Hand over both functions: (receive, settle).")
    receive, settle = answer
    for trained in (0.0, 0.5):
        y, reply = receive(1.0, 0.0, 600, 200)
        x = settle(1.0 + trained, reply)
        before, after = 600 * (1.0 + trained), 600 * x + 200 * y
        if abs(after - before) < 1e-6:
            continue
        yours = f"600 rows at 1 meet 200 rows at 0: 600·x + 200·y should be {before:g} and is {after:g}"
        if trained:
            yours += f", if x has moved on by {trained:g} before the answer is there"
            hint = "What x's worker has trained meanwhile must not be undone. Which answer is still right then?"
        elif abs(x - 1) < 1e-9:
            hint = "Only one side moves. What the receiver gains, weighted by rows, the sender has to give."
        else:
            hint = "Who has more rows should move less. Where is the midpoint weighted by rows?"
        return Verdict(False, asked, yours, hint)
    numbers = _talk(receive, settle)
    apart = max(numbers) - min(numbers)
    if apart > 1e-3:
        return Verdict(
            False, asked, f"the sum is kept, but after 200 exchanges four workers are still {apart:.2g} apart",
            "An exchange in which nobody moves, or both trade places, keeps everything, too. They are to meet.",
        )  # fmt: skip
    return Verdict(True, asked, f"four workers with {ROWS} rows agree on {numbers[0]:.3f}, as they should")


def _talk(receive: Callable[..., Any], settle: Callable[..., Any]) -> list[float]:
    """What four workers hold after 200 exchanges of random pairs; worker 0 begins at 1, the others at 0."""
    numbers, draw = [1.0, 0.0, 0.0, 0.0], random.Random(0)
    for _ in range(200):
        i, j = draw.sample(range(4), 2)
        numbers[j], reply = receive(numbers[i], numbers[j], ROWS[i], ROWS[j])
        numbers[i] = settle(numbers[i], reply)
    return [float(number) for number in numbers]


# -- 08.3 --------------------------------------------------------------------------------------------------------------
WORKERS, NEIGHBOURS, MOST = 16, 3, 40


def _graph(answer: Any) -> Verdict:
    """A graph of 16 workers with at most 3 neighbours each on which pair averages are quick."""
    asked = (
        f"{WORKERS} workers with at most {NEIGHBOURS} neighbours each; a hundredth of the differences is left after at "
        f"most {MOST} exchanges a worker"
    )
    cables = {frozenset((i, j)) for i, peers in enumerate(peers_of(answer, WORKERS)) for j in peers}
    most = max(sum(i in cable for cable in cables) for i in range(WORKERS))
    needed = exchanges_to_agree(answer, WORKERS)
    yours = f"up to {most} neighbours, {needed:.0f} exchanges"
    if most > NEIGHBOURS:
        return Verdict(False, asked, yours, "Too many neighbours for one worker. Spread the edges.")
    if needed <= MOST:
        return Verdict(True, asked, yours)
    hint = "News goes from neighbour to neighbour. How many hops are there between those farthest apart?"
    return Verdict(False, asked, yours, hint)


ASKED = {
    "x0": Asked("worker 0's is {:g}", 6, (8, 9, 10)),
    "x1": Asked("worker 1's is {:g}", 0),
    "x2": Asked("worker 2's is {:g}", 3, (5,)),
}
EXERCISES = [
    Exercise("08.1", "A message is lost", "predict", 10, _lost_message, asked=ASKED),
    Exercise("08.2", "Who has more rows counts more", "repair", 25, _weighted),
    Exercise("08.3", "Three neighbours each", "design", 20, _graph, graded=False),
]
