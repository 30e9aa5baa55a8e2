"""Layer-wise updates for a custom training loop.

Inside `layerwise`, ``loss.backward()`` updates each layer as soon as its gradient is ready. The loop may keep
``optimizer.step()``, which applies only the gradients that are left.
"""

from collections.abc import Callable
from contextlib import ExitStack
from functools import cache
from types import TracebackType
from typing import Any

import torch
from torch import Tensor, nn
from torch.amp import GradScaler
from torch.optim import Optimizer

from ..errors import ArgumentError, check_type, choose, positive_int, warn
from ..optimizers import resolve_optimizer
from ..rules import Rule, Schedule
from ..schedules import get_multiplier
from ..weights.copying import check_untied, find_overlap
from ..weights.gradients import GradientTransform, resolve_max_norm
from ..weights.hooks import Gradients, Grads
from ..weights.memory import Memory
from ..weights.model_checks import check_model
from ..weights.replica import Replica
from .bindings import InPlaceReplica, ParameterBindings, ParameterState, copy_optimizer_state
from .context import OPEN_CONTEXTS, Context
from .forward_hooks import ForwardHooks
from .grad_scaler import GradScalerAdapter
from .guards import install_guards
from .loop_checks import LoopChecks, get_parameters
from .pass_through import PassThroughGuard
from .torch_optimizers import TorchOptimizers


class layerwise(Context):
    """A context manager that runs the optimizer inside the backward pass of a single-threaded training loop.

    Example::

        with lu.layerwise(model, optimizer):
            for x, y in loader:
                loss = F.cross_entropy(model(x), y)
                loss.backward()
                optimizer.step()

    It uses the same hooks, layers and optimizers as `minilayup.methods.SGD` with ``update="layer"``, so only one
    layer's gradient exists at a time. On exit, hooks and gradients are removed.

    ``optimizer.step()`` is optional. It applies the gradients of a step that has fewer than ``micro_batches`` backward
    passes, and those that the loop has assigned to ``.grad``. It also lets the context report some common
    mistakes. Compare a short run with one in plain PyTorch.

    When ``backward()`` returns, the gradients have been applied and freed. If your loop needs them between
    ``backward()`` and ``step()``, use these alternatives:

    - For ``clip_grad_norm_``, pass ``max_grad_norm`` or ``max_layer_grad_norm``, or register tensor hooks.
    - Instead of calling ``scaler.step()`` and ``scaler.update()``, pass ``scaler``.
    - For the gradient of an input, as in adversarial training, call ``torch.autograd.grad(loss, x)``.
    - Instead of discarding a model's gradients, as a GAN does with its critic's, call ``requires_grad_(False)`` on the
      model for that pass.

    Everything else works as with ``torch.optim``: you can freeze and unfreeze layers, assign or swap weights, share
    them between processes, and convert or copy the model. Models that learn from one loss share a context:
    ``lu.layerwise(nn.ModuleList([first, second]))``.

    Give each parameter to only one optimizer. A parameter that none of the context's optimizers has keeps its
    ``.grad``, so that the loop can step another optimizer for it. With ``scaler`` or a clipping option, that step
    raises an error instead.

    Assigned gradients and those of ``backward()`` count as one step, after which ``.grad`` is None. To clip or unscale
    them together, pass a ``micro_batches`` that exceeds the number of backward passes. Entering the context clears
    ``.grad`` too, so allocate gradient buffers inside it.

    Args:
        model: The model to train in place. A custom `Rule` moves its weights into flat storage.
        rule: The optimizer, from `minilayup.rules` or in any form that ``optimizer`` takes. Default: ``rules.SGD()``.
        schedule: Function from the number of samples seen to a learning rate multiplier. Requires ``batch_size``.
        batch_size: Samples per optimizer step. Only the schedule uses it.
        micro_batches: Calls of ``backward()`` per optimizer step. Gradients are summed, as in PyTorch, so divide each
            loss yourself.
        layers: How parameters are grouped into layers. See `minilayup.weights.replica.trainable`.
        optimizer: A ``torch.optim`` optimizer, a list of them, a class, or a function that creates them from the model.
            The context steps these very objects, so you can use their ``state_dict()`` and your own scheduler.
        scheduler: Function of ``(optimizer)`` or ``(optimizer, steps)`` that returns a ``torch.optim`` scheduler, which
            the context advances after each step.
        total_steps: The value of ``steps`` for ``scheduler``.
        update: When to update the layers: "layer" during the backward pass, or "block" at its end. If two parameters
            share their memory through ``.data``, the context always updates at the end.
        max_grad_norm: Limit on the L2 norm of all gradients. Requires ``update="block"``. If the norm is not finite,
            the update is skipped, with a warning.
        max_layer_grad_norm: Limit on the L2 norm of each layer's gradients.
        scaler: The ``GradScaler`` with which you call ``scaler.scale(loss).backward()``. The context unscales the
            gradients and updates the scaler. An overflow skips all layers that the step has not yet updated.

    Attributes:
        steps: Number of completed optimizer steps, including those that overflowed.

    Raises:
        ArgumentError: If the model cannot be trained layer by layer or is already inside another context.
    """

    def __init__(
        self,
        model: nn.Module,
        rule: Any = None,
        *,
        schedule: Schedule | None = None,
        batch_size: int | None = None,
        micro_batches: int = 1,
        layers: str | list[str] = "module",
        optimizer: Any = None,
        scheduler: Any = None,
        total_steps: int | None = None,
        update: str = "layer",
        max_grad_norm: float | None = None,
        max_layer_grad_norm: float | None = None,
        scaler: GradScaler | None = None,
    ) -> None:
        check_type("model", model, nn.Module, "an nn.Module")
        if schedule is not None and batch_size is None:
            raise ArgumentError("schedule= needs the number of samples per optimizer step. Pass batch_size= as well.")
        self._update = choose("update", update, ("layer", "block"))
        self._layers = layers
        self._batch_size = positive_int("batch_size", 1 if batch_size is None else batch_size)
        self._micro_batches = positive_int("micro_batches", micro_batches)
        rule = self._create_rule(model, rule, optimizer, scheduler, total_steps)
        super().__init__(model, rule.for_sparse(_find_sparse(model)), schedule)
        self._loss_scale = _adapt_scaler(scaler, model)
        _check_clipping(max_grad_norm, max_layer_grad_norm, update)
        self._transform = GradientTransform(self._loss_scale, max_grad_norm, max_layer_grad_norm, cache(warn))
        self._checks = LoopChecks(model, self.optimizers, micro_batches, max_grad_norm, self._loss_scale is not None)

        self._lr: float | None = None  # The current step's learning rate, or None before that step's first update.
        self._previous_lr: float | None = None
        self._awaited: set[Optimizer] = set()  # Their next step() belongs to the step that was counted last.
        self._micro_batch = 0  # Index within the current step.
        self._has_used_backward = False
        self._is_in_backward = False
        self._has_seen_forward = False  # Since the last backward pass. A compiled function hides the forward pass.
        self._has_parameter_grads = False  # Whether the current backward pass has reached a parameter.
        self._returned: set[Tensor] = set()  # The parameters that `_return_grads` has given a gradient.
        self._pass_through = PassThroughGuard()
        self._previous_states: dict[str, ParameterState] = {}  # Optimizer state from before `_rebuild`, by name.

    def _create_rule(
        self, model: nn.Module, rule: Any, optimizer: Any, scheduler: Any, total_steps: int | None
    ) -> Rule:
        """Check that the model and the optimizer can be updated layer by layer, and return the optimizer."""
        check_model(model)
        if total_steps is not None:
            positive_int("total_steps", total_steps)
            if scheduler is None:
                raise ArgumentError(f"total_steps={total_steps} is only passed on to scheduler=. Pass both or neither.")
        if optimizer is None:
            rule, optimizer = None, rule
        if rule is not None or optimizer is None or isinstance(optimizer, Rule):
            return resolve_optimizer(
                model,
                rule=rule,
                optimizer=optimizer,
                scheduler=scheduler,
                samples_per_step=self._batch_size,
                total_steps=total_steps,
            )

        optimizers = TorchOptimizers(model, optimizer, scheduler, total_steps)
        if self._update == "layer" and optimizers.has_step_hooks:
            warn("The optimizer's step hooks run once per layer. To run them once per step, pass update='block'.")
        return optimizers

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        super().__exit__(kind, error, where)
        if error is None:
            self._checks.check_skipped_steps()
            if self._micro_batch:
                self._checks.on_unfinished_step(self._micro_batch)

    def state_dict(self) -> dict[str, Any]:
        """Return the step count and a copy of the state of the optimizer, ``scheduler`` and ``scaler``.

        Call this between steps, and save the model's weights separately. With a custom `Rule` on "mps", call
        safetensors or Accelerate outside the context, because they would take a layer's parameters for tied weights.
        """
        state = super().state_dict()
        if self._loss_scale is not None:
            state["scaler"] = self._loss_scale.scaler.state_dict()
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`. Call this inside the context.

        Raises:
            DataError: If the state belongs to a different model or optimizer.
        """
        super().load_state_dict(state)
        if self._loss_scale is not None and "scaler" in state:
            self._loss_scale.scaler.load_state_dict(state["scaler"])

    # Replica and hooks

    def _attach(self) -> None:
        """Create a replica of the trainable parameters and its optimizer state."""
        self._parameters = [parameter for parameter in self._model.parameters() if parameter.requires_grad]
        self._checks.parameters = frozenset(self._parameters)
        # Frozen weights are not copied, unless they would keep the storage of a previous replica alive.
        frozen = {name for name, parameter in self._model.named_parameters() if not parameter.requires_grad}
        self._replica = self._create_replica(self._parameters[0].device, frozen - self._previous_states.keys())
        if isinstance(self.rule, TorchOptimizers):
            self.rule.add_new_parameters()

        self._rule_memory = Memory()
        for layer in self._replica.layers:
            layer.state = self.rule.begin(layer, self._rule_memory)
        self._bindings = ParameterBindings(self._model, self._replica)

    def _detach(self) -> None:
        """Free the replica. The loop may keep the context, for its step count or its `state_dict`."""
        if not isinstance(self._replica, InPlaceReplica):
            for parameter in self._parameters:
                parameter.data = parameter.data.clone()  # Give each parameter its own memory again.
        for name in ("_replica", "_bindings", "_gradients", "_forward_hooks"):  # The last two refer to the context.
            vars(self).pop(name, None)
        self._previous_states.clear()

    def _start(self, until: ExitStack) -> None:
        """Make the loop's backward passes update the model, until a stack is closed."""
        self._attach()
        until.callback(self._detach)
        if self._loss_scale is not None:
            self._loss_scale.open(until)
        self._add_grad_hooks()
        until.callback(self._remove_grad_hooks)
        self._gradients.clear()
        stepped = {parameter for optimizer in self.optimizers for parameter in get_parameters(optimizer)}
        for parameter in stepped.intersection(self._model.parameters()):
            parameter.grad = None  # A frozen one's earlier gradient would look like one that step() should apply.
        until.callback(lambda: self._gradients.clear())  # `_rebuild` may replace the object.
        self._prepare_micro_batch()
        self._forward_hooks = ForwardHooks(
            self._model,
            before=self._on_forward_start,
            after=self._on_forward_end,
            on_recompute=self._on_backward_start,  # Reentrant checkpointing is about to nest another backward pass.
            until=until,
        )
        install_guards(self._checks, until)
        if isinstance(self.rule, TorchOptimizers):
            self.rule.replace_steps(self._on_optimizer_step, until)

    def _add_grad_hooks(self) -> None:
        # Hooks run in the order of registration, and `_on_grad` must run before the layer is updated.
        self._grad_handles = [leaf.register_post_accumulate_grad_hook(self._on_grad) for leaf in self._parameters]
        self._gradients = Gradients(
            [layer.parameters for layer in self._replica.layers],
            names=[layer.name for layer in self._replica.layers],
            computed=None,
            write=lambda index, grads: self._update_layers({index: grads}),
            # Updating a parameter would also change another one in its memory, which the pass may still have to read.
            update="block" if find_overlap(self._model.named_parameters()) else self._update,
            write_all=self._update_layers,
        )

    def _create_replica(self, device: torch.device, constant: set[str]) -> Replica:
        if self.rule.at(0)._can_join_layers():  # Only a user's subclass of `Rule` may need ``layer.flat``.
            everything = {None, *dict(self._model.named_parameters())}
            return InPlaceReplica(self._model, layers=self._layers, device=device, constant=everything)
        check_untied(self._model)
        if any(parameter.is_cpu and parameter.is_shared() for parameter in self._model.parameters()):
            warn(
                "With a custom Rule, the context moves the weights out of shared memory, so other processes do not see "
                "the training. To keep them shared, use a torch.optim optimizer."
            )
        return Replica(self._model, layers=self._layers, device=device, constant=constant)

    def _rebuild(self, mismatch: str) -> None:
        """Replace the replica after the model has changed, keeping the optimizer state where names and shapes match.

        Args:
            mismatch: A sentence that describes the change, for subclasses that reject it.
        """
        self._previous_states |= self._bindings.get_optimizer_states()
        accumulating = self._gradients.accumulating
        self._remove_grad_hooks()
        self._attach()
        self._add_grad_hooks()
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
            self._lr = None
            self._micro_batch = 0
            self._prepare_micro_batch()

        self._checks.on_forward()
        if torch.is_grad_enabled():  # Changes for an evaluation may be undone before training continues.
            self._has_seen_forward = True
            if len(self._awaited) < len(self.optimizers):  # The loop has called step(), so this starts another one.
                self._awaited.clear()
            self._pick_up_model_changes()
            self._clear_added_parameters()

    def _clear_added_parameters(self) -> None:
        """Drop the gradients that parameters have accumulated before ``add_param_group``. A loop need not clear any."""
        for optimizer in self.optimizers if self._returned else ():
            for parameter in self._returned.intersection(get_parameters(optimizer)):
                parameter.grad = None
                self._returned.remove(parameter)

    def _pick_up_model_changes(self) -> None:
        if mismatch := self._bindings.find_mismatch():
            self._rebuild(mismatch)
        self._bindings.rebind(is_lasting=False)

    def _on_forward_end(self, inputs: list[Tensor], outputs: list[Tensor]) -> None:
        """Hook the model's outputs to detect when the backward pass starts and which `layerwise` it belongs to."""
        for output in outputs:
            # Backward passes can be nested. The one that reaches the outputs is the outermost.
            if output.grad_fn is not None:
                output.register_hook(lambda grad: self._on_backward_start())

        inputs_require_grad = any(tensor.requires_grad for tensor in inputs)
        if inputs_require_grad and any(parameter.requires_grad for parameter in self._parameters):
            self._pass_through.inspect_forward(self._checks, self.steps, inputs, outputs, self._on_pass_through)

    def _on_backward_start(self) -> None:
        if self._is_in_backward:
            return
        self._is_in_backward = True
        self._has_parameter_grads = False
        # PyTorch's data-parallel wrappers detect the end of the backward pass with the same private API.
        torch.autograd.Variable._execution_engine.queue_callback(self._on_backward_end)
        self._checks.check_skipped_steps()
        if self._micro_batch:
            self._checks.on_accumulation()

    def _on_pass_through(self) -> None:
        """Suspend updates while a backward pass for another `layerwise` context runs through this model."""
        if self in OPEN_CONTEXTS and not self._pass_through.stashed_grads:  # A graph may outlive the context.
            self._on_backward_start()
            self._pass_through.stash_grads(self._parameters)
            self._gradients.accumulating = True

    def _on_grad(self, parameter: Tensor) -> None:
        self._on_backward_start()
        self._has_parameter_grads = True

    def _update_layers(self, grads: dict[int, Grads]) -> None:
        """Unscale, clip and apply the gradients of the layers that are due, which are keyed by layer index."""
        samples = self.steps * self._batch_size
        rule = self.rule.at(samples)
        if self._lr is None:
            self._bindings.rebind()
            self._transform.begin()
            self._lr = rule.lr * get_multiplier(self.schedule, samples)
            if isinstance(rule, TorchOptimizers):
                rule.begin_step()

        indices = sorted(grads)  # In this order, the global norm rounds as in clip_grad_norm_.
        values = [grads[index] for index in indices]
        # Autocast is still enabled if backward() is called inside it, and would change an optimizer's matmuls.
        with torch.no_grad(), torch._C._DisableAutocast():
            self._transform(values)
            rule.step_all([self._replica.layers[index] for index in indices], values, self._lr)
        for index in indices:
            self._bindings.rebind(self._replica.layers[index].parameters)  # An optimizer may assign ``.data``.

    def _on_backward_end(self) -> None:
        self._advance()
        self._is_in_backward = False  # Not after an exception, so that the next forward pass cleans up.

    def _advance(self) -> None:
        """Advance to the next micro-batch or step, unless the backward pass was not meant to train this model."""
        if self._pass_through.stashed_grads:
            self._pass_through.restore_grads()
            self._gradients.reset()
            self._prepare_micro_batch()
            return
        if not self._has_parameter_grads:  # For example, torch.autograd.grad with respect to an input.
            return

        if not self._has_seen_forward:
            self._pick_up_model_changes()
        self._has_seen_forward = False

        self._has_used_backward = True
        self._micro_batch += 1
        if self._micro_batch == self._micro_batches:
            self._finish_step()
            self._awaited = set(self.optimizers)
        else:
            self._gradients.reset()
            self._prepare_micro_batch()
        self._checks.on_backward()

    def _on_optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any] | None = None) -> Any:
        """Stand in for the loop's ``optimizer.step()``: apply the gradients that are still in ``.grad``."""
        with torch.enable_grad():
            loss = closure and closure()
        self._checks.check_frozen_grads(optimizer)
        self._checks.on_step(optimizer, self._bindings.has_assignments())
        if self._micro_batch:
            self._finish_step()
        elif _has_grads(optimizer):
            self._apply_assigned_grads(optimizer)
        self._awaited = set(filter(_has_grads, self._awaited - {optimizer}))
        self._checks.on_step_end(optimizer)
        return loss

    def _apply_assigned_grads(self, optimizer: Optimizer) -> None:
        """Apply the gradients that the loop has assigned, as a new step or as the rest of the latest one."""
        self._pick_up_model_changes()
        self._has_seen_forward = False
        self._checks.check_assigned_grads()
        needs_all_grads = self._transform.max_norm is not None or self._loss_scale is not None
        assigned = {parameter: parameter.grad for parameter in get_parameters(optimizer)}
        grads = self._gradients.take(set(self._parameters if needs_all_grads else get_parameters(optimizer)))
        if not grads:
            return
        if _has_grads(optimizer):
            self._checks.on_frozen_grads()

        if optimizer in self._awaited:
            if needs_all_grads:
                self._checks.on_split_step("max_grad_norm= and scaler= need all gradients at once")
            self._lr = self._previous_lr
            self._update_layers(grads)
            self._lr = None
        else:
            self._update_layers(grads)
            self._on_step_end()
            self._awaited = set(self.optimizers)

        # The loop may refill these tensors, so they stay unless backward() or another step() would apply them again.
        if not self._has_used_backward and (len(self.optimizers) == 1 or not needs_all_grads):
            for parameter, grad in assigned.items():
                parameter.grad = grad

    def _finish_step(self) -> None:
        self._micro_batch = 0
        self._gradients.finish()
        self._gradients.clear()
        self._on_step_end()
        self._prepare_micro_batch()

    def _on_step_end(self) -> None:
        self.steps += 1
        if self._loss_scale is not None and self._lr is not None:
            self._loss_scale.end_step(self._transform.overflowed, self._replica.device)
        self._previous_lr = self._lr
        self._lr = None
        if isinstance(self.rule, TorchOptimizers):
            self.rule.end_step()
            if self.rule.unapplied:
                self._return_grads(self.rule.unapplied)

    def _return_grads(self, grads: dict[int, Tensor]) -> None:
        """Move gradients back to ``.grad``, for an optimizer that the context was not given. They are keyed by ID."""
        for parameter in self._parameters:
            if (grad := grads.pop(id(parameter), None)) is None:
                continue
            if self._can_return_grads():
                parameter.grad = grad
                self._returned.add(parameter)
            else:
                self._checks.discarded.add(parameter)

    def _can_return_grads(self) -> bool:
        return not self._transform.is_active  # If the loop lets them accumulate, they would be transformed twice.


def _has_grads(optimizer: Optimizer) -> bool:
    return any(parameter.grad is not None for parameter in get_parameters(optimizer))


def _check_clipping(max_grad_norm: float | None, max_layer_grad_norm: float | None, update: str) -> None:
    resolve_max_norm("max_layer_grad_norm", max_layer_grad_norm)
    if resolve_max_norm("max_grad_norm", max_grad_norm) is not None and update == "layer":
        raise ArgumentError(
            "max_grad_norm= needs the gradients of all layers, but each layer is updated as soon as its own is "
            "ready. Pass update='block' to update after the backward pass, or max_layer_grad_norm= instead."
        )


def _adapt_scaler(scaler: GradScaler | None, model: nn.Module) -> GradScalerAdapter | None:
    """Validate ``scaler=`` and return its adapter, or None if losses are not scaled."""
    if scaler is not None:
        check_type("scaler", scaler, GradScaler, "a torch.amp.GradScaler")
    if scaler is None or not scaler.is_enabled():
        return None
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and parameter.dtype == torch.float16:
            raise ArgumentError(
                f"scaler= cannot unscale the float16 gradients of '{name}'. "
                "Keep the trainable parameters in float32, and use torch.autocast."
            )
    return GradScalerAdapter(scaler)


def _find_sparse(model: nn.Module) -> list[str]:
    """Return the names of the trainable parameters that only sparse embeddings use. A tied head makes them dense."""
    dense = set()
    for module in model.modules():
        is_sparse = isinstance(module, (nn.Embedding, nn.EmbeddingBag)) and module.sparse
        dense |= {p for name, p in module.named_parameters(recurse=False) if not is_sparse or name != "weight"}
    return [name for name, parameter in model.named_parameters() if parameter.requires_grad and parameter not in dense]
