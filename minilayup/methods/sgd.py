"""Sequential stochastic gradient descent with a single worker."""

from __future__ import annotations

from dataclasses import dataclass

from ..errors import choose
from ..runtime.run import Run
from ..runtime.threads import Program
from .base import Method


@dataclass(frozen=True)
class SGD(Method):
    """Single-worker SGD, ``x -= lr * opt(g(x))``: the reference for all other methods.

    Args:
        update: "block" updates the whole model after the backward pass, like ``optimizer.step()``. "layer" updates each
            layer during the backward pass. With one worker, the results are bitwise identical.
    """

    update: str = "block"

    def __post_init__(self) -> None:
        choose("update", self.update, ("layer", "block"))

    def programs(self, run: Run) -> list[Program]:
        replica = run.replica()

        def worker() -> None:
            view = run.view(replica, on_layer=run.write, update=self.update)
            for batch in run.batches(0):
                loss = view.forward(batch)
                view.backward(loss)

        return [Program(0, worker)]
