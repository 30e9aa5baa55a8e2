"""A toy task for lesson 09 that counts how many of each worker's steps reach the averaged model.

The model learns nothing. It has one vote counter per worker, and each batch adds 1 to that worker's counter in the
worker's own replica. The counters of the averaged model then show how the exchange rule weights each worker's steps.
"""

from collections import Counter
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from minilayup.course.lessons.checking import simulate
from minilayup.methods import Method
from minilayup.runtime.comm.transport import Link
from minilayup.task import Task
from minilayup.trainer.results.result import Result


class Votes(nn.Module):
    """A model with one parameter per worker that counts its SGD steps ("votes"), initialized to zero."""

    def __init__(self, candidates: int) -> None:
        super().__init__()
        self.votes = nn.Parameter(torch.zeros(candidates))

    def forward(self, candidate: Tensor) -> Tensor:
        return self.votes[candidate]


def ballot(workers: int) -> Task:
    """Return a task in which each SGD step of worker i adds 1 to ``votes[i]`` at learning rate 1.

    Worker i's shard consists of one sample, the index i.
    """
    indices = torch.arange(workers)
    return Task(
        lambda: Votes(workers), (indices, indices), (indices, indices), _negative_votes, name="ballot", skew=1.0
    )


def _negative_votes(module: nn.Module, batch: Any) -> Tensor:
    votes: Tensor = module(batch[0])
    return -votes.mean()


def hold(
    method: Method, slow: Mapping[Any, float], samples: int = 1_200, seed: int = 0, link: Link | None = None
) -> Result:
    """Train a method on the step-counting `ballot` task, with batch size 1 on the virtual clock.

    Args:
        method: The training method.
        slow: The slowdown factor of each straggler, by worker index.
        samples: The total number of steps over all workers.
        seed: The random seed.
        link: The simulated network link between workers.
    """
    return simulate(
        ballot(method.workers),
        method,
        lr=1.0,
        samples=samples,
        batch_size=1,
        slow=slow,
        seed=seed,
        link=link,
        trace=True,
    )


def made(run: Result) -> list[int]:
    """Return the number of steps that each worker took in a run on the `ballot` task."""
    steps = Counter(event.worker for event in run.trace.events("write"))
    return [steps[worker] for worker in range(run.workers)]


def counted(run: Result) -> list[float]:
    """Return the effective number of each worker's steps in the averaged model of a run on the `ballot` task.

    A step in one of n replicas moves their average by 1/n, so the votes are multiplied by n. The result equals `made`
    if the exchange rule weights all steps equally.
    """
    votes: Tensor = run.model.votes.detach()  # type: ignore[operator]
    return [run.workers * float(count) for count in votes]
