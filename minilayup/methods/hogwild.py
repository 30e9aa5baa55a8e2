"""Hogwild!: several threads, one replica, no locks."""

from dataclasses import dataclass

from .. import core
from ..errors import choose, positive_int
from ..runtime.method import Method
from ..runtime.run import Run
from ..runtime.scheduling.threads import Program
from .adapter import adapt


@dataclass(frozen=True)
class Hogwild(Method):
    """Lock-free asynchronous SGD: workers concurrently read shared weights, compute gradients and apply them.

    This is Algorithm 1 of Recht, Ré, Wright and Niu 2011 (arXiv 1106.5730). The paper's analysis assumes sparse
    gradients. Deep networks have dense gradients, so the effect to study here is staleness.

    Args:
        workers: Number of threads that share the replica.
        update: "block" updates the whole model after the backward pass, as in the paper. "layer" updates each layer
            during the backward pass.
        weights: Weights for the backward pass: "live" (the newest) or "stashed" (those of the forward pass).
    """

    workers: int = 2
    update: str = "block"
    weights: str = "live"

    def __post_init__(self) -> None:
        positive_int("workers", self.workers)
        choose("update", self.update, ("layer", "block"))
        choose("weights", self.weights, ("live", "stashed"))

    @property
    def replicas(self) -> int:
        return 1

    def programs(self, run: Run) -> list[Program]:
        workers = core.hogwild(adapt(run, self), self.update, self.weights)
        return [Program(i, worker) for i, worker in enumerate(workers)]
