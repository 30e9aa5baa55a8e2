"""Reference solutions for lesson 05."""

# %% 05.1
# A float32 takes 4 bytes, and biases have gradients too. Both uses of the middle layer accumulate into one .grad, so it
# counts once. A whole-model update keeps all three layers' gradients until the backward pass ends. Layer-wise
# updates keep one layer's gradient at a time, and the first layer's is the largest.
first, middle, last = (784 + 1) * 100, (100 + 1) * 100, (100 + 1) * 10
answer_05_1 = {"block": 4 * (first + middle + last), "layer": 4 * first}

# %% 05.2
# There were three bugs: .grad was never cleared, so the next backward() accumulated into it; the hook updated after
# every micro-batch instead of only the last; and iterating over modules finds a tied weight twice, so it had two hooks
# and was updated twice. model.parameters() yields each parameter once. Micro-batches are counted per parameter, not per
# model, because each parameter's hook fires separately.
from collections import Counter

import torch


def layerwise(model: torch.nn.Module, lr: float, parts: int) -> None:
    arrived: Counter[torch.Tensor] = Counter()

    def hook(parameter: torch.Tensor) -> None:
        arrived[parameter] += 1
        if arrived[parameter] % parts:
            return  # More micro-batches will accumulate into .grad.
        with torch.no_grad():
            parameter.add_(parameter.grad, alpha=-lr)
        parameter.grad = None

    for parameter in model.parameters():
        parameter.register_post_accumulate_grad_hook(hook)


answer_05_2 = layerwise

# %% 05.3
# Thread 2 must start before the whole-model update, so that it reads the middle layers while their gradients wait, but
# late enough to read the last layer after that update. With β = 2, the whole-model update is at 3 s. Thread 2 starts at
# 75% of a step, or 2.25 s. It reads layers 3 to 6 from 2.5 to 2.875 s, and layer 8 at 3.125 s.
answer_05_3 = {"offset": 75, "beta": 2}

# %% 05.4
# Each parameter's momentum buffer must persist across batches, so it is stored outside the hook. It starts at 0 and
# equals the gradient after the first step. The hook must return None.


def with_momentum(model: torch.nn.Module, lr: float, momentum: float) -> None:
    velocity = {weight: torch.zeros_like(weight) for weight in model.parameters()}

    def hook(weight: torch.Tensor) -> None:
        velocity[weight].mul_(momentum).add_(weight.grad)
        weight.data.sub_(lr * velocity[weight])
        weight.grad = None

    for weight in model.parameters():
        weight.register_post_accumulate_grad_hook(hook)


answer_05_4 = with_momentum
