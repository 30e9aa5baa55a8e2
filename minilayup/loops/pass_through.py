"""Backward passes that run through one model in order to train another, as in the generator step of a GAN."""

import warnings
from collections.abc import Callable, Iterable

from torch import Tensor, nn

from ..errors import ArgumentError
from ..weights.hooks import leaves
from .guards import find_checks

ADVICE = (
    "To train only the upstream model, as in a generator's step, call requires_grad_(False) on this model while you "
    "compute that loss. To train only this model, call .detach() on its input. If that one loss should train both, use "
    "one context: lu.layerwise(nn.ModuleList([first, second]))."
)


class PassThroughGuard:
    """A guard that preserves a model's gradients while a backward pass for another `layerwise` context runs through it.

    This matches a GAN with two optimizers, where the critic's ``zero_grad()`` discards the gradients that the
    generator step leaves in the critic.

    Attributes:
        stashed_grads: The model's own gradients during such a backward pass. Otherwise it is empty.
    """

    def __init__(self) -> None:
        self.stashed_grads: dict[Tensor, Tensor | None] = {}
        self._has_warned = False

    def inspect_forward(
        self, owner: object, steps: int, inputs: list[Tensor], outputs: list[Tensor], on_reached: Callable[[], None]
    ) -> None:
        """Hook the outputs of a forward pass if its inputs come from a model in another `layerwise` context.

        Args:
            owner: The checks of the context that trains this model.
            steps: Number of optimizer steps that this context has completed.
            inputs: Input tensors of the forward pass.
            outputs: Output tensors of the forward pass.
            on_reached: Called when a backward pass for the other context reaches the outputs.

        Raises:
            ArgumentError: If this model has never taken a step, so the user may intend to train both models.
        """
        outputs = [tensor for tensor in outputs if tensor.grad_fn is not None]
        upstream_owners = (find_checks(leaf) for tensor in inputs for leaf in leaves(tensor))
        if not outputs or all(upstream in (None, owner) for upstream in upstream_owners):
            return

        if steps == 0:
            raise ArgumentError(
                "This model's input comes from a model in another lu.layerwise context, so it is unclear which model "
                f"the backward pass should train. {ADVICE}"
            )
        if not self._has_warned:
            self._has_warned = True
            warnings.warn(
                "This model's input comes from a model in another lu.layerwise context. The backward pass updates only "
                f"that upstream model and leaves this model unchanged. {ADVICE}",
                stacklevel=7,  # Skips this package and PyTorch, up to the line that calls the model.
            )
        for tensor in outputs:
            tensor.register_hook(lambda grad: on_reached())

    def stash_grads(self, parameters: Iterable[nn.Parameter]) -> None:
        """Save and clear the gradients that earlier micro-batches have accumulated."""
        for parameter in parameters:
            self.stashed_grads[parameter] = parameter.grad
            parameter.grad = None

    def restore_grads(self) -> None:
        """Replace the current gradients with those that `stash_grads` saved, if it was called."""
        for parameter, grad in self.stashed_grads.items():
            parameter.grad = grad
        self.stashed_grads.clear()
