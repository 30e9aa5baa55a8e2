"""What lesson 09 counts: how many steps of each worker have got into the mean model.

Nothing is learnt here.  There is a candidate for each worker, and each of its batches adds 1 to that candidate's votes,
in its own replica.  What an exchange rule makes of that is written in the mean model.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from ...methods import Method
from ...rules import SGD
from ...runtime.engines.in_process import Virtual
from ...runtime.results.result import Result
from ...task import Task
from ...train import train
from ...transport import Link


class Votes(nn.Module):
    """One number for each candidate, zero at first."""

    def __init__(self, candidates: int) -> None:
        super().__init__()
        self.votes = nn.Parameter(torch.zeros(candidates))

    def forward(self, candidate: Tensor) -> Tensor:
        return self.votes[candidate]


def ballot(workers: int) -> Task:
    """A task in which worker i's only row says "i", and the gradient adds 1 to ``votes[i]`` at learning rate 1."""
    rows = torch.arange(workers)
    return Task(lambda: Votes(workers), (rows, rows), (rows, rows), _minus_votes, name="ballot", skew=1.0)


def _minus_votes(module: nn.Module, batch: Any) -> Tensor:
    votes: Tensor = module(batch[0])
    return -votes.mean()


def hold(
    method: Method, slow: Mapping[Any, float], samples: int = 1_200, seed: int = 0, link: Link | None = None
) -> Result:
    """Let the workers vote, one sample a batch, on the virtual clock."""
    return train(
        ballot(method.workers), method, samples=samples, batch_size=1, rule=SGD(lr=1.0), engine=Virtual(), slow=slow,
        seed=seed, link=link, progress=False, evaluate_every=10**9,
    )  # fmt: skip


def made(run: Result) -> list[int]:
    """The steps that each worker has made."""
    steps = Counter(event.worker for event in run.trace.events("write"))
    return [steps[worker] for worker in range(run.workers)]


def counted(run: Result) -> list[float]:
    """The steps of each worker that have got into the mean model.

    A step that stays in one of n replicas moves their mean by 1/n: n times the votes is as many as were made, if none
    counts more than another."""
    votes: Tensor = run.model.votes.detach()  # type: ignore[operator]
    return [run.workers * float(count) for count in votes]
