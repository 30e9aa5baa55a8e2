"""The checks for exercises 05.2 and 05.4, in which the student repairs and writes an optimizer hook."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...host.process_state import seeded
from ..exercise import explain_error, has_same_weights
from .checking import Problem, expects, in_case, require_function

# Unusual values expose an answer that ignores its arguments.
LR = 0.13
MOMENTUM = 0.8
_is_close = partial(has_same_weights, within=1e-6)  # Rounding in float32 is below 1e-7, and mistakes are above 1e-4.


class TiedNet(nn.Module):
    """A small MLP whose first and last layers share one weight if ``tied`` is true."""

    def __init__(self, tied: bool) -> None:
        super().__init__()
        self.first = nn.Linear(6, 8, bias=False)
        self.middle = nn.Linear(8, 6)
        self.last = nn.Linear(6, 8, bias=False)
        if tied:
            self.last.weight = self.first.weight

    def forward(self, x: Tensor) -> Tensor:
        """Map inputs of shape [B, 6] to logits of shape [B, 8]."""
        logits: Tensor = self.last(torch.tanh(self.middle(torch.tanh(self.first(x)))))
        return logits


Install = Callable[[nn.Module, float, int], None]


def _train(
    install: Install | None, tied: bool, batches: int, parts: int, momentum: float = 0.0
) -> tuple[nn.Module, bool]:
    """Train a `TiedNet` on fixed random data.

    Args:
        install: A function (model, lr, parts) that registers optimizer hooks, or None to use `torch.optim.SGD`.
        tied: Whether the first and last layers share a weight.
        batches: The number of batches.
        parts: The number of micro-batches per batch.
        momentum: The momentum of `torch.optim.SGD`.

    Returns:
        The model, and whether the last backward pass completed a gradient before an earlier one was applied and freed.
    """
    with seeded(1):
        model = TiedNet(tied)
        x = torch.randn(batches, parts, 4, 6)
        y = torch.randint(8, (batches, parts, 4))

    optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=momentum)
    before: dict[Tensor, Tensor] = {}  # Each parameter's value at the start of the backward pass.
    completed: list[Tensor] = []
    delays: list[bool] = []

    def on_gradient(leaf: Tensor) -> None:
        delays.extend(p.grad is not None or p.equal(before[p]) for p in completed)
        completed.append(leaf)

    for parameter in model.parameters():
        parameter.register_post_accumulate_grad_hook(on_gradient)

    if install is not None:
        install(model, LR, parts)

    for batch in range(batches):
        for part in range(parts):
            before = {p: p.clone() for p in model.parameters()}
            completed.clear()
            delays.clear()
            loss = F.cross_entropy(model(x[batch, part]), y[batch, part]) / parts
            loss.backward()
        if install is None:
            optimizer.step()
            optimizer.zero_grad()
    return model, any(delays)


class _HookCase(NamedTuple):
    """A test case: the arguments of `_train`, and a hint that points to what it adds to the earlier cases."""

    tied: bool
    batches: int
    parts: int
    name: str
    hint: str


CASES = [
    _HookCase(
        tied=False,
        batches=1,
        parts=1,
        name="a single step",
        hint="In the first step, a hook must add -lr times its own parameter's gradient. What does yours add?",
    ),
    _HookCase(
        tied=False,
        batches=4,
        parts=1,
        name="four batches",
        hint="The first step is correct. Follow whatever your hook keeps between calls into the later batches.",
    ),
    _HookCase(
        tied=True,
        batches=4,
        parts=1,
        name="a tied weight",
        hint="Here, two modules share one parameter. How many hooks does it get, and how often is it updated?",
    ),
    _HookCase(
        tied=False,
        batches=2,
        parts=3,
        name="batches of three micro-batches",
        hint="With parts=1, the weights are correct. Follow one parameter through six backward() calls: what is in "
        "its .grad, when is it updated, and by how much?",
    ),
    _HookCase(
        tied=True,
        batches=3,
        parts=5,
        name="a tied weight and five micro-batches",
        hint="A tied weight alone works, and so do three micro-batches. How many hooks run for the tied weight in "
        "each backward() call, and in which call is it updated?",
    ),
]


@expects("the weights of torch.optim.SGD, with each gradient applied and freed in its own hook")
def check_repaired_hook(answer: Any) -> str:
    """Check exercise 05.2, in which the student repairs hooks that apply SGD during the backward pass.

    The answer is a function ``(model, lr, parts)`` that installs the hooks, where ``parts`` counts micro-batches. It
    passes if training matches `torch.optim.SGD` up to rounding, and each hook applies and frees its own gradient.
    """
    require_function(answer)
    return _check_hooks(answer, CASES, momentum=0)


@expects("the weights of torch.optim.SGD with momentum, with each gradient applied and freed in its own hook")
def check_momentum_hook(answer: Any) -> str:
    """Check exercise 05.4, in which the student writes hooks that apply SGD with momentum in ``backward()``.

    The answer is a function ``(model, lr, momentum)`` that installs the hooks. It passes under the conditions of
    exercise 05.2, but without micro-batches.
    """
    require_function(answer)
    cases = [case for case in CASES if case.parts == 1]
    return _check_hooks(lambda model, lr, parts: answer(model, lr, MOMENTUM), cases, MOMENTUM)


def _check_hooks(install: Install, cases: list[_HookCase], momentum: float) -> str:
    """Raise `Problem` at the first test case that a student's hooks fail, or describe their success."""
    for case in cases:
        with in_case(case.name):
            _diagnose(install, case, momentum)
    return f"the weights of torch.optim.SGD in all {len(cases)} test cases, and no gradient outlives its hook"


def _diagnose(install: Install, case: _HookCase, momentum: float) -> None:
    """Raise `Problem` if a student's hooks differ from SGD with this momentum, or apply or free a gradient late."""

    def matches_sgd(batches: int, momentum: float) -> bool:
        reference, _ = _train(None, case.tied, batches, case.parts, momentum)
        return _is_close(model, reference)

    try:
        model, is_late = _train(install, case.tied, case.batches, case.parts)
    except (RuntimeError, TypeError, AttributeError) as error:
        verdict = explain_error(error)
        hint = f"{case.hint} {verdict.hint}" if case.tied or case.parts > 1 else verdict.hint
        raise Problem(verdict.yours, hint.strip()) from None

    if any(p._backward_hooks and p.grad is not None for p in model.parameters()):
        raise Problem(
            "uses register_hook, which runs before .grad is set",
            "That hook receives the gradient, and its return value replaces it. "
            "Use register_post_accumulate_grad_hook, which receives the parameter.",
        )
    if matches_sgd(batches=0, momentum=0):
        hint = "Either the update is never reached, or its step is zero, or it rebinds a name, as `p = …` does."
        raise Problem("no weight is ever updated", hint)
    if not matches_sgd(case.batches, momentum):
        if matches_sgd(case.batches, momentum=0):
            hint = "The previous v has no effect on the update. Follow it from one call of the hook into the next."
            raise Problem("the result is that of SGD without momentum", hint)
        raise Problem("the weights differ from those of torch.optim.SGD", case.hint)
    if any(p.grad is not None for p in model.parameters()):
        hint = "The weights are correct, but a gradient's memory is freed only when its .grad becomes None."
        raise Problem("gradients remain after the backward pass", hint)
    if is_late:
        hint = "The weights are correct, but each parameter must be updated, and its gradient freed, in its own hook."
        raise Problem("a parameter's update or its gradient waits for another parameter's hook", hint)
