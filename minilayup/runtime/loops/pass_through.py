"""A backward pass that runs through a model to the parameters of another loop, as in the generator's step of a GAN."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable

from torch import Tensor, nn

from ...errors import ArgumentError
from ..engines.preflight import leaves

WAYS_OUT = (
    "If both are to learn, train them in one loop: lu.layerwise(nn.ModuleList([one, other])). If only the other "
    "one is, call requires_grad_(False) on this model meanwhile; if only this one is, give it the other's output with "
    ".detach()"
)


class Bystander:
    """Keeps a model's gradients as they are while a backward pass runs through it to another loop's parameters.

    Two optimisers have the same effect: what the generator's pass leaves at the critic is thrown away by the critic's
    ``zero_grad()``.

    Args:
        loop_of: which loop trains a parameter; None: none.
        begin: called when such a backward pass reaches the model.
    """

    def __init__(self, loop_of: Callable[[Tensor], object], begin: Callable[[], None]) -> None:
        self._loop_of, self._begin = loop_of, begin
        self._kept: list[tuple[nn.Parameter, Tensor | None]] | None = None
        self._told = False

    @property
    def stands_by(self) -> bool:
        """Whether the backward pass that is under way is another loop's."""
        return self._kept is not None

    def look(self, loop: object, steps: int, given: list[Tensor], got: list[Tensor]) -> None:
        """After a call of the model of a loop that has made so many steps: whose backward pass will it be?

        Raises: `ArgumentError` if that cannot be known, since the model has never had a step of its own.
        """
        got = [tensor for tensor in got if tensor.grad_fn is not None]
        from_others = (self._loop_of(leaf) not in (None, loop) for tensor in given for leaf in leaves(tensor))
        if not got or not any(from_others):
            return
        if steps == 0:
            raise ArgumentError(
                "the model's input comes from a model that another lu.layerwise trains, and it is not clear which of "
                f"the two the backward pass is for. {WAYS_OUT}"
            )
        if not self._told:
            self._told = True
            warnings.warn(
                "a backward pass runs through this model to one that another lu.layerwise trains: it is taken for a "
                f"step of that one alone, and leaves this model as it is. {WAYS_OUT}",
                stacklevel=7,  # the line that calls the model: torch and this package are between
            )
        for tensor in got:
            tensor.register_hook(lambda grad: self._begin())

    def set_aside(self, parameters: Iterable[nn.Parameter]) -> None:
        """Keep the gradients that are there from micro-batches before."""
        self._kept = [(parameter, parameter.grad) for parameter in parameters]
        for parameter, _ in self._kept:
            parameter.grad = None

    def put_back(self) -> None:
        """Throw away what has come since, and put back what was there."""
        for parameter, grad in self._kept or ():
            parameter.grad = grad
        self._kept = None
