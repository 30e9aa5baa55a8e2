"""LayUp: replicas that gossip layer by layer, during the backward pass."""

import copy
import random
from collections.abc import Sequence
from dataclasses import dataclass

from .. import core
from ..core.gossip import draw_peer
from ..errors import choose, number, positive_int
from ..gossip import EXCHANGES, Exchange
from ..runtime.method import Method
from ..runtime.run import Run
from ..runtime.scheduling.threads import Program
from ..topology import Topology, find_peers
from ..weights.replica import Layer
from .adapter import adapt


@dataclass(frozen=True)
class LayUp(Method):
    """Asynchronous decentralized SGD with layer-wise updates.

    Each worker trains a separate replica. As soon as the backward pass has computed a layer's gradients, the worker
    updates that layer and may send it to a random peer. It then continues with the preceding layer, without waiting.

    The method is by Fokam, Nieveler, Koenig, Nazeer, Kappel and Subramoney (arXiv 2410.05985, version 4).

    **Known from the abstract**: there is one replica per worker, no server and no barrier. Layer-wise updates are
    exchanged by randomized gossip during the backward pass and applied on arrival, without buffering.

    **Our reconstruction**: everything else, because the rest of the paper was not available. Two choices are fixed:
    optimizer state stays local to each worker, and one thread trains each replica. The others are arguments.

    The learning rate is not scaled automatically. One worker's step moves the mean of n replicas by 1/n of its length,
    which favors a larger rate than for single-worker SGD. But do not multiply it by n for many workers: gossip changes
    weights between the forward and the backward pass, so they can explode. Start from DDP's rate with a warm-up, and
    beyond three workers, clip with ``max_layer_grad_norm``. ``docs/recipes.md`` has the complete rule.

    The default is pairwise averaging in half of the backward passes. Unless bandwidth is scarce, ``probability=1.0``
    usually reaches a target sooner. ``docs/comparisons.md`` compares the exchange rules.

    Args:
        workers: Number of workers, each with one replica.
        exchange: Exchange rule, a key of `minilayup.gossip.EXCHANGES`: "average" (both layers move to their midpoint),
            "push-sum", "relaxed" (push-sum whose weights decay toward 1), "increment" or "cumulative" (both send
            optimizer steps instead of weights). Or an instance of your own `Exchange` subclass.
        peer: How to draw a peer: "uniform", or "by-rate" in proportion to the batches that each peer has completed.
        probability: Probability of an exchange, per batch or per layer depending on ``draw``.
        topology: "complete", "ring", "exponential", "star" or a networkx graph, see `minilayup.topology`.
        draw: "batch" draws one peer for all layers of a batch. "layer" draws a peer for each layer.
    """

    workers: int = 2
    exchange: str | Exchange = "average"
    peer: str = "uniform"
    probability: float = 0.5
    topology: Topology = "complete"
    draw: str = "batch"
    whole_model_update = False

    def __post_init__(self) -> None:
        positive_int("workers", self.workers)
        if not isinstance(self.exchange, Exchange):
            choose("exchange", self.exchange, EXCHANGES, "an Exchange instance")
        choose("peer", self.peer, ("uniform", "by-rate"))
        number("probability", self.probability, 0, 1)
        choose("draw", self.draw, ("batch", "layer"))
        find_peers(self.topology, self.workers)  # Validates the topology.

    def exchange_rule(self) -> Exchange:
        if isinstance(self.exchange, Exchange):
            return copy.deepcopy(self.exchange)  # Each run needs its own state.
        return EXCHANGES[self.exchange]()

    def choose_or_skip(
        self, peers: Sequence[int], source: random.Random, rates: list[float] | None = None
    ) -> int | None:
        """Draw a peer with the configured ``probability``. Otherwise return None, which skips the gossip send."""
        if rates is None:
            return draw_peer(peers, source, self.probability)
        return source.choices(peers, rates)[0] if peers and source.random() < self.probability else None

    def programs(self, run: Run) -> list[Program]:
        peers = find_peers(self.topology, self.workers)

        def select_peer(i: int, probability: float) -> int | None:
            rates = [1.0 + run.replicas[j].batches for j in peers[i]] if self.peer == "by-rate" else None
            return self.choose_or_skip(peers[i], run.random(i), rates)

        def draw_and_put(i: int, placeholder: int, layer: Layer) -> None:
            if (peer := select_peer(i, self.probability)) is not None:
                run.put(i, peer, layer)

        if self.draw == "batch":
            adapted = adapt(run, self, draw_peer=select_peer)
        else:  # Every batch gets a placeholder for its peer, so that each layer reaches the draw.
            adapted = adapt(run, self, draw_peer=lambda i, probability: i, put=draw_and_put)
        return [Program(i, worker) for i, worker in enumerate(core.layup(adapted, self.probability))]
