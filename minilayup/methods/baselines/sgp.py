"""SGP: push-sum gossip after every step, over a directed graph that changes from step to step."""

from dataclasses import dataclass

from ...errors import positive_int
from ...gossip import Exchange, PushSum
from ...runtime.comm.push import Push
from ...runtime.method import Method, create_programs, create_replicas
from ...runtime.run import Run
from ...runtime.scheduling.threads import Program
from ...runtime.view import View
from ...weights.hooks import Grads
from ...weights.replica import Layer


@dataclass(frozen=True)
class SGP(Method):
    """Stochastic gradient push (Assran et al. 2019, arXiv 1811.10792, Algorithm 1) and its overlap variant.

    In the paper, worker i holds parameters x_i and a push-sum weight w_i. It computes a gradient g at the de-biased
    parameters ``z_i = x_i / w_i`` and applies ``x_i -= lr * optimizer(g)``. It then sends half of x_i and w_i to worker
    i + h and adds what it receives from worker i - h, where h cycles through 1, 2, 4, and so on. No worker waits for
    messages from all the others.

    This implementation stores z_i and divides each step by w_i. Weight decay therefore acts on z_i, whereas in the
    authors' code it acts on x_i.

    Args:
        workers: Number of workers, each with its own replica.
        late: If 0, a worker waits for the incoming message after every step. A positive value selects overlap SGP,
            which sends every ``late`` steps and merges each message once it arrives, at the latest before the next
            send.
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
        replicas = create_replicas(run, n)
        hops = [2**k for k in range((n - 1).bit_length())]
        if self.late:
            run.budget.pause_every = n * self.late  # A checkpoint between two sends would merge a message early.

        def step(view: View, grads: dict[Layer, Grads]) -> None:
            mass = run.mass(view.replica.worker, view.layers[0])  # The same for all layers, which are sent together.
            run.step(view, grads, scale=1 / mass)

        def push(i: int, push_index: int) -> Push:
            hop = hops[push_index % len(hops)]
            return run.push(i, to=(i + hop) % n, source=(i - hop) % n)

        def worker(i: int) -> None:
            view = run.view(replicas[i], run.write, update="block", on_all_layers=step)
            for batch in run.rounds(i):
                loss = view.forward(batch)
                view.backward(loss)
                if hops:
                    push(i, push_index=batch.index // n).merge()

        def overlapping_worker(i: int) -> None:
            view = run.view(replicas[i], run.write, update="block", on_all_layers=step)
            pending: Push | None = None
            for batch in run.rounds(i):
                push_index, steps_since_push = divmod(batch.index // n, self.late)
                if pending is not None and (steps_since_push == 0 or pending.is_ready()):
                    pending.merge()
                    pending = None
                if steps_since_push == 0 and hops:
                    pending = push(i, push_index)
                loss = view.forward(batch)
                view.backward(loss)

            if pending is not None:
                pending.merge()

        body = overlapping_worker if self.late else worker
        return create_programs(body, n)
