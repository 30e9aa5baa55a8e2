"""GoSGD: now and then a worker pushes its whole model into another one's queue."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from ...errors import number, positive_int
from ...gossip import Exchange
from ...run import Run
from ...runtime.comm.inbox import Inbox
from ...threads import Program
from ...topology import choose_peer, peers_of
from ..base import Method


@dataclass(frozen=True)
class GoSGD(Method):
    """Gossip SGD with sum-weights (Blot et al. 2016, arXiv 1611.09726, and 2019, arXiv 1804.01852).

    Each message (x_s, a_s) waits until its receiver begins its next batch, and is merged then:
    ``x_i = (a_i x_i + a_s x_s) / (a_i + a_s)``, ``a_i += a_s``.  Ours differs in form only: masses sum to n
    instead of 1, and each layer has its own.  The code in Theano-MPI merges after the gradient step, not before it.

    Args:
        workers: replicas.
        probability: that a step is followed by a push; 0.01 as in that code, which is little for a short run.
    """

    workers: int = 2
    probability: float = 0.01

    def __post_init__(self) -> None:
        positive_int("workers", self.workers)
        number("probability", self.probability, 0, 1)

    def exchange_rule(self) -> Exchange:
        return Inbox()

    def programs(self, run: Run) -> list[Program]:
        x = [run.replica(i) for i in range(self.workers)]
        peers = peers_of("complete", self.workers)

        def worker(i: int) -> None:
            view = run.view(x[i], run.write, "block")
            for batch in run.batches(i):
                run.take(i)  # merge all that waits
                loss = view.forward(batch)
                view.backward(loss)
                if peers[i] and run.random(i).random() < self.probability:
                    j = choose_peer(peers[i], run.random(i))
                    for layer in x[i].layers:  # a_i /= 2; (x_i, a_i) waits for j
                        run.put(i, j, layer)

        return [Program(i, partial(worker, i)) for i in range(self.workers)]
