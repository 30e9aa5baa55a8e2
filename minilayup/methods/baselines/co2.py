"""CO2: local SGD that applies each round's average one round late, so that the all-reduce overlaps with training."""

from dataclasses import dataclass

from torch import Tensor

from ...errors import number, positive_int
from ...runtime.comm.pending import Reduction
from ...runtime.method import Method, create_programs, create_replicas
from ...runtime.run import Run
from ...runtime.scheduling.threads import Program
from .outer_loop import create_outer_states, take_local_steps


@dataclass(frozen=True)
class CO2(Method):
    """Local SGD with full communication-computation overlap (Sun et al. 2024, arXiv 2401.16265).

    In round t, every worker trains locally from x_t. The mean y_t of the resulting weights is all-reduced during round
    t + 1, so the outer update uses the previous round's mean::

        m = clip(beta * m + (x_(t-1) - y_(t-1)) / gap, -phi, phi)
        x_(t+1) = x_t - alpha * m

    At the end of the run, workers wait for the last round's mean and apply it too. A checkpoint keeps that mean as
    still to be applied, so a resumed run continues with the usual delay.

    The paper's full text was not available. This is our reconstruction from its abstract and the released code. In that
    code, clipping has no effect (``phi=None``) and the penalty for the gap between x_t and x_(t-1) is the constant
    ``gap``. The penalty is needed when a round is long enough to reach the minimum along a high-curvature direction,
    because the delayed updates then oscillate.

    The defaults are those of the released code, with its ``beta`` for up to 16 GPUs.

    Args:
        workers: Number of workers, each with its own replica.
        steps: Local steps per round.
        alpha: Outer learning rate.
        beta: Outer momentum.
        gap: Staleness penalty by which the delayed update is divided.
        phi: Element-wise clipping threshold for the outer momentum, or None to disable clipping.
    """

    workers: int = 2
    steps: int = 48
    alpha: float = 1.0
    beta: float = 0.0
    gap: float = 1.0
    phi: float | None = 1.0
    synchronous = True

    def __post_init__(self) -> None:
        positive_int("workers", self.workers)
        positive_int("steps", self.steps)
        number("alpha", self.alpha, 0, open_low=True)
        number("beta", self.beta, 0, 1, open_high=True)
        number("gap", self.gap, 0, open_low=True)
        if self.phi is not None:
            number("phi", self.phi, 0, open_low=True)

    def programs(self, run: Run) -> list[Program]:
        replicas = create_replicas(run, self.workers)
        outer = create_outer_states(run, replicas)
        run.memory.begin_optional()
        # A delta holds x_(t-1) while its all-reduce is running, and x_(t-1) - y_(t-1) afterward.
        deltas = [run.zeros_like(replica) for replica in replicas]
        has_delta = run.memory.integers(self.workers)

        def worker(i: int) -> None:
            pending: Reduction | None = None

            def receive_means() -> None:
                if pending is not None:
                    for delta, y in zip(deltas[i], pending.wait()):
                        delta.sub_(y)
                    has_delta[i] = 1

            if has_delta[i]:  # The run continues from a checkpoint, so undo the final outer step below.
                for layer, x, _ in outer[i]:
                    run.overwrite(layer, x)

            for batch in take_local_steps(run, replicas[i], self.steps):
                if batch.last:
                    receive_means()
                    pending = run.begin_all_reduce(i, [flat.clone() for flat in replicas[i].flats])
                    for (layer, x, m), delta in zip(outer[i], deltas[i]):
                        next_x = self._outer_step(x, m, delta) if has_delta[i] else x
                        delta.copy_(x)
                        x.copy_(next_x)
                        run.overwrite(layer, x)

            # The final outer step changes only the replica, and leaves x and m as the next round would need them.
            receive_means()
            if has_delta[i]:
                for (layer, x, m), delta in zip(outer[i], deltas[i]):
                    run.overwrite(layer, self._outer_step(x, m.clone(), delta))

        return create_programs(worker, self.workers)

    def _outer_step(self, x: Tensor, m: Tensor, delta: Tensor) -> Tensor:
        """Update a layer's outer momentum ``m`` in place, and return the weights that follow ``x``."""
        m.mul_(self.beta).add_(delta, alpha=1 / self.gap)
        if self.phi is not None:
            m.clamp_(-self.phi, self.phi)
        return x.sub(m, alpha=self.alpha)
