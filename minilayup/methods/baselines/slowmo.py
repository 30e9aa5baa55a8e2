"""SlowMo: local SGD with an outer ("slow") momentum across averaging rounds."""

from dataclasses import dataclass

from ...errors import number, positive_int
from ...runtime.method import Method, create_programs, create_replicas
from ...runtime.run import Run
from ...runtime.scheduling.threads import Program
from .outer_loop import create_outer_states, take_local_steps


@dataclass(frozen=True)
class SlowMo(Method):
    """Local SGD with slow momentum (Wang et al. 2020, arXiv 1910.00643, Algorithm 1).

    As in the paper, each worker takes tau local steps from x with learning rate gamma. With m the mean of the resulting
    weights, the next round starts from the updated x::

        u = beta * u + (x - m) / gamma
        x -= alpha * gamma * u

    The defaults come from FairScale, which also averages every 3 steps within a round. This implementation follows the
    paper and averages only at the end of a round. The paper's other base method, SGP, is not supported.

    Args:
        workers: Number of workers, each with its own replica.
        steps: Local steps per round, tau.
        alpha: Slow learning rate.
        beta: Slow momentum. FairScale recommends 0 for fewer than 4 nodes, 0.2 for 4, 0.5 for 8 and 0.6 for 16.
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
        replicas = create_replicas(run, self.workers)
        outer = create_outer_states(run, replicas)

        def worker(i: int) -> None:
            for batch in take_local_steps(run, replicas[i], self.steps):
                if batch.last:
                    # Avoid dividing by zero. Gamma cancels out, except in momentum built up at other learning rates.
                    gamma = max(run.lr(batch), 1e-12)
                    means = run.all_reduce(i, replicas[i].flats)
                    for (layer, x, u), mean in zip(outer[i], means):
                        u.mul_(self.beta).add_(x - mean, alpha=1 / gamma)
                        x.sub_(u, alpha=self.alpha * gamma)
                        run.overwrite(layer, x)

        return create_programs(worker, self.workers)
