"""PD-ASGD on one page, in plain PyTorch.

Forward threads and backward threads share one set of weights and are connected by a queue. There is no lock and no
``optimizer.step()``. Each layer is updated as soon as its gradient is ready, even while other threads are reading it.

    python minilayup/standalone/one_page_pd_asgd.py

The method is by Fokam, Nazeer et al., arXiv 2410.05985, versions 1 to 3. `minilayup.methods.pd_asgd` implements the
same algorithm with options for experiments, and says which parts are reconstructed.
"""

import copy
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from queue import Queue
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

Loss = Callable[[nn.Module, Any], Tensor]  # (model, batch) -> the batch's mean loss
Threads = partial(ThreadPoolExecutor, initializer=torch.set_num_threads, initargs=(1,))  # One core per thread.


def view_of(model: nn.Module, lr: float) -> nn.Module:
    """Create a module for one batch in flight, with the model's weights but separate activations and gradients."""

    def on_gradient(layer: Any) -> None:
        layer.data.add_(layer.grad, alpha=-lr)  # The SGD step, on the shared weights.
        layer.grad = None

    view = copy.deepcopy(model)
    view.load_state_dict(model.state_dict(), assign=True)  # assign=True shares the storage instead of copying it.
    for layer in view.parameters():
        layer.register_post_accumulate_grad_hook(on_gradient)
    return view


def pd_asgd(
    model: nn.Module, loss_of: Loss, batches: list[Any], lr: float, forwards: int, backwards: int, slack: int = 1
) -> None:
    """Train a model in place with ``forwards`` + ``backwards`` threads and ``slack`` extra batches in flight."""
    views: Queue[nn.Module] = Queue()
    for _ in range(forwards + backwards + slack):
        views.put(view_of(model, lr))

    def forward(batch: Any) -> Future[None]:
        view = views.get()  # Blocks while all views are in use, which bounds memory and staleness.
        loss = loss_of(view, batch)
        return backward_threads.submit(backward, view, loss)  # Queue the loss for a backward thread.

    def backward(view: nn.Module, loss: Tensor) -> None:
        try:
            loss.backward()  # Other threads may have updated the weights since the forward pass.
        finally:
            views.put(view)

    with Threads(backwards) as backward_threads, Threads(forwards) as forward_threads:
        for future in forward_threads.map(forward, batches):
            future.result()  # Re-raises an exception from the backward thread.


if __name__ == "__main__":
    torch.manual_seed(0)
    x = torch.randn(50_000, 64)  # Random points, labeled by a random linear classifier with ten classes.
    y = (x @ torch.randn(64, 10)).argmax(dim=1)
    batches = list(zip(x[:48_000].split(64), y[:48_000].split(64)))

    def loss_of(model: nn.Module, batch: tuple[Tensor, Tensor]) -> Tensor:
        return F.cross_entropy(model(batch[0]), batch[1])

    for forwards, backwards in [(1, 1), (1, 2), (2, 4)]:
        model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10))
        start = time.perf_counter()
        pd_asgd(model, loss_of, batches, 0.05, forwards, backwards)
        seconds = time.perf_counter() - start
        accuracy = (model(x[48_000:]).argmax(dim=1) == y[48_000:]).float().mean()
        print(f"{forwards} forward : {backwards} backward: {accuracy:.1%} accuracy, {seconds:.1f} s")
