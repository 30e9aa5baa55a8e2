"""The context that `minilayup.layup` holds with ``update="step"``, where the loop makes the updates itself."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from torch import nn

from ..errors import ArgumentError
from ..rules import Rule
from ..weights.model_checks import reject_lazy_modules
from .context import Context, Update
from .loop_checks import get_parameters
from .peer_group import PeerGroup
from .state_gossip import StateGossip
from .step_mode import StepMode
from .torch_optimizers import TorchOptimizers

# For each option of the other modes, what the loop does instead.
ALTERNATIVES = {
    "schedule": "set the learning rate",
    "batch_size": "set the learning rate",
    "micro_batches": "call backward() several times before optimizer.step()",
    "scheduler": "create the scheduler and call its step()",
    "total_steps": "create the scheduler and call its step()",
    "max_grad_norm": "call clip_grad_norm_",
    "max_layer_grad_norm": "call clip_grad_norm_ on each layer's parameters",
    "scaler": "call scaler.step(optimizer) and scaler.update()",
}


class StepContext(Context):
    """A context that counts the loop's calls of ``optimizer.step()``, in which a `StepMode` exchanges the weights.

    Args:
        model: The model, which the loop trains itself.
        group: The connections to the other ranks.
        state: The exchange of the optimizers' state.
        before_update: Function that receives each optimizer's parameters and gradients before its step.
        optimizer: The optimizers that the loop steps, which may be of any kind.
        layers: How parameters are grouped into layers.
        **options: Options of the other modes, which are rejected.
    """

    rule: TorchOptimizers

    def __init__(
        self,
        model: nn.Module,
        group: PeerGroup,
        state: StateGossip,
        before_update: Callable[[Update], None],
        optimizer: Any,
        layers: Any,
        **options: Any,
    ) -> None:
        for name in options:
            raise ArgumentError(
                f"{name}= has no effect with update='step', which leaves the update to your loop. "
                f"Remove it, and {ALTERNATIVES[name]} as in plain PyTorch."
            )
        reject_lazy_modules(model)  # Unlike in the other modes, the whole model may be frozen on entry.
        super().__init__(model, _wrap_optimizers(model, optimizer))
        self._group = group
        self._state = state
        self._before_update = before_update
        self._layers = layers
        self._has_resumed = False

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._has_resumed = True

    def finish(self, wait_for_merges: Callable[[], None], average: bool) -> None:
        """Write the final weights into the model, which are the ranks' average if requested. This is a collective."""
        wait_for_merges()
        self._mode.finish(average)

    def _start(self, until: ExitStack) -> None:
        self._parameters = [parameter for parameter in self._model.parameters() if parameter.requires_grad]
        self._mode = StepMode(
            self._model, self.optimizers, self._group, self._state, self._before_update, self._count_step
        )
        until.callback(delattr, self, "_mode")  # It has the copies of the weights, and the loop may keep the context.
        self._mode.start(self._layers, until)

    def _count_step(self) -> int | None:
        """Count a step, and return its peer."""
        peer = self._group.peer
        self.steps += 1
        self.rule.end_step()
        self._group.end_step(self.steps)
        # If the ranks load their weights inside the context, a peer's copy lacks them until its first step.
        if self._has_resumed and peer is not None and not self._group.peer_steps[peer]:
            return None
        return peer


def _wrap_optimizers(model: nn.Module, optimizer: Any) -> TorchOptimizers:
    if optimizer is not None and not isinstance(optimizer, Rule):
        wrapped = TorchOptimizers(model, optimizer, scheduler=None, total_steps=None, is_split=False)
        if any(set(get_parameters(item)) & set(model.parameters()) for item in wrapped.optimizers):
            return wrapped
    raise ArgumentError(
        "update='step' sends layers when your loop calls optimizer.step(), but the context has no torch.optim "
        "optimizer with parameters of this model. Pass one, such as torch.optim.SGD(model.parameters())."
    )
