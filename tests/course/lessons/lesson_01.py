"""Test data for lesson 01: the wrong answers that its checks must recognize."""

from typing import Any

import torch


def buggy_sgd(clear: bool = True, sign: float = 1, late: bool = False, rate: float = 1, variant: str = "plain") -> Any:
    """Return a hand-written SGD loop with the selected bugs."""

    def train(model: Any, loss: Any, batches: Any, lr: float, momentum: float, weight_decay: float) -> None:
        velocity = [torch.zeros_like(p) for p in model.parameters()]
        for batch in batches:
            if clear:
                model.zero_grad()
            loss(model, batch).backward()
            with torch.no_grad():
                for p, v in zip(model.parameters(), velocity):
                    g = p.grad + sign * weight_decay * p * (variant != "decoupled")
                    if variant == "decoupled":
                        p.mul_(1 - lr * weight_decay)
                    old = v.clone()
                    v.mul_(0 if variant == "none" else momentum).add_(
                        g, alpha=1 - momentum if variant == "damped" else 1
                    )
                    step = g + momentum * v if variant == "nesterov" else v
                    p.sub_(rate * lr * (old if late else step))

    return train


def rebinds(model: Any, loss: Any, batches: Any, lr: float, momentum: float, weight_decay: float) -> None:
    """Rebind the loop variable instead of updating the parameter in place."""
    for batch in batches:
        model.zero_grad()
        loss(model, batch).backward()
        for p in model.parameters():
            p = p - lr * p.grad


def one_batch(model: Any, loss: Any, batches: Any, *settings: float) -> None:
    buggy_sgd()(model, loss, batches[:1], *settings)


def short_sgd(key: Any = id, dtype: Any = None, rebinds_velocity: bool = False, fixed_lr: float = 0) -> Any:
    """Return an SGD loop that stores its velocities in ``dtype``, under ``key(parameter)``. The default is correct."""

    def train(model: Any, loss: Any, batches: Any, lr: float, momentum: float, weight_decay: float) -> None:
        velocity = {key(p): torch.zeros_like(p, dtype=dtype) for p in model.parameters()}
        for batch in batches:
            model.zero_grad()
            loss(model, batch).backward()
            for p in model.parameters():
                v = momentum * velocity[key(p)] + p.grad + weight_decay * p.data
                if not rebinds_velocity:
                    velocity[key(p)].copy_(v)
                p.data -= (fixed_lr or lr) * v

    return train


MUTANTS: dict[str, dict[str, tuple[Any, str]]] = {
    "01.1": {
        "memory of the ReLU and of the layer after it is counted twice": (209_920, "same piece"),
        "the same, without the loss": (204_800, "same piece"),
        "a linear layer keeps its output": (215_040, "does not save its output"),
        "the batch counts": (508_928, "the batch too"),
        "every row of the table is counted separately": (611_328, "same piece"),
        "the weights count": (465_960, "the weights too"),
        "only the weights": (358_440, "the weights"),
        "the loss keeps nothing": (102_400, "last line"),
        "numbers, not bytes": (26_880, "4 bytes"),
        "one image": (840, "whole batch"),
        "kilobytes": (107.5, "answer in bytes"),
        "just outside the tolerance": (108_700, "factor of 1.011"),
        "a guess": (150_000, "too high"),
    },
    "01.2": {
        "all three faults, as in the notebook": (buggy_sgd(clear=False, sign=-1, late=True), "still zero"),
        "gradients add up": (buggy_sgd(clear=False), "accumulate"),
        "decay pushes outwards": (buggy_sgd(sign=-1), "away from zero"),
        "the weight moves before the velocity": (buggy_sgd(late=True), "one step late"),
        "no momentum": (buggy_sgd(variant="none"), "no momentum"),
        "damped momentum": (buggy_sgd(variant="damped"), "damped"),
        "Nesterov's momentum": (buggy_sgd(variant="nesterov"), "Nesterov"),
        "no decay": (buggy_sgd(sign=0), "no weight decay"),
        "decoupled weight decay": (buggy_sgd(variant="decoupled"), "bypasses the velocity"),
        "half the rate": (buggy_sgd(rate=0.5), "0.50 times"),
        "uphill": (buggy_sgd(rate=-1), "uphill"),
        "a new tensor instead of the parameter": (rebinds, "in place"),
        "a new tensor instead of the velocity": (short_sgd(rebinds_velocity=True), "rebinds a name"),
        "a fixed learning rate": (short_sgd(fixed_lr=0.1), "times the correct one"),
        "one velocity for all weights of a shape": (short_sgd(key=lambda p: p.shape), "with momentum only"),
        "almost the right rate": (buggy_sgd(rate=1.001), "1.001 times"),
        "one step, not one a batch": (one_batch, "step 2: the weights do not change"),
        "a path instead of a function": ([1.0], "not a function"),
    },
    "01.3": {
        "the network of the figure": ((256, 3), "first layer"),
        "too wide": ((2048, 4), "memory"),
        "shallow and as wide as memory allows": ((1500, 3), "first layer"),
        "just below the ratio": ((442, 11), "1.8496"),
        "no hidden layer": ((256, 0), "positive integers"),
        "too deep": ((256, 40), "memory"),
        "far too large": ((100_000, 3), "memory"),
    },
}
