"""LayUp on one page, in plain PyTorch.

Each worker is a thread with a copy of the model, its replica. There is no server, no barrier, no lock and no
``optimizer.step()``. As soon as the backward pass has computed a layer's gradient, that layer is updated and averaged
with the same layer of another replica. The pass then continues with the preceding layers.

    python minilayup/standalone/one_page.py

The method is reconstructed from the abstract of Fokam et al., arXiv 2410.05985. `minilayup.methods.layup` implements
the same algorithm with options for experiments.
"""

import copy
import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

Loss = Callable[[nn.Module, Any], Tensor]  # (model, batch) -> the batch's mean loss


def worker(i: int, replicas: list[nn.Module], loss_of: Loss, batches: Iterator[Any], lr: float) -> None:
    """Train replica i until no batch is left."""
    torch.set_num_threads(1)  # Leave the other cores to the other workers.
    layers = [list(replica.parameters()) for replica in replicas]  # Each weight or bias is a "layer" here.
    peers = [j for j in range(len(replicas)) if j != i]
    rng = random.Random(f"worker {i} of seed 0")
    peer: int | None = None  # The replica to average with during this backward pass.

    def on_gradient(k: int, layer: Any) -> None:
        """Update and average layer k. Autograd calls this during the backward pass, last layer first."""
        x = layer.data  # .data bypasses autograd's check for in-place changes.
        x.add_(layer.grad, alpha=-lr)  # The SGD step.
        layer.grad = None  # Free the gradient's memory.
        if peer is not None:
            theirs = layers[peer][k]  # The peer may be using this layer right now.
            y = theirs.data
            layer.is_exchanging = True
            # If two workers send each other this layer at once, two half steps would swap x and y. Take quarter steps.
            change = (x - y) / (4 if getattr(theirs, "is_exchanging", False) else 2)
            if y.element_size() == 2:  # In 16 bits, move x only as far as y moves after rounding.
                change = (y + change) - y
            # Applying a difference, rather than assigning the midpoint, preserves concurrent updates and
            # the sum x + y (unless two threads write the same element at the same instant, which is rare).
            y += change
            x -= change
            layer.is_exchanging = False

    for k, layer in enumerate(layers[i]):
        layer.register_post_accumulate_grad_hook(partial(on_gradient, k))
    for batch in batches:
        peer = rng.choice(peers) if peers and rng.random() < 0.5 else None
        loss = loss_of(replicas[i], batch)
        loss.backward()


def layup(model: nn.Module, loss_of: Loss, batches: list[Any], workers: int, lr: float) -> nn.Module:
    """Train one copy of the model per thread and return the averaged model."""
    replicas = [copy.deepcopy(model) for _ in range(workers)]
    shared = iter(batches)  # Each batch goes to the next free worker.
    with ThreadPoolExecutor(workers) as threads:
        list(threads.map(lambda i: worker(i, replicas, loss_of, shared, lr), range(workers)))
    return mean_of(replicas)


def mean_of(replicas: list[nn.Module]) -> nn.Module:
    """Return a model whose weights are the mean of the replicas' weights."""
    weights, _ = torch.func.stack_module_state(replicas)
    mean = copy.deepcopy(replicas[0])
    mean.load_state_dict({name: copies.mean(dim=0) for name, copies in weights.items()}, strict=False)
    return mean


if __name__ == "__main__":
    torch.manual_seed(0)
    x = torch.randn(50_000, 64)  # Random points, labeled by a random linear classifier with ten classes.
    y = (x @ torch.randn(64, 10)).argmax(dim=1)
    batches = list(zip(x[:48_000].split(64), y[:48_000].split(64)))
    model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10))

    def loss_of(model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        return F.cross_entropy(model(batch[0]), batch[1])

    for workers in (1, 2, 4):
        start = time.perf_counter()
        # One worker's step moves the mean of n replicas by only 1/n of its length, so scale the learning rate by n.
        # Deep networks can explode with this rule. See "More workers" in docs/recipes.md.
        mean = layup(model, loss_of, batches, workers, lr=0.05 * workers)
        seconds = time.perf_counter() - start
        accuracy = (mean(x[48_000:]).argmax(dim=1) == y[48_000:]).float().mean()
        print(f"{workers} worker(s): {accuracy:.1%} accuracy after {len(batches)} batches, {seconds:.1f} s")
