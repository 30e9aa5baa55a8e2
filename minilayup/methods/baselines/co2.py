"""CO2: local SGD whose all-reduce has a whole round of time, because its mean is used one round late."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from torch import Tensor

from ...errors import number, positive_int
from ...run import Run
from ...runtime.comm.pending import Reduction
from ...threads import Program
from ..base import Method


@dataclass(frozen=True)
class CO2(Method):
    """Full overlap of communication with computation (Sun et al. 2024, arXiv 2401.16265).

    Round t takes each worker from x_t to weights of its own, whose mean y_t is on its way during round t + 1:
    ``m = clip(beta m + (x_(t-1) - y_(t-1)) / gap, -phi, phi)``, ``x_(t+1) = x_t - alpha m``.  At the end of the
    run the last round's mean is waited for and used.

    The paper's text was not available; this is how we read its abstract and the released code.  There the clip has no
    effect (``phi=None``), and the penalty on the gap between x_t and x_(t-1) is the constant ``gap``.  It is needed
    where a round is so long that it reaches the bottom of a steep direction: late steps then go in circles.

    Args:
        workers: replicas.
        steps: of a round; 48 and the other defaults are the code's, beta for up to 16 GPUs.
        alpha, beta: outer learning rate and momentum.
        gap: by which late steps are divided.
        phi: largest element of the momentum; None: no limit.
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
        replicas = [run.replica(i) for i in range(self.workers)]
        starts = [run.copy_of(replica) for replica in replicas]
        momenta = [run.zeros_like(replica) for replica in replicas]

        def worker(i: int) -> None:
            view = run.view(replicas[i], run.write, "block")
            starts_before = [x.clone() for x in starts[i]]
            coming: Reduction | None = None

            def outer_step(y_before: list[Tensor]) -> None:
                for x, x_before, y, m in zip(starts[i], starts_before, y_before, momenta[i]):
                    m.mul_(self.beta).add_(x_before - y, alpha=1 / self.gap)
                    if self.phi is not None:
                        m.clamp_(-self.phi, self.phi)
                    x_before.copy_(x)
                    x.sub_(m, alpha=self.alpha)

            def go_on_from_start() -> None:
                for layer, x in zip(replicas[i].layers, starts[i]):
                    run.overwrite(layer, x)

            for batch in run.rounds(i, self.steps):
                loss = view.forward(batch)
                view.backward(loss)
                if batch.last:
                    y = [flat.clone() for flat in replicas[i].flats]
                    if coming is not None:
                        outer_step(coming.wait())
                    coming = run.begin_all_reduce(i, y)
                    go_on_from_start()
            if coming is not None:
                outer_step(coming.wait())
                go_on_from_start()

        return [Program(i, partial(worker, i)) for i in range(self.workers)]
