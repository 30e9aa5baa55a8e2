"""Local SGD: workers train alone for H steps, then go on from the mean of their weights."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from ...errors import positive_int
from ...run import Run
from ...threads import Program
from ..base import Method


@dataclass(frozen=True)
class LocalSGD(Method):
    """H local steps of each worker, then ``x_i = 1/n sum_j x_j`` (Stich 2019, arXiv 1805.09767, algorithm 1).

    Post-local SGD (Lin et al. 2020, arXiv 1808.07217) averages after every step at first.  The optimiser's state and
    BatchNorm statistics stay with their worker, as in the code of LPP-SGD (arXiv 2203.06638), whose H is the default.

    Args:
        workers: replicas.
        steps: H.
        post_local: samples after which local steps begin; until then H is 1.
    """

    workers: int = 2
    steps: int = 16
    post_local: int = 0
    synchronous = True

    def __post_init__(self) -> None:
        positive_int("workers", self.workers)
        positive_int("steps", self.steps)
        positive_int("post_local", self.post_local, at_least=0)

    def programs(self, run: Run) -> list[Program]:
        x = [run.replica(i) for i in range(self.workers)]

        def steps(samples: int) -> int:
            return 1 if samples < self.post_local else self.steps

        def worker(i: int) -> None:
            view = run.view(x[i], run.write, "block")
            for batch in run.rounds(i, steps):
                loss = view.forward(batch)
                view.backward(loss)
                if batch.last:
                    for layer, mean in zip(x[i].layers, run.all_reduce(i, x[i].flats)):
                        run.overwrite(layer, mean)

        return [Program(i, partial(worker, i)) for i in range(self.workers)]
