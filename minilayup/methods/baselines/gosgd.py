"""GoSGD: a worker occasionally pushes its whole model into the inbox of a random peer."""

from dataclasses import dataclass

from ...errors import number, positive_int
from ...gossip import Exchange
from ...runtime.comm.inbox import Inbox
from ...runtime.method import Method, create_programs, create_replicas
from ...runtime.run import Run
from ...runtime.scheduling.threads import Program


@dataclass(frozen=True)
class GoSGD(Method):
    """Gossip SGD with push-sum weights (Blot et al. 2016, arXiv 1611.09726, and 2019, arXiv 1804.01852).

    A message holds the sender's parameters x_s and push-sum weight a_s. It stays in the inbox of worker i until that
    worker starts its next batch and merges it::

        x_i = (a_i * x_i + a_s * x_s) / (a_i + a_s)
        a_i += a_s

    This implementation differs from the papers only in form: the push-sum weights sum to the number of workers instead
    of 1, and each layer has its own. The code in Theano-MPI merges after the gradient step rather than before it.

    Args:
        workers: Number of workers, each with its own replica.
        probability: Probability of a push after each step. The default is Theano-MPI's, which is low for a short run.
    """

    workers: int = 2
    probability: float = 0.01

    def __post_init__(self) -> None:
        positive_int("workers", self.workers)
        number("probability", self.probability, 0, 1)

    def exchange_rule(self) -> Exchange:
        return Inbox()

    def programs(self, run: Run) -> list[Program]:
        replicas = create_replicas(run, self.workers)

        def worker(i: int) -> None:
            view = run.view(replicas[i], run.write, update="block")
            for batch in run.batches(i):
                run.take(i)  # Merge all messages in the inbox.
                loss = view.forward(batch)
                view.backward(loss)
                peer = run.draw_peer(i, self.probability)
                if peer is not None:
                    for layer in replicas[i].layers:
                        run.put(i, peer, layer)  # Halve a_i, and queue (x_i, a_i) in the peer's inbox.

        return create_programs(worker, self.workers)
