"""AD-PSGD: after each gradient, a worker and a random neighbour both go to the midpoint of their weights."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from ...errors import positive_int
from ...hooks import Grads
from ...replica import Layer
from ...run import Run
from ...threads import Program
from ...topology import choose_peer, peers_of
from ...view import View
from ..base import Method

if TYPE_CHECKING:
    import networkx


@dataclass(frozen=True)
class ADPSGD(Method):
    """Asynchronous decentralised parallel SGD (Lian et al. 2018, arXiv 1710.06952, algorithm 1): a gradient at x_i,
    then ``x_i, x_j = (x_i + x_j) / 2`` with a random neighbour j, then ``x_i -= lr opt(g)``.

    The authors' code averages in a second thread, as often as the network allows, and whole models at once; here it is
    once a batch, layer by layer.  Nobody is locked, so the graph need not be bipartite, as theirs must.

    Args:
        workers: replicas.
        topology: who is whose neighbour, as for `LayUp`.
    """

    workers: int = 2
    topology: str | networkx.Graph = "complete"

    def __post_init__(self) -> None:
        positive_int("workers", self.workers)
        peers_of(self.topology, self.workers)

    def programs(self, run: Run) -> list[Program]:
        x = [run.replica(i) for i in range(self.workers)]
        peers = peers_of(self.topology, self.workers)

        def worker(i: int) -> None:
            j = i

            def average_and_write(view: View, layer: Layer, grads: Grads) -> None:
                if j != i:
                    run.put(i, j, layer)
                run.write(view, layer, grads)

            view = run.view(x[i], average_and_write, "block")
            for batch in run.batches(i):
                if peers[i]:
                    j = choose_peer(peers[i], run.random(i))
                loss = view.forward(batch)
                view.backward(loss)

        return [Program(i, partial(worker, i)) for i in range(self.workers)]
