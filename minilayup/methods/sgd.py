"""Sequential stochastic gradient descent with a single worker."""

from dataclasses import dataclass

from .. import core
from ..errors import choose
from ..runtime.method import Method
from ..runtime.run import Run
from ..runtime.scheduling.threads import Program
from .adapter import adapt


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
        (worker,) = core.hogwild(adapt(run, self, workers=1), self.update)  # With one worker, Hogwild! is SGD.
        return [Program(0, worker)]
