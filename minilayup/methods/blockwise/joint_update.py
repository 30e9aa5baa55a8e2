"""An update for which all blocks wait, as clipping by global norm and skipping a step after an overflow require."""

from ...runtime.gpu.streams import TensorHandoff
from ...runtime.run import Run
from ...runtime.view import View
from ...weights.gradients import GradientTransform, dense_values
from ...weights.hooks import Grads
from ...weights.replica import Layer
from .chain import Chain

NORM_BYTES = 4  # The blocks only have to agree on one float32, the gradient norm.


class JointUpdate:
    """The optimizer step of a synchronous pipeline whose gradients are unscaled and clipped together.

    Attributes:
        transform: Loss scaling and clipping for the whole model. Gradients stay scaled between blocks.
    """

    def __init__(self, run: Run, chain: Chain) -> None:
        plan = run.plan
        self.transform = GradientTransform(
            chain.replica.loss_scale, plan.max_grad_norm, plan.max_layer_grad_norm, run._on_warning
        )
        self._run = run
        self._layers = chain.replica.layers
        self._blocks = len(chain.blocks)
        self._barrier = run.clock.barrier(self._blocks)
        self._norm_arrival = 0.0  # Clock time at which the blocks have agreed on the norm.
        self._grads: dict[Layer, Grads] = {}
        self._handoffs: dict[View, TensorHandoff] = {}  # To the thread that transforms all gradients, and back.

    def collect(self, view: View, grads: dict[Layer, Grads]) -> None:
        """Keep a block's gradients. Each block but the first must then send its input gradient and call `step`."""
        self._grads.update(grads)
        self._handoffs[view] = TensorHandoff([value for values in grads.values() for value in dense_values(values)])
        if view.layers[0].index == 0:  # On return, the first block counts the batch, which may start an evaluation.
            self.step(view)

    def step(self, view: View) -> None:
        """Wait for the gradients of all blocks, update the view's block, and wait until the others have done so."""
        run = self._run
        start = run.clock.now()
        self._barrier.wait(self._transform_all)
        run.clock.sleep_until(self._norm_arrival)
        run.record("all-reduce", start)

        if view in self._handoffs:
            self._handoffs.pop(view).take(None)
        run.step(view, {layer: self._grads.pop(layer) for layer in view.layers if layer in self._grads})
        self._barrier.wait()

    def _transform_all(self) -> None:
        self._run.transport.bytes[self._run.clock.program.index] += 2 * (self._blocks - 1) * NORM_BYTES
        if self._run.network is not None:
            self._norm_arrival = self._run.network.all_reduce(NORM_BYTES, self._blocks)
        borrowed = {view: handoff.take(None) for view, handoff in self._handoffs.items()}
        self.transform([self._grads[layer] for layer in self._layers if layer in self._grads])
        self._handoffs = {view: TensorHandoff(values) for view, values in borrowed.items()}
