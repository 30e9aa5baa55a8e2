"""DiLoCo: after many local steps, an outer optimizer uses the workers' mean weight change as its gradient."""

from dataclasses import dataclass

from ...errors import number, positive_int
from ...runtime.method import Method, create_programs, create_replicas
from ...runtime.run import Run
from ...runtime.scheduling.threads import Program
from .outer_loop import create_outer_states, take_local_steps


@dataclass(frozen=True)
class DiLoCo(Method):
    """Distributed low-communication training (Douillard et al. 2023, arXiv 2311.08105, Algorithm 1).

    As in the paper, each worker i takes H local steps from the shared weights theta to theta_i. The outer optimizer,
    SGD with Nesterov momentum, then applies::

        delta = mean_i(theta - theta_i)
        v = mu * v + delta
        theta -= eta * (delta + mu * v)

    The paper's inner optimizer is AdamW, with state local to each worker. Pass ``rule=rules.AdamW(...)`` to match it.

    Args:
        workers: Number of workers, each with its own replica.
        steps: Local steps per round, H. The default is the paper's; use fewer for a short run.
        outer_lr: Outer learning rate, eta.
        outer_momentum: Outer momentum, mu.
    """

    workers: int = 2
    steps: int = 500
    outer_lr: float = 0.7
    outer_momentum: float = 0.9
    synchronous = True

    def __post_init__(self) -> None:
        positive_int("workers", self.workers)
        positive_int("steps", self.steps)
        number("outer_lr", self.outer_lr, 0, open_low=True)
        number("outer_momentum", self.outer_momentum, 0, 1, open_high=True)

    def programs(self, run: Run) -> list[Program]:
        replicas = create_replicas(run, self.workers)
        outer = create_outer_states(run, replicas)

        def worker(i: int) -> None:
            for batch in take_local_steps(run, replicas[i], self.steps):
                if batch.last:
                    deltas = run.all_reduce(i, [theta - layer.flat for layer, theta, _ in outer[i]])
                    for (layer, theta, v), delta in zip(outer[i], deltas):
                        v.mul_(self.outer_momentum).add_(delta)
                        theta.sub_(delta + self.outer_momentum * v, alpha=self.outer_lr)
                        run.overwrite(layer, theta)

        return create_programs(worker, self.workers)
