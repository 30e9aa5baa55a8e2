"""Checks for a loop that trains differently inside `minilayup.layerwise` than it does with plain ``torch.optim``."""

import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field
from numbers import Real
from typing import Any, cast
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from ..errors import ArgumentError, warn
from ..host.process_state import SharedContext
from ..weights.model_checks import warn_about_evaluation_mode
from .torch_optimizers import get_inner_optimizers

SKIPPED_STEP = (
    "A backward pass has trained parameters whose optimizer the loop did not step, as a generator's loss does to a "
    "critic. If that loss should not train them, call requires_grad_(False) on them while you compute it."
)
DDP_WRAPPER = (
    "The model is still wrapped in DistributedDataParallel. Every step waits for the slowest rank, and any update "
    "inside backward() misses the averaged gradients. Remove the wrapper, and use lu.layup."
)
OUTSIDE_MODEL = (
    "An optimizer has a trainable parameter of shape {shape} that is not in the context's model, so this context "
    "neither exchanges nor averages it. Pass every trained module to one context, as in "
    "lu.layup(nn.ModuleList([model, head]), ...), and make a separate tensor an nn.Parameter of one of them."
)
FROZEN_GRAD = (
    "Parameter '{name}' has a .grad, but the context has found it frozen, and cannot apply that. To train it, use "
    "{other_mode}requires_grad_(True) before you enter the context. Otherwise set its .grad to None."
)
SHARDED_OPTIMIZER = (
    "ZeroRedundancyOptimizer updates each parameter on one rank, and relies on DDP to average the gradients. Here each "
    "parameter learns from one rank's data only, and the job hangs if the ranks make different numbers of steps. "
    "Use the unsharded optimizer instead: {name}(model.parameters(), ...)."
)


@dataclass(eq=False)
class LoopChecks:
    """A comparison of what a loop does with the options of its context.

    Clipping, accumulation, optimizers and learning rates that certainly have no effect raise `ArgumentError`. Any other
    difference warns once.

    Attributes:
        model: The context's model.
        optimizers: The ``torch.optim`` optimizers that the context steps.
        micro_batches: The context's option.
        max_grad_norm: The context's option.
        has_scaler: Whether the context has an enabled ``scaler=``.
        other_mode: Text that precedes other advice, if the context has a better way.
        parameters: The parameters that the context trains.
        discarded: Those among them whose gradients it has freed, although none of its optimizers has them.
        unexchanged: The name of each parameter that no optimizer may train, because the ranks do not exchange it.
    """

    model: nn.Module
    optimizers: list[Optimizer]
    micro_batches: int
    max_grad_norm: float | None
    has_scaler: bool
    other_mode: str = ""
    parameters: frozenset[Tensor] = frozenset()
    discarded: set[Tensor] = field(default_factory=set)
    unexchanged: dict[Tensor, str] = field(default_factory=dict)
    _passes: int = 0  # Backward passes since the loop last called step().
    _total_passes: int = 0
    # The hyperparameters of each group after its optimizer's latest update, until the loop steps that optimizer.
    _settings: dict[Optimizer, list[dict[str, Any]]] = field(default_factory=dict)
    _has_discarded: bool = False  # Whether zero_grad() has removed a micro-batch since the last step().
    _has_stepped: bool = False  # Whether the loop calls step() at all, which is optional.
    # The parameters that were updated since the loop last stepped their optimizer, with `_total_passes` at that time.
    _unstepped: dict[Tensor, int] = field(default_factory=dict)
    _repeated: set[Tensor] = field(default_factory=set)  # Those among them that were updated more than once.
    _is_skipped: bool = False  # Whether, since the latest pass, the loop has stepped only other optimizers.
    _was_skipped: bool = False  # Whether another pass has begun in that state since the loop last called step().
    _clipped: set[frozenset[Tensor]] = field(default_factory=set)  # Of each clipping call since the last step().
    _ever_clipped: set[Tensor] = field(default_factory=set)
    _reported: set[str] = field(default_factory=set)

    def on_forward(self) -> None:
        """Report a DistributedDataParallel wrapper around the model, or at first also within it."""
        is_within = not self._total_passes and any(isinstance(m, DistributedDataParallel) for m in self.model.modules())
        if is_within or DistributedDataParallel._active_ddp_module:
            self._report("wrapper", DDP_WRAPPER)

    def on_backward(self) -> None:
        """Count a backward pass that has trained the model, after any update that it has made."""
        if not self._total_passes:  # The loop may call model.train() only inside the context.
            warn_about_evaluation_mode(self.model)
        self._passes += 1
        self._total_passes += 1
        self._record_settings()

    def _record_settings(self) -> None:
        """Copy the hyperparameters of the optimizers that have just been updated, once ``scheduler=`` has advanced."""
        for optimizer, settings in self._settings.items():
            if not settings:
                settings += (_read_settings(optimizer, group) for group in optimizer.param_groups)

    def check_skipped_steps(self) -> None:
        """Check that the loop has stepped every optimizer of the previous pass. Call this before a pass and on exit."""
        self._was_skipped |= self._is_skipped
        if self._is_skipped and self._unstepped and self._has_stepped:
            self._report("steps", SKIPPED_STEP)

    def on_accumulation(self) -> None:
        """Check that the gradients of earlier micro-batches still exist when another one begins."""
        if all(parameter.grad is None for parameter in self.model.parameters()):
            self._has_discarded = True
        # If step() comes before the last micro-batch, as in gradient surgery, the update is that of plain PyTorch.
        if self._passes + 1 >= self.micro_batches:
            self._check_discarded()

    def _check_discarded(self) -> None:
        if self._has_discarded:
            self._report(
                "steps",
                f"zero_grad() has discarded gradients before micro_batches={self.micro_batches} backward passes had "
                "accumulated. If they should train the model, keep optimizer.step() before it, which applies them.",
            )

    def on_step(self, optimizer: Optimizer, has_assignments: bool) -> None:
        """Check that the loop has changed nothing between the context's update and its own ``optimizer.step()``."""
        for group, used in zip(optimizer.param_groups, self._settings.pop(optimizer, [])):
            for name, value in _read_settings(optimizer, group).items():
                if value != used[name] and not self._unstepped.keys().isdisjoint(group["params"]):
                    raise ArgumentError(
                        f"The loop has changed {name} from {used[name]} to {group[name]} before optimizer.step(), but "
                        f"the context has already made that update. Set {name} before backward(), or use lu.layup "
                        "with update='step'."
                    )
        if self._passes == self.micro_batches and has_assignments:
            self._report(
                "weights",
                "The loop assigns weights between backward() and optimizer.step(), but backward() has already updated "
                f"the previous ones. Pass {self.other_mode}micro_batches={self._passes + 1}, so that the update waits "
                "for step().",
            )
        self._has_discarded = False

    def check_assigned_grads(self) -> None:
        """Report gradients for parameters that this step has already updated, or remove them if they are zero."""
        for parameter in list(self._unstepped):
            if parameter.grad is not None and parameter.grad.any():
                del self._unstepped[parameter]  # Its next update is not that of another backward pass.
                self.on_split_step("some parameters are now updated twice")
            else:
                parameter.grad = None  # A loop that fills in missing gradients takes the applied ones for missing.

    def on_split_step(self, problem: str) -> None:
        """Report a step that differs from plain PyTorch because ``backward()`` and ``step()`` each apply a part."""
        self._report(
            "assigned",
            f"The loop assigns .grad after backward() has applied its own gradients, and {problem}. "
            f"Pass {self.other_mode}micro_batches={self.micro_batches + 1}, so that the whole update waits for step().",
        )

    def check_frozen_grads(self, optimizer: Optimizer) -> None:
        """Reject a step for a frozen parameter of the model that has a gradient, but is in no layer of the context."""
        candidates = {p for p in get_parameters(optimizer) if not p.requires_grad and p.grad is not None}
        for name, parameter in self.model.named_parameters() if candidates - self.parameters else ():
            if parameter in candidates and parameter not in self.parameters and cast(Tensor, parameter.grad).any():
                raise ArgumentError(FROZEN_GRAD.format(name=name, other_mode=self.other_mode))

    def on_frozen_grads(self) -> None:
        """Report assigned gradients of parameters that the context does not train. Zeros matter for weight decay."""
        self._report(
            "frozen",
            "A frozen parameter has a .grad, which the context does not apply. To train that parameter, call "
            "requires_grad_(True) on it before entering the context.",
        )

    def on_step_end(self, optimizer: Optimizer) -> None:
        """Record the loop's call of ``optimizer.step()``, and check that it ends the same step as the context made."""
        stepped = self._unstepped.keys() & get_parameters(optimizer)
        self._settings.pop(optimizer, None)  # This call may have applied the gradients of all optimizers.
        self._record_settings()
        try:
            self._check_passes(stepped)
            self._check_replaced_clipping(stepped)
        finally:  # The loop may catch the error and continue.
            for parameter in stepped:
                del self._unstepped[parameter]
            self._repeated -= stepped
            self._clipped.clear()
            self._passes = 0
            self._has_stepped = True
            self._is_skipped = bool(self._unstepped)
            self._was_skipped = False

    def _check_passes(self, stepped: set[Tensor]) -> None:
        """Reject several updates of a parameter where plain PyTorch makes one."""
        if self._passes > self.micro_batches and not self._was_skipped:
            message = (
                f"The loop calls optimizer.step() after {self._passes} backward passes, but the context updates the "
                f"model after every {self.micro_batches}. Pass {self.other_mode}micro_batches={self._passes} to "
                "accumulate them, if all of them should train it."
            )
            if self._repeated:
                raise ArgumentError(message)
            self._report("steps", message)  # Passes for disjoint parameters differ only if one reads another's update.
        elif not self._repeated.isdisjoint(stepped):
            raise ArgumentError(
                "The context has updated this optimizer's parameters more than once before its step(), because the "
                "backward pass for another optimizer has reached them, as a generator's loss reaches a critic. "
                f"Use {self.other_mode}requires_grad_(False) on them while you compute that loss. If their gradients "
                "should accumulate instead, give them their own context with micro_batches=."
            )

    def _check_replaced_clipping(self, stepped: set[Tensor]) -> None:
        """Check that each call which ``max_grad_norm`` replaces has clipped exactly one update."""
        advice = (
            f"Pass {self.other_mode}max_grad_norm={self.max_grad_norm} to a context around exactly the parameters that "
            "the call clips, with their own optimizer, and with micro_batches= if it clips several backward passes."
        )
        for clipped in self._clipped:
            updates = {self._unstepped[parameter] for parameter in self._unstepped.keys() & clipped}
            others = {self._unstepped[parameter] for parameter in self._unstepped.keys() - clipped}
            if len(updates) > 1 or updates & others:
                raise ArgumentError(
                    "clip_grad_norm_ has no effect, and max_grad_norm= does not replace it, because that option clips "
                    f"each update of the context as a whole. {advice}"
                )
        if stepped and self._ever_clipped and self._ever_clipped.isdisjoint(stepped):
            self._report("clipping", f"max_grad_norm= also clips an update that clip_grad_norm_ leaves out. {advice}")

    def on_any_step(self, optimizer: Optimizer) -> None:
        """Record an update by any optimizer in the process. Another one must still find its gradients."""
        if optimizer in self.optimizers:
            self._settings[optimizer] = []
            for parameter in get_parameters(optimizer):  # During an update, it lists only those that are due.
                # PyTorch reports one update twice if step() calls super().step().
                if self._unstepped.get(parameter, self._total_passes) != self._total_passes:
                    self._repeated.add(parameter)
                self._unstepped[parameter] = self._total_passes
            return
        for parameter in get_parameters(optimizer) if self.unexchanged else ():
            if parameter in self.unexchanged and parameter.grad is not None:
                raise ArgumentError(FROZEN_GRAD.format(name=self.unexchanged[parameter], other_mode=self.other_mode))
        if any(inner in self.optimizers for inner in get_inner_optimizers(optimizer)):
            return self._report(
                "optimizer",
                f"The loop steps a {type(optimizer).__name__} around one of the context's optimizers, but backward() "
                "has already made the update. If it changes or reads gradients, use lu.layup with update='step'.",
            )
        stepped = self.parameters.intersection(get_parameters(optimizer))
        if stepped and self._total_passes:
            trained = {parameter for each in self.optimizers for parameter in get_parameters(each)}
            taken = stepped & (trained | self.discarded) if self.optimizers else stepped
            if taken and not any(parameter.grad is not None and parameter.grad.any() for parameter in taken):
                raise ArgumentError(
                    f"The loop steps its own {type(optimizer).__name__}, which has no effect, because the context has "
                    "already applied or freed its gradients. Pass all of the model's optimizers to the context, as in "
                    "optimizer=[first, second]."
                )
        if self._passes:
            self._is_skipped = True

    def on_clipping(self, parameters: list[Tensor]) -> None:
        """Record a call of ``clip_grad_norm_`` that ``max_grad_norm`` replaces."""
        self._clipped.add(frozenset(parameters))
        self._ever_clipped.update(parameters)

    def check_norm_clipping(self, parameters: list[Tensor], max_norm: float) -> None:
        """Check a call of ``clip_grad_norm_`` that the context does not replace. An infinite limit only measures."""
        if max_norm < math.inf:
            advice = (
                f"Pass {self.other_mode}max_grad_norm={max_norm} and update='block' to a context around exactly the "
                "parameters that the call clips, with their own optimizer. Or replace it by max_layer_grad_norm=."
            )
            self._check_clipping("clip_grad_norm_", parameters, advice)

    def check_value_clipping(self, parameters: list[Tensor], clip_value: float) -> None:
        """Check a call of ``clip_grad_value_``."""
        if clip_value < math.inf:
            advice = (
                f"Use {self.other_mode}tensor hooks, which clip in each backward pass: before entering the context, "
                f"call p.register_hook(lambda grad: grad.clamp(-{clip_value}, {clip_value})) for each parameter p."
            )
            self._check_clipping("clip_grad_value_", parameters, advice)

    def _check_clipping(self, function: str, parameters: list[Tensor], advice: str) -> None:
        """Reject the clipping of applied gradients. A parameter that no backward pass has reached has none to clip."""
        has_grads = any(parameter.grad is not None for parameter in parameters)
        if self.optimizers:
            is_waiting = self._passes % self.micro_batches > 0
            is_applied = any(p in self._unstepped and (p.grad is None or not is_waiting) for p in parameters)
        else:  # A `Rule` does not report which parameters it updates.
            is_applied = self._passes >= self.micro_batches and not has_grads
        if is_applied:
            raise ArgumentError(
                f"{function} has no effect, because the context has already applied the gradients. {advice}"
            )
        if has_grads and self.has_scaler:  # The loop may have scaled the limit too.
            self._report("clipping", f"{function} clips gradients that scaler= has not yet unscaled. {advice}")

    def on_unfinished_step(self, passes: int) -> None:
        """Report the backward passes whose gradients are discarded when the context exits."""
        self._check_discarded()
        self._report(
            "steps",
            f"The gradients of the last {passes} of micro_batches={self.micro_batches} backward passes were never "
            "applied. End every step with optimizer.step(), or end the loop on a whole step.",
        )

    def _report(self, kind: str, message: str) -> None:
        if kind not in self._reported:
            self._reported.add(kind)
            # Advice to accumulate or apply the gradients of a pass for another model would train this one on them.
            warn(SKIPPED_STEP if kind == "steps" and self._was_skipped else message)


def _read_settings(optimizer: Optimizer, group: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of the numbers among a parameter group's hyperparameters."""

    def read(value: Any) -> Any:
        if isinstance(value, (tuple, list)):
            return list(map(read, value))
        if isinstance(value, Tensor):
            return value.tolist()
        return value if isinstance(value, Real) else None

    return {name: read(group.get(name)) for name in ("lr", *optimizer.defaults)}


def observe_ddp(on_forward: Callable[[nn.Module], None], until: ExitStack) -> None:
    """Call a function with each DistributedDataParallel wrapper that begins a forward pass, until a stack is closed."""
    until.enter_context(_DDP_PATCH)
    _DDP_OBSERVERS.append(on_forward)
    until.callback(_DDP_OBSERVERS.remove, on_forward)


def _patch_ddp() -> AbstractContextManager[Any]:
    # A model does not know its wrapper. A global forward hook would see it, but makes torch.compile compile again.
    original: Callable[..., Any] = DistributedDataParallel._pre_forward

    def pre_forward(wrapper: DistributedDataParallel, /, *args: Any, **kwargs: Any) -> Any:
        # A wrapper with the Python reducer can compile into one graph, which an observer would break.
        if not (wrapper._use_python_reducer and torch.compiler.is_compiling()):
            for on_forward in _DDP_OBSERVERS.copy():
                on_forward(wrapper)
        return original(wrapper, *args, **kwargs)

    return patch.object(DistributedDataParallel, "_pre_forward", pre_forward)


_DDP_OBSERVERS: list[Callable[[nn.Module], None]] = []
_DDP_PATCH = SharedContext(_patch_ddp)


def get_parameters(optimizer: Optimizer) -> Iterator[Tensor]:
    """Yield the parameters of all of an optimizer's groups."""
    for group in optimizer.param_groups:
        yield from group["params"]
