"""Streaming DiLoCo: the model is synchronized one fragment at a time while training continues."""

from dataclasses import dataclass

from ...errors import ArgumentError, number, positive_int
from ...runtime.comm.pending import Reduction
from ...runtime.method import Method, create_programs, create_replicas
from ...runtime.run import Run
from ...runtime.scheduling.threads import Program
from .outer_loop import create_outer_states, take_local_steps


@dataclass(frozen=True)
class StreamingDiLoCo(Method):
    """DiLoCo with overlapping communication (Douillard et al. 2025, arXiv 2501.18512, Algorithm 2).

    The model has P fragments in the paper's strided pattern: fragment p holds layers p, p + P, p + 2P, and so on. One
    fragment is synchronized every H/P steps. Its ``delta = mean_i(theta - theta_i)`` is all-reduced during tau steps.
    Each worker then applies the outer step of `DiLoCo` and sets ``theta_i = (1 - alpha) * theta + alpha * theta_i``.

    The paper's 4-bit messages are not implemented. The defaults come from torchft and its example.

    Args:
        workers: Number of workers, each with its own replica.
        steps: Steps between two synchronizations of the same fragment, H. Must be a multiple of ``fragments``.
        fragments: Number of fragments, P.
        delay: Steps that overlap with each all-reduce, tau. Must be less than H/P.
        alpha: Fraction of its local weights that a worker keeps at a synchronization.
        outer_lr: Outer learning rate.
        outer_momentum: Outer Nesterov momentum.
    """

    workers: int = 2
    steps: int = 20
    fragments: int = 2
    delay: int = 5
    alpha: float = 0.0
    outer_lr: float = 0.7
    outer_momentum: float = 0.9
    synchronous = True

    def __post_init__(self) -> None:
        positive_int("workers", self.workers)
        positive_int("steps", self.steps)
        positive_int("fragments", self.fragments)
        positive_int("delay", self.delay, at_least=0)

        interval, remainder = divmod(self.steps, self.fragments)
        if remainder:
            raise ArgumentError(
                f"steps={self.steps} is not a multiple of fragments={self.fragments}. "
                f"Pass a multiple, such as steps={(interval + 1) * self.fragments}."
            )
        if self.delay >= interval:
            raise ArgumentError(
                f"delay={self.delay} is too long, because a fragment is synchronized every {interval} steps. "
                f"Pass a delay below {interval}, or increase steps."
            )

        number("alpha", self.alpha, 0, 1)
        number("outer_lr", self.outer_lr, 0, open_low=True)
        number("outer_momentum", self.outer_momentum, 0, 1, open_high=True)

    def programs(self, run: Run) -> list[Program]:
        replicas = create_replicas(run, self.workers)
        outer = create_outer_states(run, replicas)
        sync_counts = run.memory.integers(self.workers)  # Fragment synchronizations completed by each worker.

        def worker(i: int) -> None:
            pending: Reduction | None = None
            for batch in take_local_steps(run, replicas[i], self.steps // self.fragments):
                fragment = outer[i][sync_counts[i] % self.fragments :: self.fragments]
                if pending is None and batch.left <= self.delay:
                    pending = run.begin_all_reduce(i, [theta - layer.flat for layer, theta, _ in fragment])
                if pending is not None and batch.last:
                    for (layer, theta, v), delta in zip(fragment, pending.wait()):
                        v.mul_(self.outer_momentum).add_(delta)
                        theta.sub_(delta + self.outer_momentum * v, alpha=self.outer_lr)
                        run.overwrite(layer, theta.lerp(layer.flat, self.alpha))
                    pending = None
                    sync_counts[i] += 1

        return create_programs(worker, self.workers)
