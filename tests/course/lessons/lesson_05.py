"""Test data for lesson 05: the wrong answers that its checks must recognize."""

from collections import Counter
from collections.abc import Callable
from typing import Any

import torch
from torch import nn


# -- wrong answers -----------------------------------------------------------------------------------------------------
def never_freed(model: nn.Module, lr: float, parts: int) -> None:
    def hook(p: torch.Tensor) -> None:
        p.data.add_(p.grad, alpha=-lr)

    for p in model.parameters():
        p.register_post_accumulate_grad_hook(hook)


def unrepaired(model: nn.Module, lr: float, parts: int) -> None:
    """Install the notebook's hook, with all of its bugs."""

    def hook(p: torch.Tensor) -> None:
        p.data.add_(p.grad, alpha=-lr)

    for module in model.modules():
        for p in module.parameters(recurse=False):
            p.register_post_accumulate_grad_hook(hook)


def a_hook_for_each_module(model: nn.Module, lr: float, parts: int) -> None:
    """Free the gradient, but register per module, so the tied weight's second hook finds no gradient."""

    def hook(p: torch.Tensor) -> None:
        p.data.add_(p.grad, alpha=-lr)
        p.grad = None

    for module in model.modules():
        for p in module.parameters(recurse=False):
            p.register_post_accumulate_grad_hook(hook)


def updates_tied_weight_twice(model: nn.Module, lr: float, parts: int) -> None:
    """Apply a tied weight's full gradient once per module that uses it."""
    uses = [p for module in model.modules() for p in module.parameters(recurse=False)]

    def hook(p: torch.Tensor) -> None:
        for q in uses:
            if q is p:
                p.data.add_(p.grad, alpha=-lr)
        p.grad = None

    for p in model.parameters():
        p.register_post_accumulate_grad_hook(hook)


def at_each_micro_batch(model: nn.Module, lr: float, parts: int) -> None:
    def hook(p: torch.Tensor) -> None:
        p.data.add_(p.grad, alpha=-lr)
        p.grad = None

    for p in model.parameters():
        p.register_post_accumulate_grad_hook(hook)


def gradient_hook(model: nn.Module, lr: float, parts: int) -> None:
    for p in model.parameters():
        p.register_hook(lambda grad, p=p: p.data.add_(grad, alpha=-lr))


def all_at_the_end(model: nn.Module, lr: float, parts: int) -> None:
    parameters = list(model.parameters())
    arrived = [0]

    def hook(p: torch.Tensor) -> None:
        arrived[0] += 1
        if arrived[0] % (parts * len(parameters)) == 0:
            for q in parameters:
                q.data.add_(q.grad, alpha=-lr)
                q.grad = None

    for p in parameters:
        p.register_post_accumulate_grad_hook(hook)


def halved_learning_rate(model: nn.Module, lr: float, parts: int) -> None:
    at_each_micro_batch(model, lr / 2, parts)


def counting(
    step: Any = lambda p, lr, parts: p.add_(p.grad, alpha=-lr),
    is_due: Any = lambda calls, parts: calls % parts == 0,
    per_module: bool = False,
) -> Any:
    """Return an answer to exercise 05.2 that counts each parameter's hook calls. The default is correct."""

    def install(model: nn.Module, lr: float, parts: int) -> None:
        calls: Counter[Any] = Counter()

        @torch.no_grad()
        def hook(p: Any) -> None:
            if p.grad is None:
                return
            calls[p] += 1
            if is_due(calls[p], parts):
                step(p, lr, parts)
                p.grad = None

        for _, p in model.named_parameters(remove_duplicate=not per_module):
            p.register_post_accumulate_grad_hook(hook)

    return install


def deferred(count: int) -> Any:
    """Return an answer that frees each .grad in its hook, but applies the steps in groups of ``count``."""

    def install(model: nn.Module, lr: float, parts: int) -> None:
        steps = []

        def step(p: Any, lr: float, parts: int) -> None:
            steps.append((p, lr * p.grad))
            if len(steps) == count or p is next(model.parameters()):
                while steps:
                    torch.Tensor.sub_(*steps.pop())

        counting(step)(model, lr, parts)

    return install


# -- 05.4: with momentum -----------------------------------------------------------------------------------------------
def register_hooks(model: nn.Module, hook: Callable[[Any], None]) -> None:
    for p in model.parameters():
        p.register_post_accumulate_grad_hook(hook)


def without_momentum(model: nn.Module, lr: float, momentum: float) -> None:
    """Install the lesson's example hook, which ignores momentum."""
    at_each_micro_batch(model, lr, 1)


def with_momentum(model: nn.Module, lr: float, momentum: float, scale: float = 1.0, drop: bool = True) -> None:
    v = {p: torch.zeros_like(p) for p in model.parameters()}

    def hook(p: Any) -> None:
        v[p] = momentum * v[p] + scale * p.grad
        p.data -= lr * v[p]
        if drop:
            p.grad = None

    register_hooks(model, hook)


def keeps_gradients(model: nn.Module, lr: float, momentum: float) -> None:
    with_momentum(model, lr, momentum, drop=False)


def dampened_momentum(model: nn.Module, lr: float, momentum: float) -> None:
    with_momentum(model, lr, momentum, scale=1 - momentum)


def updates_before_the_velocity(model: nn.Module, lr: float, momentum: float) -> None:
    v = {p: torch.zeros_like(p) for p in model.parameters()}

    def hook(p: Any) -> None:
        p.data -= lr * v[p]
        v[p] = momentum * v[p] + p.grad
        p.grad = None

    register_hooks(model, hook)


def shared_momentum_buffer(model: nn.Module, lr: float, momentum: float) -> None:
    """Share one momentum buffer among all parameters of the same shape."""
    v: dict[Any, Any] = {}

    def hook(p: Any) -> None:
        v[p.shape] = momentum * v.get(p.shape, 0) + p.grad
        p.data -= lr * v[p.shape]
        p.grad = None

    register_hooks(model, hook)


def after_the_pass(model: nn.Module, lr: float, momentum: float) -> None:
    """Run the whole optimizer step in the last hook of the backward pass."""
    parameters = list(model.parameters())
    optimizer = torch.optim.SGD(parameters, lr=lr, momentum=momentum)
    arrived = [0]

    def hook(p: Any) -> None:
        arrived[0] += 1
        if arrived[0] % len(parameters) == 0:
            optimizer.step()
            optimizer.zero_grad()

    register_hooks(model, hook)


BLOCK = 4 * (785 * 100 + 101 * 100 + 101 * 10)
LAYER = 4 * 785 * 100

MUTANTS: dict[str, dict[str, tuple[Any, str]]] = {
    "05.1": {
        "each use of a layer has a gradient": ({"block": BLOCK + 4 * 10100, "layer": LAYER}, "twice"),
        "layer-wise updates need no gradient": ({"block": BLOCK, "layer": 0}, "no gradient at all"),
        "the first gradient is the peak": ({"block": BLOCK, "layer": 4 * 1010}, "last layer"),
        "the mean layer is the peak": ({"block": BLOCK, "layer": BLOCK / 3}, "mean"),
        "both ways keep everything": ({"block": BLOCK, "layer": BLOCK}, "all gradients at once"),
        "numbers, not bytes": ({"block": BLOCK / 4, "layer": LAYER / 4}, "4 bytes"),
        "biases have none": ({"block": 4 * (78400 + 10000 + 1000), "layer": LAYER}, "biases"),
    },
    "05.2": {
        "an applied gradient is freed automatically": (never_freed, "freed"),
        "unrepaired": (unrepaired, "freed"),
        "each module owns its weight": (a_hook_for_each_module, "how many hooks"),
        "each use is an update": (updates_tied_weight_twice, "how often is it updated"),
        "the hook fires once a batch": (at_each_micro_batch, "micro-batches"),
        "a gradient hook will do": (gradient_hook, "uses register_hook"),
        "hooks that update the whole model": (all_at_the_end, "waits for another"),
        "a counter that is never reset": (counting(is_due=lambda calls, parts: calls == parts), "keeps between calls"),
        "divides by parts again": (counting(step=lambda p, lr, parts: p.sub_(lr * p.grad / parts)), "by how much"),
        "a fixed learning rate": (counting(step=lambda p, lr, parts: p.sub_(0.1 * p.grad)), "single step"),
        "the second hook of a tied weight returns early": (counting(per_module=True), "how many hooks"),
        "gradients are set aside until the last hook": (deferred(4), "waits for another"),
        "two parameters are updated together": (deferred(2), "waits for another"),
        "wrong step size": (halved_learning_rate, "single step"),
    },
    "05.3": {
        "the last layers gain at every offset": ({"offset": 50, "beta": 2}, "last one"),
        "earlier writes are enough": ({"offset": 0, "beta": 2}, "no layer gains"),
        "the backward pass does not matter": ({"offset": 75, "beta": 0.5}, "larger beta"),
        "thread 2 starts too early": ({"offset": 10, "beta": 2}, "start it later"),
        "the offset is out of range": ({"offset": 150, "beta": 2}, "offset"),
        "any number of layers": ({"offset": 75, "beta": 2, "layers": 6}, "layers"),
    },
    "05.4": {
        "the hook of the lesson": (without_momentum, "without momentum"),
        "a gradient that was used goes away by itself": (keeps_gradients, "remain"),
        "v is a mean of gradients": (dampened_momentum, "first step"),
        "one v for all weights of a shape": (shared_momentum_buffer, "its own parameter's"),
        "optimizer step in the last hook": (after_the_pass, "waits for another"),
        "a fixed momentum": (lambda model, lr, momentum: with_momentum(model, lr, 0.9), "four batches"),
        "the update precedes the velocity": (updates_before_the_velocity, "its step is zero"),
    },
}
