"""Asynchronous pipeline parallelism: blocks start new batches without waiting for earlier ones to finish."""

from dataclasses import dataclass
from functools import partial

from torch import Tensor

from ...errors import ArgumentError, choose
from ...rules import SGD
from ...runtime.run import Run
from ...runtime.scheduling.threads import Program
from ...runtime.view import View
from ...weights.hooks import Grads
from ...weights.replica import Layer
from .base import BlockwiseMethod
from .chain import Chain
from .stage import Stage


@dataclass(frozen=True)
class Pipeline(BlockwiseMethod):
    """PipeDream (Harlap, Narayanan et al. 2018, arXiv 1806.03377) on a single node, with one thread per block.

    Block k of N keeps N - k batches in flight and alternates between forward and backward passes (1F1B). Its gradients
    therefore have staleness N - 1 - k. The backward pass uses the activations saved by the forward pass.

    Args:
        blocks: Number of pipeline stages, N.
        weights: Which weights the backward pass uses. "stashed" uses those of the forward pass, as in PipeDream, and
            costs one copy of the block's weights per batch in flight. "live" uses the latest weights.
        compensated: Whether to use spike compensation (Kosson et al. 2021, arXiv 2003.11666), which immediately applies
            the momentum steps that a gradient missed while it was delayed. Requires `rules.SGD`.
    """

    weights: str = "stashed"
    compensated: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        choose("weights", self.weights, ("stashed", "live"))

    def programs(self, run: Run) -> list[Program]:
        if self.compensated and not isinstance(run.rule.at(0), SGD):
            raise ArgumentError(
                f"compensated=True corrects SGD momentum and does not support {run.rule}. "
                "Pass rule=rules.SGD(...) or compensated=False."
            )

        chain = Chain(run, self.blocks, capacity=None)  # The 1F1B schedule already limits the batches in flight.
        chain.keep_staleness()

        def run_block(k: int) -> None:
            def backward(stage: Stage, output: Tensor) -> None:
                output_gradient = None if stage.block.last else chain.gradients[k].get()
                input_gradient = stage.backward(output, output_gradient)
                chain.send_backward(k, stage.x, input_gradient)

            staleness = self.blocks - 1 - k
            on_layer = partial(_update_with_spike, run, staleness) if self.compensated else None
            chain.run_1f1b(k, backward, on_layer=on_layer, weights=self.weights)

        return chain.programs(run_block)


def _update_with_spike(run: Run, staleness: int, view: View, layer: Layer, grads: Grads) -> None:
    """Apply an SGD update with spike compensation: ``v = momentum * v + g``, then ``x -= lr * (a * v + b * g)``."""
    assert view.batch is not None
    rule = run.rule.at(view.batch.samples)
    assert isinstance(rule, SGD)
    a = rule.momentum**staleness
    b = (1 - rule.dampening) * sum(rule.momentum**step for step in range(staleness))

    # Weight decay must use the weights from before the update.
    decay = rule.weight_decay
    spikes = [(x, decay * x + g if decay else g) for x, g in zip(layer.tensors, grads) if g is not None]
    run.write(view, layer, grads, scale=a)
    for x, g in spikes:
        x.add_(g, alpha=-view.batch.lr * b)
