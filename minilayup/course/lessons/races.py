"""The experiment of lesson 03 that counts the lost and stale updates of a real training run."""

from typing import Any

from torch import Tensor, nn

from ...task import Task
from ...trainer.results.result import Result
from .checking import flatten

LR = 2.0**-20  # A power of two keeps the weights of a `countable` task exact for up to 2**24 updates.


def countable(task: Task) -> Task:
    """Return a variant of a task whose weights count the updates applied to them.

    The variant does the same computation, but every weight starts at zero and has a gradient of exactly one. After
    training with learning rate `LR`, each weight equals ``-LR`` times the number of updates that reached it.
    """

    def model() -> nn.Module:
        module: nn.Module = task.model()
        for parameter in module.parameters():
            nn.init.zeros_(parameter)
        return module

    def loss(module: nn.Module, batch: Any) -> Tensor:
        total: Tensor = sum(parameter.sum() for parameter in module.parameters())  # type: ignore[assignment]
        return total + 0 * task.loss(module, batch)

    return Task(model, task.train, task.test, loss, name=f"{task.name}, countable")


def lost_updates(run: Result) -> float:
    """Return the fraction of element updates that were lost in a run on a `countable` task."""
    weights = flatten(run.model.parameters()).detach().double()
    return 1 - (weights.mean().item() / -LR) / run.updates


def stale_share(run: Result) -> float:
    """Return the fraction of a run's updates with a staleness of at least 1."""
    staleness = run.staleness()
    return 1 - staleness[0] / sum(staleness.values())
