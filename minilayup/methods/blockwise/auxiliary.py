"""Auxiliary networks and fixed random weights that block-wise methods use in addition to the model."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from ...host.process_state import RNG_LOCK, preserve_torch_state
from ...rules import Rule
from ...runtime.run import Run
from ...runtime.scheduling.budget import Batch
from ...weights.gradients import GradientTransform
from ...weights.replica import Replica


class AuxiliaryNetwork:
    """A small network, such as a block's local classifier, that a single thread trains and uses.

    Create it in `Method.programs`, before the threads start, so that checkpoints include its weights and optimizer
    state. It computes in float32 regardless of the model's dtype and of autocast, so it needs no loss scaling.

    Args:
        run: The current run.
        index: Identifier that, together with the run's seed, determines the initial weights.
        make: Function that builds the network.
        rule: The network's optimizer. Defaults to the run's. The run's learning rate schedule and per-layer clipping
            apply in either case.
        block: Index of the block that uses the network, on whose device it is stored.
    """

    def __init__(
        self, run: Run, index: int, make: Callable[[], nn.Module], rule: Rule | None = None, *, block: int
    ) -> None:
        with seeded_rng(run, index):
            module = make()

        self._run_rule = run.rule
        self._has_own_rule = rule is not None
        self._rule = run.rule.for_auxiliary(module) if rule is None else rule
        self._clip = GradientTransform(max_layer_norm=run.plan.max_layer_grad_norm)
        self._replica = Replica(module, device=run.device(block), memory=run.memory)
        for layer in self._replica.layers:
            layer.state = self._rule.begin(layer, run.memory)
        self.module = self._replica.module

    @property
    def weight(self) -> Tensor:
        """The weight matrix of a single-layer network."""
        return self.module.get_parameter("weight")

    def __call__(self, *inputs: Tensor | None) -> Tensor:
        output: Tensor = self.module(*inputs)
        return output

    def step(self, batch: Batch) -> None:
        """Take an optimizer step at the batch's scheduled learning rate, and clear the gradients."""
        lr = self._rule.lr * batch.lr / (self._run_rule.lr or 1.0) if self._has_own_rule else batch.lr
        layers = self._replica.layers
        grads = [[parameter.grad for parameter in layer.parameters] for layer in layers]
        self._clip(grads)
        self._rule.at(batch.samples).step_all(layers, grads, lr)
        self.module.zero_grad()


def create_fixed_weights(run: Run, index: int, draw: Callable[[], Tensor], block: int = 0) -> Tensor:
    """Create a random tensor that is never trained but is included in checkpoints.

    Args:
        run: The current run.
        index: Identifier that, together with the run's seed, determines the values.
        draw: Function that samples the tensor.
        block: Index of the block that uses the tensor, on whose device it is stored.
    """
    with seeded_rng(run, index):
        return run.memory.clone(draw().to(run.device(block)))


def count_batch_dims(output: Tensor, logits: Tensor) -> int:
    """Count the leading dimensions that a block's output shares with the logits: 1 (batch) or 2 (batch, sequence)."""
    return 2 if output.dim() == logits.dim() == 3 and output.shape[1] == logits.shape[1] else 1


@contextmanager
def seeded_rng(run: Run, index: int) -> Iterator[None]:
    """Seed PyTorch's RNG from the run's seed and ``index``, and restore the previous RNG state on exit."""
    devices = [device for device in run.devices if device.type not in ("cpu", "meta")]
    with RNG_LOCK, preserve_torch_state(devices):
        torch.manual_seed(1_000_003 * run.seed + index)
        yield
