"""The checks for exercises 05.2 and 05.4, in which the student repairs and writes an optimizer hook."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...runtime.engines.process_state import seeded
from ...runtime.memory import count_bytes
from ..exercise import explain_error, has_same_weights
from .checking import Problem, expects, in_case, require_function

LR = 0.1
MOMENTUM = 0.9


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
) -> tuple[nn.Module, int]:
    """Train a `TiedNet` on fixed random data.

    Args:
        install: A function (model, lr, parts) that registers optimizer hooks, or None to use `torch.optim.SGD`.
        tied: Whether the first and last layers share a weight.
        batches: The number of batches.
        parts: The number of micro-batches per batch.
        momentum: The momentum of `torch.optim.SGD`.

    Returns:
        The model, and the peak bytes held in ``.grad`` during the last backward pass.

    Raises:
        Problem: If ``install`` uses the wrong kind of hook.
    """
    with seeded(1):
        model = TiedNet(tied)
        x = torch.randn(batches, parts, 4, 6)
        y = torch.randint(8, (batches, parts, 4))

    optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=momentum) if install is None else None
    parameters = list(model.parameters())
    live_bytes = [0]

    def on_gradient(leaf: Tensor) -> None:
        live_bytes.append(count_bytes(p.grad for p in parameters))

    for parameter in parameters:
        parameter.register_post_accumulate_grad_hook(on_gradient)

    if install is not None:
        install(model, LR, parts)

    for batch in range(batches):
        for part in range(parts):
            del live_bytes[1:]
            loss = F.cross_entropy(model(x[batch, part]), y[batch, part]) / parts
            loss.backward()
        if optimizer is not None:
            optimizer.step()
            optimizer.zero_grad()
    if any(p._backward_hooks for p in parameters):
        raise Problem(
            "uses register_hook, which runs before .grad is set",
            "That hook receives the gradient, and its return value replaces it. "
            "Use register_post_accumulate_grad_hook, which receives the parameter.",
        )
    return model, max(live_bytes)


def _check_gradient_memory(install: Install, batches: int, mistake: str) -> str:
    """Describe the peak gradient memory of a student's hooks, and report ``mistake`` if they free nothing early."""
    model, peak = _train(install, tied=False, batches=batches, parts=1)
    total = count_bytes(model.parameters())
    if peak >= total:
        raise Problem(mistake, "Update each parameter in its own hook, not all of them in the last hook.")
    return f"at most {peak} of {total} bytes in .grad"


class _Case(NamedTuple):
    """A test case of exercise 05.2: the arguments of `_train`, and the feedback for an answer that fails it."""

    tied: bool
    batches: int
    parts: int
    name: str
    description: str
    hint: str


CASES = [
    _Case(
        tied=False,
        batches=1,
        parts=1,
        name="one batch, no tied weight",
        description="a single step already differs",
        hint="Each parameter must change by -lr * gradient, exactly once.",
    ),
    _Case(
        tied=False,
        batches=3,
        parts=1,
        name="three batches",
        description="the first step is correct, but later ones include the previous batch's gradient",
        hint="A gradient must be freed after the update. Otherwise, the next backward() accumulates into it.",
    ),
    _Case(
        tied=True,
        batches=1,
        parts=1,
        name="a tied weight",
        description="the tied weight is updated twice",
        hint="Two modules share this parameter, so a loop over the modules finds it twice. Give it one hook.",
    ),
    _Case(
        tied=False,
        batches=2,
        parts=3,
        name="batches of three micro-batches",
        description="layers are updated before all micro-batches have been accumulated",
        hint="The hook runs in every backward() call. In which one is the batch's gradient complete?",
    ),
    _Case(
        tied=True,
        batches=3,
        parts=2,
        name="a tied weight and micro-batches together",
        description="each works alone, but the combination does not",
        hint="Count the hook calls per parameter, not per module.",
    ),
]


@expects("weights bitwise equal to torch.optim.SGD's, with each gradient applied and freed in backward()")
def check_repaired_hook(answer: Any) -> str:
    """Check exercise 05.2, in which the student repairs hooks that apply SGD during the backward pass.

    The answer is a function ``(model, lr, parts)`` that installs the hooks, where ``parts`` counts micro-batches. It
    passes if training matches `torch.optim.SGD` bit for bit, frees every gradient and never holds all gradients at
    once.
    """
    require_function(answer)

    for case in CASES:
        try:
            model, _ = _train(answer, case.tied, case.batches, case.parts)
        except NotImplementedError:
            raise
        except (RuntimeError, TypeError, AttributeError) as error:
            verdict = explain_error(error)
            hint = f"{case.hint} {verdict.hint}" if case.tied or case.parts > 1 else verdict.hint
            raise Problem(f"{case.name}: {verdict.yours}", hint.strip()) from None

        untrained, _ = _train(answer, case.tied, batches=0, parts=case.parts)
        with in_case(case.name):
            if has_same_weights(model, untrained):
                hint = "Which line changes a parameter, and in which backward() call is it reached?"
                raise Problem("no weight is ever updated", hint)

            reference, _ = _train(None, case.tied, case.batches, case.parts)
            if not has_same_weights(model, reference):
                raise Problem(case.description, case.hint)
            if any(p.grad is not None for p in model.parameters()):
                hint = "The weights are correct, but no memory is saved. Set .grad to None after the update."
                raise Problem("gradients are not freed after the update", hint)

    memory = _check_gradient_memory(answer, batches=2, mistake="a whole-model update: all gradients exist at once")
    return f"bitwise equal in {len(CASES)} cases; {memory}"


@expects("the weights of torch.optim.SGD with momentum, with each gradient applied and freed in its own hook")
def check_momentum_hook(answer: Any) -> str:
    """Check exercise 05.4, in which the student writes hooks that apply SGD with momentum in ``backward()``.

    The answer is a function ``(model, lr, momentum)`` that installs the hooks. It passes if training matches
    `torch.optim.SGD`, frees every gradient and never holds all gradients at once.
    """
    require_function(answer)

    def install(model: nn.Module, lr: float, parts: int) -> None:
        answer(model, lr, MOMENTUM)

    for tied, batches, case in ((False, 1, "one batch"), (False, 4, "four batches"), (True, 4, "a tied weight")):
        model, _ = _train(install, tied, batches, parts=1)
        with in_case(case):
            _diagnose(model, tied, batches)

    memory = _check_gradient_memory(install, batches=4, mistake="all gradients exist at once, as with optimizer.step()")
    return f"the weights of torch.optim.SGD; {memory}"


def _diagnose(model: nn.Module, tied: bool, batches: int) -> None:
    """Raise `Problem` if a model trained by a student's hooks differs from one trained by SGD with momentum."""

    def matches_sgd(momentum: float, batches: int) -> bool:
        reference, _ = _train(None, tied, batches, parts=1, momentum=momentum)
        return has_same_weights(model, reference, within=1e-6)

    if matches_sgd(momentum=0, batches=0):
        hint = "Register the hook, and update the parameter in place. `w = w - …` only rebinds a local name."
        raise Problem("no weight is ever updated", hint)
    if any(p.grad is not None for p in model.parameters()):
        raise Problem(
            "gradients remain after the backward pass", "Set .grad to None, or the next backward() adds to it."
        )
    if matches_sgd(MOMENTUM, batches):
        return
    if batches == 1:
        raise Problem(
            "the first step already differs", "After the first step, each v equals its own parameter's gradient."
        )
    if matches_sgd(momentum=0, batches=batches):
        raise Problem("the result is that of SGD without momentum", "Keep each v between batches, outside the hook.")
    raise Problem(
        "the first step is correct, but later ones are not", "Store a separate v for each parameter, and update it."
    )
