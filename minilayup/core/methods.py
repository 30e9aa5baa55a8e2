"""The training methods. Each takes a `Run`, creates its replicas and returns one function per thread.

In an asynchronous method, other threads update the weights while a gradient is computed. The number of such updates is
the gradient's *staleness*. The methods differ in who shares a replica, and in when each layer is updated.

Each call of ``run.replica``, ``run.view`` or ``run.queue`` creates a new one. ``run.write`` applies the SGD step to one
layer, and ``run.step`` applies it to several. ``run.put`` averages one layer with another worker's copy, which changes
both.

The options ``update`` and ``weights`` have two values each. ``update="layer"`` updates each layer during the backward
pass, and ``update="block"`` updates the whole model after it. With ``weights="live"``, the backward pass reads the
newest weights, and with ``weights="stashed"`` those of its forward pass.

To add a method, write such a function and pass it to `train`. Compute with ``view.forward`` and ``view.backward``, and
let ``run.write`` take the optimizer's place. To change weights yourself, write in place to ``layer.flat``, the tensor
that stores them.
"""

from functools import partial

from .all_reduce import Bucket
from .hooks import Grads
from .replica import Layer
from .run import Run
from .support.checks import check_argument
from .threads import ThreadFunction
from .view import View


def sync_sgd(run: Run) -> list[ThreadFunction]:
    """Train with synchronous SGD: each worker computes the gradients of one batch, and all apply the mean."""
    replicas = [run.replica(i) for i in range(run.workers)]

    def worker(i: int) -> None:
        bucket = Bucket(replicas[i].layers)
        view = run.view(replicas[i], on_layer=bucket.add)  # Collects the gradients instead of applying them.
        for batch in run.rounds(i):
            loss = view.forward(batch)
            view.backward(loss)
            means = run.all_reduce(i, bucket.take())  # Waits for the slowest worker.
            run.step(view, bucket.split(means))  # The SGD step of all layers.
            del means  # Free their memory before the next backward pass.

    return [partial(worker, i) for i in range(run.workers)]


def hogwild(run: Run, update: str = "block", weights: str = "live") -> list[ThreadFunction]:
    """Train with Hogwild! (arXiv 1106.5730): all workers read and update one replica, without locks.

    By default, a worker updates the layers after its backward pass. `View` explains ``update`` and ``weights``.
    """
    replica = run.replica()

    def worker(i: int) -> None:
        view = run.view(replica, on_layer=run.write, update=update, weights=weights)
        for batch in run.batches(i):
            loss = view.forward(batch)
            view.backward(loss)

    return [partial(worker, i) for i in range(run.workers)]


def pd_asgd(
    run: Run, forward: int = 1, backward: int = 2, slack: int = 1, update: str = "layer", weights: str = "live"
) -> list[ThreadFunction]:
    """Train with partially decoupled asynchronous SGD (arXiv 2410.05985, versions 1 to 3).

    Forward threads queue their losses. Backward threads take them and update the one replica, layer by layer.

    Args:
        run: The training run. It has one worker, to which all threads belong.
        forward: Number of forward threads.
        backward: Number of backward threads. A backward pass takes about twice as long as a forward pass.
        slack: Number of spare views. Each batch in flight needs a view, so their total number limits the staleness.
        update: When a backward thread updates the layers, see `View`.
        weights: Weights for the backward pass, see `View`.
    """
    check_argument("workers", run.workers, run.workers == 1, "1, and use partial(pd_asgd, forward=..., backward=...)")
    check_argument("forward", forward, forward >= 1, "at least 1")
    check_argument("backward", backward, backward >= 1, "at least 1")
    check_argument("slack", slack, slack >= 0, "at least 0")

    replica = run.replica()
    free = run.queue()
    ready = run.queue(producers=forward)
    for _ in range(forward + backward + slack):
        free.put(run.view(replica, on_layer=run.write, update=update, weights=weights))

    def run_forward() -> None:
        for batch in run.batches(0):
            view = free.get()
            loss = view.forward(batch)
            ready.put((view, loss))
        ready.close()

    def run_backward() -> None:
        for view, loss in ready:
            view.backward(loss)
            free.put(view)

    return [run_forward] * forward + [run_backward] * backward


def layup(run: Run, probability: float = 1.0) -> list[ThreadFunction]:
    """Train with LayUp: each worker updates its replica layer by layer, and averages each layer with a random peer.

    ``probability`` is the chance that a backward pass gossips. Reconstructed from the abstract of arXiv 2410.05985v4.
    """
    replicas = [run.replica(i) for i in range(run.workers)]

    def worker(i: int) -> None:
        peer: int | None = None

        def on_layer(view: View, layer: Layer, grads: Grads) -> None:
            # An autograd hook calls this during view.backward(), last layer first.
            run.write(view, layer, grads)  # The SGD step of this layer.
            if peer is not None:
                run.put(i, peer, layer)  # Gossip: average both copies, without waiting for the peer.

        view = run.view(replicas[i], on_layer)
        for batch in run.batches(i):
            peer = run.draw_peer(i, probability)
            loss = view.forward(batch)
            view.backward(loss)

    return [partial(worker, i) for i in range(run.workers)]
