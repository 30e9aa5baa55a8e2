"""SlowMo: local SGD with a slow momentum over the rounds."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from ...errors import number, positive_int
from ...run import Run
from ...threads import Program
from ..base import Method


@dataclass(frozen=True)
class SlowMo(Method):
    """After tau local steps (Wang et al. 2020, arXiv 1910.00643, algorithm 1), with the round's start x, the workers'
    mean m and the learning rate gamma: ``u = beta u + (x - m) / gamma``, ``x -= alpha gamma u``; all go on from x.

    Defaults are those of the code in fairscale.  It advises beta 0 below 4 machines, 0.2 for 4, 0.5 for 8 and 0.6 for
    16, and also takes plain means every 3 steps within a round; here, as in the paper, workers meet at its end only.
    The base method is local SGD; the paper's other one, SGP, is not there.

    Args:
        workers: replicas.
        steps: tau.
        alpha: slow learning rate.
        beta: slow momentum.
    """

    workers: int = 2
    steps: int = 48
    alpha: float = 1.0
    beta: float = 0.5
    synchronous = True

    def __post_init__(self) -> None:
        positive_int("workers", self.workers)
        positive_int("steps", self.steps)
        number("alpha", self.alpha, 0, open_low=True)
        number("beta", self.beta, 0, 1, open_high=True)

    def programs(self, run: Run) -> list[Program]:
        replicas = [run.replica(i) for i in range(self.workers)]
        starts = [run.copy_of(replica) for replica in replicas]
        momenta = [run.zeros_like(replica) for replica in replicas]

        def worker(i: int) -> None:
            view = run.view(replicas[i], run.write, "block")
            for batch in run.rounds(i, self.steps):
                loss = view.forward(batch)
                view.backward(loss)
                if batch.last:
                    gamma = max(run.lr(batch), 1e-12)  # it cancels, but for momentum of other rates
                    means = run.all_reduce(i, replicas[i].flats)
                    for layer, x, u, mean in zip(replicas[i].layers, starts[i], momenta[i], means):
                        u.mul_(self.beta).add_(x - mean, alpha=1 / gamma)
                        x.sub_(u, alpha=self.alpha * gamma)
                        run.overwrite(layer, x)

        return [Program(i, partial(worker, i)) for i in range(self.workers)]
