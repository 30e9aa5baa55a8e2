"""Lesson 05's exercises in which a hook trains: 05.2, where one is mended, and 05.4, where the reader writes one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...runtime.engines.process_state import seeded
from ..exercise import Verdict, same_weights

LR, MOMENTUM = 0.1, 0.9


class Tied(nn.Module):
    """A small network whose last layer uses the first one's weight, if ``tied``."""

    def __init__(self, tied: bool) -> None:
        super().__init__()
        self.first, self.middle, self.last = nn.Linear(6, 8, bias=False), nn.Linear(8, 6), nn.Linear(6, 8, bias=False)
        if tied:
            self.last.weight = self.first.weight

    def forward(self, x: Tensor) -> Tensor:
        """Logits [B, 8] of rows [B, 6]."""
        logits: Tensor = self.last(torch.tanh(self.middle(torch.tanh(self.first(x)))))
        return logits


Install = Callable[[nn.Module, float, int], None]


def _train(
    install: Install | None, tied: bool, batches: int, parts: int, momentum: float = 0.0
) -> tuple[nn.Module, int]:
    """Train the small network on fixed rows, with ``torch.optim.SGD`` if nothing is to be installed.

    Returns the network, and the peak of the bytes in ``.grad`` during the last backward pass.
    """
    with seeded(1):
        model = Tied(tied)
        x, y = torch.randn(batches, parts, 4, 6), torch.randint(8, (batches, parts, 4))
    optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=momentum) if install is None else None
    parameters = list(model.parameters())
    alive = [0]

    def count(leaf: Tensor) -> None:
        alive.append(sum(p.grad.nbytes for p in parameters if p.grad is not None))

    for parameter in parameters:
        parameter.register_post_accumulate_grad_hook(count)
    if install is not None:
        install(model, LR, parts)
    for batch in range(batches):
        if optimizer is not None:
            optimizer.zero_grad()
        for part in range(parts):
            del alive[1:]
            loss = F.cross_entropy(model(x[batch, part]), y[batch, part]) / parts
            loss.backward()
        if optimizer is not None:
            optimizer.step()
    return model, max(alive)


def _alive(install: Install, batches: int) -> tuple[int, int]:
    """The most bytes in ``.grad`` at once while an installed hook trains, and those of all gradients."""
    model, peak = _train(install, False, batches, 1)
    return peak, sum(p.nbytes for p in model.parameters())


CASES = [  # (tied, batches, parts, what it is, what is wrong, hint)
    (False, 1, 1, "one batch, no tied weight", "a single step already differs",
     "Follow one parameter by hand: x -= lr * gradient, once."),
    (False, 3, 1, "three batches", "the first step is right, later ones are not: the batch before is still in .grad",
     "A gradient that has been written must be freed, or the next backward() adds to it."),
    (True, 1, 1, "a tied weight", "the tied weight is written twice",
     "Two modules hold this one parameter, so walking the modules finds it twice. How many hooks has it?"),
    (False, 2, 3, "batches of three micro-batches", "layers are written before all micro-batches are in",
     "The hook fires at each backward(). At which of them is the batch's gradient complete?"),
    (True, 3, 2, "a tied weight and micro-batches together", "the two do not work together",
     "Count arrivals for each parameter, not for each module."),
]  # fmt: skip


GRADIENT_HOOK = (
    "uses register_hook, a gradient hook, which runs before .grad is there",
    "It is given the gradient, and what it returns takes the gradient's place. "
    "register_post_accumulate_grad_hook is given the parameter.",
)


def repaired(answer: Any) -> Verdict:
    """05.2: a function (model, lr, parts) after which ``backward()`` alone trains, bit for bit as `torch.optim.SGD`."""
    expected = "the bits of torch.optim.SGD, each layer written during the backward pass and its gradient freed"
    if not callable(answer):
        return Verdict(False, expected, f"{answer!r}, which cannot be called", "Give the function itself.")
    for tied, batches, parts, case, what, hint in CASES:
        try:
            model, _ = _train(answer, tied, batches, parts)
        except (RuntimeError, TypeError, AttributeError) as error:
            return Verdict(False, expected, f"{case}: {type(error).__name__}: {error}", hint)
        if any(p._backward_hooks for p in model.parameters()):
            return Verdict(False, expected, *GRADIENT_HOOK)
        if same_weights(model, _train(answer, tied, 0, parts)[0]):
            hint = "Which line changes a parameter, and at which backward() is it reached?"
            return Verdict(False, expected, f"{case}: no weight is ever written", hint)
        if not same_weights(model, _train(None, tied, batches, parts)[0]):
            return Verdict(False, expected, f"{case}: {what}", hint)
        if any(p.grad is not None for p in model.parameters()):
            hint = "The bits are right, the memory is not. When may .grad be let go?"
            return Verdict(False, expected, f"{case}: gradients are not freed after they were written", hint)
    peak, whole = _alive(answer, 2)
    if peak >= whole:
        hint = "Write a parameter in its own hook, not all of them in the last hook that fires."
        return Verdict(False, expected, "block writing: all gradients are alive at once", hint)
    return Verdict(True, expected, f"bits equal in {len(CASES)} cases; at most {peak} of {whole} bytes in .grad")


def written(answer: Any) -> Verdict:
    """05.4: a function (model, lr, momentum) after which ``backward()`` alone trains, with momentum."""
    expected = "the weights of torch.optim.SGD with momentum, each written in its own hook and its gradient dropped"
    if not callable(answer):
        return Verdict(False, expected, f"{answer!r}, which cannot be called", "Give the function itself.")

    def install(model: nn.Module, lr: float, parts: int) -> None:
        answer(model, lr, MOMENTUM)

    for tied, batches, case in ((False, 1, "one batch"), (False, 4, "four batches"), (True, 4, "a shared weight")):
        model, _ = _train(install, tied, batches, 1)
        if any(p._backward_hooks for p in model.parameters()):
            return Verdict(False, expected, *GRADIENT_HOOK)
        yours, hint = _amiss(model, tied, batches)
        if yours:
            return Verdict(False, expected, f"{case}: {yours}", hint)
    peak, whole = _alive(install, 4)
    if peak >= whole:
        hint = "Write a weight in its own hook, not all of them in the last hook that is called."
        return Verdict(False, expected, "all gradients are there at once, as with optimizer.step()", hint)
    return Verdict(True, expected, f"the weights of torch.optim.SGD; at most {peak} of {whole} bytes in .grad")


def _amiss(model: nn.Module, tied: bool, batches: int) -> tuple[str, str]:
    """What is wrong with a network that was trained with momentum, and a hint; two empty texts if nothing is."""

    def like(momentum: float, batches: int) -> bool:
        return same_weights(model, _train(None, tied, batches, 1, momentum)[0], within=1e-6)

    if like(0, 0):
        hint = "Which line changes a weight, and who calls it? (w = … only gives a name to new numbers.)"
        return "no weight is ever written", hint
    if any(p.grad is not None for p in model.parameters()):
        return "gradients are still there after the pass", "The next backward() adds to a .grad that is left."
    if like(MOMENTUM, batches):
        return "", ""
    if batches == 1:
        return "the first step already differs", "At the first step each v is its own weight's gradient."
    if like(0, batches):
        return "it trains as without momentum", "What has to be remembered from one batch to the next, and where?"
    return "the first step is right, later ones are not", "Has each weight a v of its own, and does it live on?"
