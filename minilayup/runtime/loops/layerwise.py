"""Layer-wise updates for a custom training loop.

Inside `layerwise`, ``loss.backward()`` updates each layer as soon as its gradient is ready. The only change to the
loop is to remove ``optimizer.step()``.
"""

from __future__ import annotations

from types import TracebackType
from typing import Any

import torch
from torch import Tensor, nn

from ...errors import ArgumentError, DataError, check_type, positive_int
from ...hooks import Gradients, Grads
from ...memory import Memory, is_compatible
from ...replica import Replica, trainable
from ...rules import SGD, Constant, Rule, Schedule
from ..engines.preflight import check_model, check_rule, check_schedule
from .bindings import ParameterBindings, ParameterState, copy_optimizer_state
from .forward_hooks import ForwardHooks
from .grad_scaler import GradScalerGuard
from .pass_through import PassThroughGuard


class layerwise:
    """A context manager that runs the optimizer inside the backward pass of a single-threaded training loop.

    Example::

        with lu.layerwise(model, lu.rules.SGD(lr=0.1)):
            for x, y in loader:
                loss = F.cross_entropy(model(x), y)
                loss.backward()

    It uses the same hooks, layers and optimizers as `minilayup.methods.SGD` with ``update="layer"``, so only one
    layer's gradient exists at a time. On exit, hooks and gradients are removed, and the model has ordinary parameters
    with the trained values.

    When ``backward()`` returns, the gradients have been applied and freed. If your loop needs them between
    ``backward()`` and ``step()``, keep ``torch.optim`` or use these alternatives:

    - Instead of clipping by global norm, clip each gradient: ``p.register_hook(lambda grad: grad.clamp(-1, 1))``.
    - Instead of a ``GradScaler``, which raises an error, compute in bfloat16.
    - For the gradient of an input, as in adversarial training, call ``torch.autograd.grad(loss, x)``.
    - Instead of discarding a model's gradients, call ``requires_grad_(False)`` on the model for that pass.

    Everything else works as with ``torch.optim``: you can freeze and unfreeze layers, assign weights, and convert or
    copy the model. Models that learn from one loss share a context: ``lu.layerwise(nn.ModuleList([first, second]))``.

    Args:
        model: The model to train in place. Inside the context, its parameters alias the flat storage of their layers.
        rule: The optimizer. Defaults to `minilayup.rules.SGD`.
        schedule: Function from the number of samples seen to a learning rate multiplier. Requires ``batch_size``.
        batch_size: Samples per optimizer step. Only the schedule uses it.
        micro_batches: Calls of ``backward()`` per optimizer step. Gradients are summed, as in PyTorch, so divide each
            loss yourself.
        layers: How parameters are grouped into layers. See `minilayup.replica.trainable`.

    Attributes:
        steps: Number of completed optimizer steps.

    Raises:
        ArgumentError: If the model cannot be trained layer by layer or is already inside another context.
    """

    def __init__(
        self,
        model: nn.Module,
        rule: Rule | None = None,
        *,
        schedule: Schedule | None = None,
        batch_size: int | None = None,
        micro_batches: int = 1,
        layers: str | list[str] = "module",
    ) -> None:
        check_type("model", model, nn.Module, "an nn.Module")
        self.rule = SGD() if rule is None else rule
        check_rule(self.rule)
        if schedule is not None and batch_size is None:
            raise ArgumentError("schedule= needs the number of samples per optimizer step. Pass batch_size= as well.")
        self.schedule = Constant() if schedule is None else schedule
        check_schedule(self.schedule)
        check_model(model)

        self._model = model
        self._layers = layers
        self._batch_size = positive_int("batch_size", 1 if batch_size is None else batch_size)
        self._micro_batches = positive_int("micro_batches", micro_batches)

        self.steps = 0
        self._micro_batch = 0  # Index within the current step.
        self._was_entered = False
        self._is_in_backward = False
        self._has_seen_forward = False  # Since the last backward pass. A compiled function hides the forward pass.
        self._has_parameter_grads = False  # Whether the current backward pass has reached a parameter.
        self._pass_through = PassThroughGuard(_find_owner, self._on_pass_through)
        self._previous_states: dict[str, ParameterState] = {}  # Optimizer state from before `_rebuild`, by name.

    def __enter__(self) -> layerwise:
        if self._was_entered:
            raise ArgumentError(f"This lu.{type(self).__name__} context has already been used. Create a new one.")
        if any(parameter._post_accumulate_grad_hooks for parameter in self._model.parameters()):
            raise ArgumentError(
                "The model's parameters already have post-accumulate-grad hooks. "
                "Exit the other lu.layerwise or lu.layup context first, or remove the hooks."
            )
        self._was_entered = True

        self._attach()
        self._gradients.clear()
        self._prepare_micro_batch()
        self._forward_hooks = ForwardHooks(self._model, before=self._on_forward_start, after=self._on_forward_end)
        GradScalerGuard.install(lambda parameter: _find_owner(parameter) is not None)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        GradScalerGuard.uninstall()
        self._forward_hooks.remove()
        self._bindings.rebind()
        self._gradients.clear()
        self._remove_grad_hooks()
        for tensor in (*self._model.parameters(), *self._model.buffers()):
            tensor.data = tensor.data.clone()  # Give each tensor its own storage again.

    def state_dict(self) -> dict[str, Any]:
        """Return the optimizer state and the step count for ``torch.save``. Save the model's weights separately."""
        buffers = [buffer.clone() if isinstance(buffer, Tensor) else list(buffer) for buffer in self._optimizer_buffers]
        return {"rule": buffers, "steps": self.steps}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the optimizer state and the step count from `state_dict`. Call this inside the context.

        Raises:
            DataError: If the state belongs to a different model or optimizer.
        """
        buffers = self._optimizer_buffers
        if len(state["rule"]) != len(buffers) or not all(map(is_compatible, buffers, state["rule"])):
            raise DataError(
                "The state dict belongs to a different model or optimizer. Use the model and rule= it was saved with."
            )

        for buffer, saved in zip(buffers, state["rule"]):
            if isinstance(buffer, Tensor):
                buffer.copy_(saved)
            else:
                buffer[:] = saved
        self.steps = state["steps"]

    # Replica and hooks

    def _attach(self) -> None:
        """Move the trainable parameters into a new replica, create the optimizer state and register gradient hooks."""
        leaves = [parameters for _, _, parameters in trainable(self._model, self._layers)]
        parameters = [parameter for layer_parameters in leaves for parameter in layer_parameters]
        memory = Memory()
        self._replica = self._create_replica(parameters[0].device, memory)

        first_optimizer_buffer = len(memory.buffers)
        for layer in self._replica.layers:
            layer.state = self.rule.begin(layer, memory)
        self._optimizer_buffers = memory.buffers[first_optimizer_buffer:]
        self._bindings = ParameterBindings(self._model, leaves, self._replica)

        # Hooks run in the order of registration, and `_on_grad` must run before the layer is updated.
        self._grad_handles = [parameter.register_post_accumulate_grad_hook(self._on_grad) for parameter in parameters]
        self._gradients = Gradients(leaves, [layer.name for layer in self._replica.layers], None, self._update_layer)

    def _create_replica(self, device: torch.device, memory: Memory) -> Replica:
        return Replica(self._model, layers=self._layers, device=device, memory=memory)

    def _rebuild(self, mismatch: str) -> None:
        """Replace the replica after the model has changed, keeping the optimizer state where names and shapes match.

        Args:
            mismatch: A sentence that describes the change, for subclasses that reject it.
        """
        self._previous_states |= self._bindings.get_optimizer_states()
        accumulating = self._gradients.accumulating
        self._remove_grad_hooks()
        self._attach()
        self._gradients.accumulating = accumulating
        self._forward_hooks.modules = set(self._model.modules())

        for name, current in self._bindings.get_optimizer_states().items():
            previous = self._previous_states.get(name)
            if previous is not None and previous.shape == current.shape:
                copy_optimizer_state(previous.state, current.state)

    def _remove_grad_hooks(self) -> None:
        self._gradients.remove()
        for handle in self._grad_handles:
            handle.remove()

    def _prepare_micro_batch(self) -> None:
        """Make the next backward pass only accumulate gradients, unless it is the last micro-batch of a step."""
        self._gradients.accumulating = self._micro_batch < self._micro_batches - 1

    # Callbacks, in the order of a training step

    def _on_forward_start(self) -> None:
        """Clean up after a failed backward pass, and pick up any changes that the user made to the model."""
        if self._is_in_backward:  # The previous backward pass raised an exception.
            self._is_in_backward = False
            self._pass_through.restore_grads()
            self._gradients.clear()
            self._micro_batch = 0
            self._prepare_micro_batch()

        self._has_seen_forward = True
        self._pick_up_model_changes()

    def _pick_up_model_changes(self) -> None:
        if mismatch := self._bindings.find_mismatch():
            self._rebuild(mismatch)
        self._bindings.rebind()

    def _on_forward_end(self, inputs: list[Tensor], outputs: list[Tensor]) -> None:
        """Hook the model's outputs to detect when the backward pass starts and which `layerwise` it belongs to."""
        for output in outputs:
            # Backward passes can be nested. The one that reaches the outputs is the outermost.
            if output.grad_fn is not None:
                output.register_hook(lambda grad: self._on_backward_start())

        inputs_require_grad = any(tensor.requires_grad for tensor in inputs)
        if inputs_require_grad and any(parameter.requires_grad for parameter in self._bindings.parameters):
            self._pass_through.inspect_forward(self, self.steps, inputs, outputs)

    def _on_backward_start(self) -> None:
        if self._is_in_backward:
            return
        self._is_in_backward = True
        self._has_parameter_grads = False
        # PyTorch's data-parallel wrappers detect the end of the backward pass with the same private API.
        torch.autograd.Variable._execution_engine.queue_callback(self._on_backward_end)
        self._bindings.rebind()  # Weights may have been assigned since the forward pass.

    def _on_pass_through(self) -> None:
        """Suspend updates while a backward pass for another `layerwise` context runs through this model."""
        if not self._pass_through.is_active:
            self._on_backward_start()
            self._pass_through.stash_grads(self._bindings.parameters)
            self._gradients.accumulating = True

    def _on_grad(self, parameter: Tensor) -> None:
        self._on_backward_start()
        self._has_parameter_grads = True

    def _update_layer(self, index: int, grads: Grads) -> None:
        with torch.no_grad():
            lr = self.rule.lr * self.schedule(self.steps * self._batch_size)
            self.rule.step(self._replica.layers[index], grads, lr)

    def _on_backward_end(self) -> None:
        """Advance to the next micro-batch or step, unless the backward pass was not meant to train this model."""
        self._is_in_backward = False
        if self._pass_through.is_active:
            self._pass_through.restore_grads()
            self._gradients.rewind()
            self._prepare_micro_batch()
            return
        if not self._has_parameter_grads:  # For example, torch.autograd.grad with respect to an input.
            return

        if not self._has_seen_forward:
            self._pick_up_model_changes()
        self._has_seen_forward = False

        self._micro_batch = (self._micro_batch + 1) % self._micro_batches
        if self._micro_batch == 0:
            self._gradients.finish()
            self._gradients.clear()
            self._on_step_end()
        else:
            self._gradients.rewind()
        self._prepare_micro_batch()

    def _on_step_end(self) -> None:
        self.steps += 1


def _find_owner(parameter: Tensor) -> layerwise | None:
    """Return the `layerwise` context that has a gradient hook on a parameter, or None."""
    for hook in (parameter._post_accumulate_grad_hooks or {}).values():
        owner = getattr(hook, "__self__", None)
        if isinstance(owner, layerwise):
            return owner
    return None
