"""Block-local learning on one page, in plain PyTorch.

A model in blocks, each with a thread of its own.  No gradient passes from one block to another: beside each block a few
feedback weights say what every label looks like in its output, and the block makes its output look more like that.

    python minilayup/one_page_bll.py

The method: Kappel, Nazeer, Fokam, Mayr and Subramoney, arXiv 2305.14974, in its simplest form.  `minilayup.methods.blockwise.bll`
has the others, and says what of them is the paper's.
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
    """SGD."""
    for parameter in weights.parameters():
        if parameter.grad is not None:
            parameter.data.add_(parameter.grad, alpha=-lr)
            parameter.grad = None


def bll(
    blocks: Sequence[nn.Module], feedback: list[nn.Linear], batches: list[tuple[Tensor, Tensor]], lr: float
) -> None:
    """Train blocks that follow one another; ``feedback`` has a layer for each but the last, from labels to features."""

    def learn(k: int, x: Tensor, y: Tensor) -> Future[Any] | None:
        output = blocks[k](x)
        if k + 1 == len(blocks):
            F.cross_entropy(output, y).backward()
            above = None
        else:
            above = threads[k + 1].submit(learn, k + 1, output.detach(), y)  # it need not wait for what we learn
            z = output.detach().requires_grad_()
            F.cross_entropy(z @ feedback[k].weight, y).backward()  # does the output look like its label?
            output.backward(z.grad)
            step(feedback[k], lr)
        step(blocks[k], lr)
        return above

    def finish(block: Future[Any] | None) -> None:
        while block is not None:
            block = block.result()  # or its error

    under_way: deque[Future[Any]] = deque()
    with ExitStack() as stack:
        threads = [stack.enter_context(Thread()) for _ in blocks]
        for x, y in batches:
            under_way.append(threads[0].submit(learn, 0, x, y))
            if len(under_way) > len(blocks):
                finish(under_way.popleft())
        while under_way:
            finish(under_way.popleft())


if __name__ == "__main__":
    torch.manual_seed(0)
    x = torch.randn(50_000, 64)  # points; which of ten directions does each lie in?
    y = (x @ torch.randn(64, 10)).argmax(dim=1)
    batches = list(zip(x[:48_000].split(64), y[:48_000].split(64)))

    for count in [1, 2, 4]:
        parts = [nn.Sequential(nn.Linear(inputs, 256), nn.ReLU()) for inputs in (64, 256, 256)] + [nn.Linear(256, 10)]
        blocks = [nn.Sequential(*parts[k : k + 4 // count]) for k in range(0, 4, 4 // count)]
        feedback = [nn.Linear(10, 256, bias=False) for _ in blocks[1:]]
        start = time.perf_counter()
        bll(blocks, feedback, batches, lr=0.05)
        seconds = time.perf_counter() - start
        right = (nn.Sequential(*blocks)(x[48_000:]).argmax(dim=1) == y[48_000:]).float().mean()
        print(f"{count} blocks: {right:.1%} right, {seconds:.1f} s")
