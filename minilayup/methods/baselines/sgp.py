"""SGP: after each step a worker pushes half of its weights to the next one on a graph that turns."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from ...errors import positive_int
from ...gossip import Exchange, PushSum
from ...hooks import Grads
from ...replica import Layer
from ...run import Run
from ...runtime.comm.push import Push
from ...threads import Program
from ...view import View
from ..base import Method


@dataclass(frozen=True)
class SGP(Method):
    """Stochastic gradient push (Assran et al. 2019, arXiv 1811.10792, algorithm 1), and its overlap variant.

    Worker i has x_i with the mass w_i and computes at ``z_i = x_i / w_i``: ``x_i -= lr opt(g(z_i))``.  It sends half of
    x_i and w_i to worker i + 1, 2, 4, … in turn, and adds what comes from worker i - 1, 2, 4, ….  Nobody waits for all.

    Here z_i is stored, so the step is divided by w_i.  Weight decay therefore acts on z_i; in the authors' code on x_i.

    Args:
        workers: replicas.
        late: 0: the message is waited for after each step.  More is overlap SGP: one is sent every ``late`` steps and
            merged when it is there, at the latest when the next one leaves.
    """

    workers: int = 2
    late: int = 0
    synchronous = True

    def __post_init__(self) -> None:
        positive_int("workers", self.workers)
        positive_int("late", self.late, at_least=0)

    def exchange_rule(self) -> Exchange:
        return PushSum()

    def programs(self, run: Run) -> list[Program]:
        n = self.workers
        z = [run.replica(i) for i in range(n)]
        hops = [2**k for k in range((n - 1).bit_length())]

        def write(view: View, layer: Layer, grads: Grads) -> None:
            run.write(view, layer, grads, scale=1 / run.mass(view.replica.worker, layer))

        def push(i: int, turn: int) -> Push:
            hop = hops[turn % len(hops)]
            return run.push(i, to=(i + hop) % n, source=(i - hop) % n)

        def worker(i: int) -> None:
            view = run.view(z[i], write, "block")
            for batch in run.rounds(i):
                loss = view.forward(batch)
                view.backward(loss)
                if hops:
                    push(i, turn=batch.index // n).merge()

        def overlapping_worker(i: int) -> None:
            view = run.view(z[i], write, "block")
            coming: Push | None = None
            for batch in run.rounds(i):
                turn, since = divmod(batch.index // n, self.late)
                if coming is not None and (since == 0 or coming.is_there()):
                    coming.merge()
                    coming = None
                if since == 0 and hops:
                    coming = push(i, turn)
                loss = view.forward(batch)
                view.backward(loss)
            if coming is not None:
                coming.merge()

        return [Program(i, partial(overlapping_worker if self.late else worker, i)) for i in range(n)]
