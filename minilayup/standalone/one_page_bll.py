"""Block-local learning on one page, in plain PyTorch.

The model is split into blocks with one thread each, and no gradient flows between blocks. Instead, a small feedback
layer maps each label to a target direction in the block's output, and the block learns to align its output with it.

    python minilayup/standalone/one_page_bll.py

This is the simplest form of the method by Kappel, Nazeer, Fokam, Mayr and Subramoney, arXiv 2305.14974.
`minilayup.methods.blockwise.bll` has the other variants and says which parts come from the paper.
"""

import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

Thread = partial(ThreadPoolExecutor, 1, initializer=torch.set_num_threads, initargs=(1,))


def step(weights: nn.Module, lr: float) -> None:
    """Apply one SGD step to a module and clear its gradients."""
    for parameter in weights.parameters():
        if parameter.grad is not None:
            parameter.data.add_(parameter.grad, alpha=-lr)
            parameter.grad = None


def bll(
    blocks: Sequence[nn.Module], feedback: list[nn.Linear], batches: list[tuple[Tensor, Tensor]], lr: float
) -> None:
    """Train a sequence of blocks in place. ``feedback`` has a label-to-features layer for each block but the last."""

    def learn(k: int, x: Tensor, y: Tensor) -> Future[Any] | None:
        output = blocks[k](x)
        if k + 1 == len(blocks):
            F.cross_entropy(output, y).backward()
            downstream = None
        else:
            # The next block starts right away, without waiting for this block's backward pass.
            downstream = threads[k + 1].submit(learn, k + 1, output.detach(), y)
            z = output.detach().requires_grad_()
            F.cross_entropy(z @ feedback[k].weight, y).backward()  # The block's local loss.
            output.backward(z.grad)
            step(feedback[k], lr)
        step(blocks[k], lr)
        return downstream

    def finish(future: Future[Any] | None) -> None:
        """Wait until a batch has passed through all blocks, and re-raise any block's exception."""
        while future is not None:
            future = future.result()

    in_flight: deque[Future[Any]] = deque()
    with ExitStack() as stack:
        threads = [stack.enter_context(Thread()) for _ in blocks]
        for x, y in batches:
            in_flight.append(threads[0].submit(learn, 0, x, y))
            if len(in_flight) > len(blocks):
                finish(in_flight.popleft())
        while in_flight:
            finish(in_flight.popleft())


if __name__ == "__main__":
    torch.manual_seed(0)
    x = torch.randn(50_000, 64)  # Random points, labeled by a random linear classifier with ten classes.
    y = (x @ torch.randn(64, 10)).argmax(dim=1)
    batches = list(zip(x[:48_000].split(64), y[:48_000].split(64)))

    for count in [1, 2, 4]:
        parts = [nn.Sequential(nn.Linear(inputs, 256), nn.ReLU()) for inputs in (64, 256, 256)] + [nn.Linear(256, 10)]
        blocks = [nn.Sequential(*parts[k : k + 4 // count]) for k in range(0, 4, 4 // count)]
        feedback = [nn.Linear(10, 256, bias=False) for _ in blocks[1:]]
        start = time.perf_counter()
        bll(blocks, feedback, batches, lr=0.05)
        seconds = time.perf_counter() - start
        accuracy = (nn.Sequential(*blocks)(x[48_000:]).argmax(dim=1) == y[48_000:]).float().mean()
        print(f"{count} blocks: {accuracy:.1%} accuracy, {seconds:.1f} s")
