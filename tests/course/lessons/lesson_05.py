"""Test data for lesson 05: the findings its figure must show and the wrong answers its checks must recognize."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

import minilayup as lu
from minilayup import models, tasks
from minilayup._compat.figures.figure import Data
from minilayup._compat.figures.update_waterfall import UPDATES
from minilayup.experiments.footprint import gradient_memory
from minilayup.experiments.measure import ages
from minilayup.runtime.threads import Program

HERE = '"at this offset"'
MEAN = '"mean over all offsets"'


def offset_hogwild(update: str, offset: float) -> lu.Hogwild:
    """Return Hogwild! with two workers, the second of which starts ``offset`` virtual seconds late."""

    class OffsetHogwild(lu.Hogwild):
        def programs(self, run: Any) -> list[Program]:
            programs = super().programs(run)
            body = programs[1].body

            def delayed_body() -> None:
                run.clock.sleep(offset)
                body()

            programs[1].body = delayed_body
            return programs

    return OffsetHogwild(2, update)


def trace(method: lu.Hogwild, layers: int, beta: float, batches: int, jitter: float = 0.0, seed: int = 0) -> Any:
    """Train an MLP with ``layers`` layers on the virtual clock and return the trace."""
    x = torch.zeros(64, 8)
    y = torch.zeros(64, dtype=torch.long)
    task = lu.Task(lambda: models.mlp(4, layers - 1, 8, 2), (x, y), (x, y), tasks.classification_loss)
    run = lu.train(
        task,
        method,
        samples=batches,
        batch_size=1,
        rule=lu.rules.SGD(lr=1e-6),
        seed=seed,
        progress=False,
        engine=lu.Virtual(backward=beta, jitter=jitter),
        evaluate_every=10**9,
    )
    return run.trace


def matches_real_run(data: Data) -> bool:
    """Check the figure's closed-form times for thread 1's first batch against a run, in both update modes."""
    layers = len(data["ready"])
    beta = data["step"] - 1
    for update in UPDATES:
        run = trace(offset_hogwild(update, data["begins"]), layers, beta, batches=8)
        ready = {e.layer: e.end for e in run.events("backward") if e.batch == 0}
        written = {e.layer: e.end for e in run.events("write") if e.batch == 0}
        measured = [first for first, *_ in ages(run)]
        for k in range(layers):
            pairs = [
                (ready[k], data["ready"][k]),
                (written[k], data[f"{update}_written"][k]),
                (measured[k], data[f"{update}_age"][k]),
                (ready[k] + measured[k], data[f"{update}_read"][k]),
            ]
            if any(abs(actual - expected) > 1e-6 for actual, expected in pairs):
                return False
    return True


def last_layers_gain_one_step(data: Data) -> bool:
    """Check that the last four of six layers are one full step fresher, and the first two gain nothing."""
    return data["saved"][:2] == [0, 0] and all(abs(s - data["step"]) < 1e-9 for s in data["saved"][2:])


def single_worker_gains_nothing(data: Data) -> bool:
    """Check that a single worker gains nothing: layers are updated earlier, but not read earlier."""
    earlier = [b - w for b, w in zip(data["block_written"], data["layer_written"])]
    alone = [trace(lu.Hogwild(1, update), len(earlier), data["step"] - 1, batches=4) for update in UPDATES]
    ends = [max(event.end for event in run.events()) for run in alone]
    return statistics.fmean(earlier) > 0.5 and data["saved"] == [0] * len(earlier) and ends[0] == ends[1]


def gain_grows_with_depth(data: Data) -> bool:
    """Check that the mean gain over all offsets grows with depth, also in runs and beyond the spread of three seeds."""
    layers = len(data["ready"])
    seeds = range(3)
    measured = []
    for seed in seeds:
        block, layer = (
            [statistics.fmean(a) for a in ages(trace(lu.Hogwild(2, update), layers, 2, 300, 0.3, seed), 60)]
            for update in UPDATES
        )
        measured.append([b - w for b, w in zip(block, layer)])

    means, spreads = ([f(column) for column in zip(*measured)] for f in (statistics.fmean, statistics.stdev))
    rising = all(a < b for a, b in zip(data["saved"], data["saved"][1:]))
    near = all(abs(m - s) < 0.1 + 3 * d for m, s, d in zip(means, data["saved"], spreads))
    return rising and near and means[-1] - means[0] > 5 * max(spreads[0], spreads[-1])


def one_gradient_at_a_time(data: Data) -> bool:
    """Check that block updates hold the gradients of all layers at once, and layer-wise updates only one."""
    layers = len(data["ready"])
    for update in UPDATES:
        model = nn.Sequential(*(nn.Linear(5, 5) for _ in range(layers)))
        peak, _ = gradient_memory(model, model(torch.ones(2, 5)).sum(), update)
        if peak != data[f"{update}_alive"] * 4 * 30:
            return False
    return data["block_alive"] == layers > 1


FINDINGS: list[tuple[str, Callable[[Data], bool]]] = [
    (f"UpdateWaterfall offset=70 layers=6 beta=2 ages={HERE}", last_layers_gain_one_step),
    (f"UpdateWaterfall offset=70 layers=6 beta=2 ages={HERE}", matches_real_run),
    (f"UpdateWaterfall offset=85 layers=7 beta=2.5 ages={HERE}", matches_real_run),
    (f"UpdateWaterfall offset=35 layers=5 beta=1.5 ages={HERE}", matches_real_run),
    (f"UpdateWaterfall offset=0 layers=6 beta=2 ages={HERE}", single_worker_gains_nothing),
    (f"UpdateWaterfall offset=70 layers=8 beta=2 ages={MEAN}", gain_grows_with_depth),
    (f"UpdateWaterfall offset=70 layers=6 beta=2 ages={HERE}", one_gradient_at_a_time),
]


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
        "the last layers gain at every offset": (f"UpdateWaterfall offset=50 layers=8 beta=2 ages={HERE}", "last one"),
        "earlier writes are enough": (f"UpdateWaterfall offset=0 layers=8 beta=2 ages={HERE}", "no layer gains"),
        "the backward pass does not matter": (
            f"UpdateWaterfall offset=75 layers=8 beta=0.5 ages={HERE}",
            "larger beta",
        ),
        "thread 2 starts too early": ({"offset": 10, "beta": 2}, "start it later"),
        "the offset is out of range": ({"offset": 150, "beta": 2}, "offset"),
        "any number of layers": (f"UpdateWaterfall offset=75 layers=6 beta=2 ages={HERE}", "layers"),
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
