"""AD-PSGD: after computing each gradient, a worker averages its weights with those of a random neighbor."""

from dataclasses import dataclass

from ...errors import positive_int
from ...runtime.method import Method, create_programs, create_replicas
from ...runtime.run import Run
from ...runtime.scheduling.threads import Program
from ...runtime.view import View
from ...topology import Topology, find_peers
from ...weights.hooks import Grads
from ...weights.replica import Layer


@dataclass(frozen=True)
class ADPSGD(Method):
    """Asynchronous decentralized parallel SGD (Lian et al. 2018, arXiv 1710.06952, Algorithm 1).

    As in the paper, worker i computes a gradient g at its weights x_i, picks a random neighbor j and applies::

        x_i = x_j = (x_i + x_j) / 2
        x_i -= lr * optimizer(g)

    The authors' code averages whole models in a second thread, as often as the network allows. This implementation
    averages once per batch, layer by layer. It does not lock workers, so unlike theirs it needs no bipartite graph.
    Instead, exchanges that cross count half, see `minilayup.core.gossip`.

    Args:
        workers: Number of workers, each with its own replica.
        topology: Communication graph, as a name or a NetworkX graph. See `LayUp`.
    """

    workers: int = 2
    topology: Topology = "complete"

    def __post_init__(self) -> None:
        positive_int("workers", self.workers)
        find_peers(self.topology, self.workers)

    def programs(self, run: Run) -> list[Program]:
        replicas = create_replicas(run, self.workers)
        peers = find_peers(self.topology, self.workers)

        def worker(i: int) -> None:
            peer = i

            def average_and_update(view: View, grads: dict[Layer, Grads]) -> None:
                if peer != i:
                    for layer in grads:
                        run.put(i, peer, layer)
                run.step(view, grads)

            view = run.view(replicas[i], run.write, update="block", on_all_layers=average_and_update)
            for batch in run.batches(i):
                if peers[i]:
                    peer = run.random(i).choice(peers[i])
                loss = view.forward(batch)
                view.backward(loss)

        return create_programs(worker, self.workers)
