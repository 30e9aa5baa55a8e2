"""LayUp: replicas that gossip layer by layer, during the backward pass."""

from __future__ import annotations

import random
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from ..errors import choose, number, positive_int
from ..gossip import EXCHANGES, Exchange
from ..hooks import Grads
from ..replica import Layer
from ..run import Run
from ..threads import Program
from ..topology import choose_peer, peers_of
from ..view import View
from .base import Method

if TYPE_CHECKING:
    import networkx


@dataclass(frozen=True)
class LayUp(Method):
    """Asynchronous decentralised SGD with layer-wise updates (Fokam, Nieveler, Koenig, Nazeer, Kappel and Subramoney,
    arXiv 2410.05985, version 4).

    **Known, from its abstract**: one replica for each worker, no server, no barrier; layer-wise updates are exchanged
    by randomised gossip during the backward pass and applied as soon as they arrive, without buffering.
    **Our reconstruction**, since no more of its text was available: everything else.  Each open choice is an option
    here: what is exchanged and how it is merged, with whom, how often, and whether a peer is drawn for each batch or
    for each layer.  The optimiser's state stays with its worker, and one program trains each replica.

    The default, the pair average during every other backward pass, had the shortest mean time to target when the rules
    were compared on the CNN (``minilayup exchanges``; ``data/results/exchanges.json``): level with push-sum by rate,
    ahead of uniform push-sum wherever one worker is slow.

    Args:
        workers: replicas.
        exchange: "average" (both sides to the midpoint), "push-sum", "relaxed" (push-sum with masses relaxed towards
            1), "increment" or "cumulative" (push steps instead of weights); see `minilayup.gossip`.
        peer: "uniform", or "by-rate": in proportion to the batches that each peer has written.
        probability: that the layers of a batch (or that one layer) are exchanged at all.
        topology: "complete", "ring", "exponential", "star", or a networkx graph over the workers.
        draw: "batch": one peer for all layers of a batch; "layer": a peer for each.
    """

    workers: int = 2
    exchange: str = "average"
    peer: str = "uniform"
    probability: float = 0.5
    topology: str | networkx.Graph = "complete"
    draw: str = "batch"

    def __post_init__(self) -> None:
        positive_int("workers", self.workers)
        choose("exchange", self.exchange, EXCHANGES)
        choose("peer", self.peer, ("uniform", "by-rate"))
        number("probability", self.probability, 0, 1)
        choose("draw", self.draw, ("batch", "layer"))
        peers_of(self.topology, self.workers)

    def exchange_rule(self) -> Exchange:
        return EXCHANGES[self.exchange]()

    def choose_or_skip(self, peers: list[int], source: random.Random, rates: list[float] | None = None) -> int | None:
        """One of a worker's peers, or None for no exchange this time."""
        if not peers or source.random() >= self.probability:
            return None
        return choose_peer(peers, source, rates)

    def programs(self, run: Run) -> list[Program]:
        replicas = [run.replica(i) for i in range(self.workers)]
        peers = peers_of(self.topology, self.workers)

        def next_peer(i: int) -> int | None:
            rates = [1.0 + replicas[j].batches for j in peers[i]] if self.peer == "by-rate" else None
            return self.choose_or_skip(peers[i], run.random(i), rates)

        def worker(i: int) -> None:
            peer: int | None = None

            def on_layer(view: View, layer: Layer, grads: Grads) -> None:
                run.write(view, layer, grads)
                j = next_peer(i) if self.draw == "layer" else peer
                if j is not None:
                    run.put(i, j, layer)

            view = run.view(replicas[i], on_layer)
            for batch in run.batches(i):
                if self.draw == "batch":
                    peer = next_peer(i)
                loss = view.forward(batch)
                view.backward(loss)

        return [Program(i, partial(worker, i)) for i in range(self.workers)]
