"""Streaming DiLoCo: the model is synchronised in fragments, one after the other, while training goes on."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from ...errors import ArgumentError, number, positive_int
from ...run import Run
from ...runtime.comm.pending import Reduction
from ...threads import Program
from ..base import Method


@dataclass(frozen=True)
class StreamingDiLoCo(Method):
    """DiLoCo with overlapping communication (Douillard et al. 2025, arXiv 2501.18512, algorithm 2).

    Every H/P steps it is the turn of one of P fragments (layers p, p + P, p + 2P, …: the paper's strided pattern).  Its
    ``delta = mean_i (theta - theta_i)`` is on its way during tau steps; then comes DiLoCo's outer step, and
    ``theta_i = (1 - alpha) theta + alpha theta_i``.  The paper's 4-bit messages are not there.

    Args:
        workers, outer_lr, outer_momentum: as for `DiLoCo`.
        steps: H, between two turns of the same fragment; a multiple of ``fragments``.
        fragments: P.
        delay: tau, less than H/P.
        alpha: how much of its own weights a worker keeps.

    The defaults are those of torchft and its example.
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
        if positive_int("steps", self.steps) % positive_int("fragments", self.fragments):
            raise ArgumentError(
                f"steps={self.steps} is not a multiple of fragments={self.fragments}: each has its turn"
            )
        if positive_int("delay", self.delay, at_least=0) >= self.steps // self.fragments:
            raise ArgumentError(
                f"delay={self.delay} is not allowed: a turn has {self.steps // self.fragments} steps, give fewer"
            )
        number("alpha", self.alpha, 0, 1)
        number("outer_lr", self.outer_lr, 0, open_low=True)
        number("outer_momentum", self.outer_momentum, 0, 1, open_high=True)

    def programs(self, run: Run) -> list[Program]:
        replicas = [run.replica(i) for i in range(self.workers)]
        thetas = [run.copy_of(replica) for replica in replicas]
        momenta = [run.zeros_like(replica) for replica in replicas]
        turns = run.memory.integers(self.workers)  # how many each worker has seen

        def worker(i: int) -> None:
            view = run.view(replicas[i], run.write, "block")
            layers = list(zip(replicas[i].layers, thetas[i], momenta[i]))
            on_its_way: Reduction | None = None
            for batch in run.rounds(i, self.steps // self.fragments):
                loss = view.forward(batch)
                view.backward(loss)
                fragment = layers[turns[i] % self.fragments :: self.fragments]
                if on_its_way is None and batch.left <= self.delay:
                    on_its_way = run.begin_all_reduce(i, [theta - layer.flat for layer, theta, _ in fragment])
                if on_its_way is not None and batch.last:
                    for (layer, theta, v), delta in zip(fragment, on_its_way.wait()):
                        v.mul_(self.outer_momentum).add_(delta)
                        theta.sub_(delta + self.outer_momentum * v, alpha=self.outer_lr)
                        run.overwrite(layer, theta.lerp(layer.flat, self.alpha))
                    on_its_way = None
                    turns[i] += 1

        return [Program(i, partial(worker, i)) for i in range(self.workers)]
