"""Trial passes that check the loss and find a model's `Traits`. They run on copies and restore the RNG state."""

from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor, nn

from ...core.support.checkpointing import watch_checkpointing
from ...core.support.flattening import disable_flattening
from ...core.support.model_state.attributes import ModelCopy
from ...core.support.model_state.changes import ChangeDetector
from ...host.process_state import preserve_global_state
from ...runtime.gpu.formats import apply_formats
from ...runtime.traits import Traits
from ...weights.copying import address, copy_model, is_alias, is_compiled, lazy_clone
from ...weights.hooks import graph_nodes
from ..checkpoint.device_rng import get_device_rng_states
from ..config.plan import Plan
from ..results.score import get_variables
from .custom_state import walk
from .divergence import get_magnitude
from .preflight import check_score, compute_trial_loss, find_unused, isolate_trial, try_loss

CHECKPOINTED = "minilayup.checkpointed"  # The key that marks an autograd node in its metadata.


def probe_model(plan: Plan) -> Traits:
    """Check the loss on the first micro-batch and return what the model needs from an engine.

    For a large model each pass is expensive, so further passes run only if the first one gives a reason.
    """
    task = plan.task
    device = plan.devices[0]
    loss_function = apply_formats(task.loss, device, plan.autocast, plan.channels_last)
    has_threads = plan.method.threads > 1
    has_compiled_blocks = any(map(is_compiled, plan.model.modules()))
    is_random = False
    has_state = False
    reassigned: set[str] = set()
    resized: set[str] = set()

    def observe_loss(module: nn.Module, data: Any) -> Tensor:
        nonlocal is_random, has_state
        before = _get_rng_state(device)
        disable_flattening(module)
        originals = [(name, parameter, parameter.data) for name, parameter in module.named_parameters()]
        buffers = [(name, buffer, buffer.shape) for name, buffer in module.named_buffers()]
        detector = ChangeDetector(ModelCopy(module))
        with mark_checkpointing():
            loss = loss_function(module, data)
        has_state = bool(detector.find_changes())
        resized.update(name for name, buffer, shape in buffers if buffer.shape != shape)
        reassigned.update(name for name, parameter, original in originals if not is_alias(parameter, original))
        is_random = _get_rng_state(device) != before
        return loss

    with preserve_global_state([device]):
        if has_compiled_blocks:  # Compile now, outside the measured time, for the thread count of the workers.
            torch.set_num_threads(1)
        is_stashed = getattr(plan.method, "weights", "live") == "stashed"
        loss_state = _get_loss_state(plan)
        rng_state = _get_rng_state(device)
        batch = plan.load_trial_batch(device)
        is_loading_random = _get_rng_state(device) != rng_state
        model, loss = try_loss(observe_loss, plan.model, batch, stashed=is_stashed)
        has_stateful_loss = not loss_state.items() <= _get_loss_state(plan).items()
        initial_loss = float(loss.detach())
        unused = find_unused(model, loss)
        rewinds_rng = has_threads and is_random and has_checkpointing(loss)

        frozen = {name for name, p in plan.model.named_parameters() if not p.requires_grad}
        if frozen or has_compiled_blocks or any(map(_may_be_sparse, graph_nodes(loss))):
            loss.backward()
        copies = dict(model.named_parameters())
        sparse = [name for name, p in copies.items() if p.grad is not None and p.grad.is_sparse]
        modified = {name for name, p in plan.model.named_parameters() if address(p) != address(copies[name])}
        del batch, model, loss, copies

        channels = _find_side_channels(plan)
        collects_features = bool(channels and (task.accuracy or task.metrics)) and _does_scoring_change_the_loss(plan)
    return Traits(
        unused=tuple(unused),
        sparse=tuple(sparse),
        constant=frozenset(frozen - modified),
        only_loading_is_random=is_loading_random and not is_random,
        has_state=has_state,
        rewinds_rng=rewinds_rng,
        shared_hooks=tuple(channels.values()) if has_threads else (),
        collects_features=collects_features,
        resized=tuple(sorted(resized)),
        modified=frozenset(modified),
        reassigned=frozenset(reassigned),
        has_stateful_loss=has_stateful_loss,
        initial_loss=initial_loss,
        initial_magnitudes={name: get_magnitude(p) for name, p in plan.model.named_parameters() if p.requires_grad},
    )


def _get_rng_state(device: torch.device) -> object:
    return torch.get_rng_state().tolist(), get_device_rng_states([device])


def mark_checkpointing() -> AbstractContextManager[Any]:
    """Return a context for a forward pass that marks the autograd nodes of checkpointed blocks."""

    def mark(node: Any) -> None:
        node.metadata[CHECKPOINTED] = True

    return watch_checkpointing(mark)


def has_checkpointing(loss: Tensor) -> bool:
    """Return whether the backward pass recomputes activations, for a loss computed under `mark_checkpointing`."""
    return any(CHECKPOINTED in node.metadata or _is_compiled_rewind(node) for node in graph_nodes(loss))


def _is_compiled_rewind(node: Any) -> bool:
    """Return whether an autograd node runs a compiled graph that restores the RNG, as a compiled checkpoint does."""
    if "Compiled" not in type(node).__name__:
        return False
    graph = getattr(getattr(node._forward_cls, "_lazy_backward_info", None), "bw_module", None)
    return "run_with_rng_state" in getattr(graph, "code", "")


def _may_be_sparse(node: Any) -> bool:
    """Return whether an autograd node produces sparse gradients, or is a custom function, which might."""
    is_custom = isinstance(node, torch.autograd.function.BackwardCFunction)
    return is_custom or getattr(node, "_saved_sparse", False) or getattr(node, "_saved_sparse_grad", False)


def _get_loss_state(plan: Plan) -> dict[Tensor, int]:
    """Return the version of each tensor that the loss function keeps. Only the warm-up on GPUs needs this."""
    values = () if plan.devices[0].type == "cpu" else walk([get_variables(plan.task.loss)])
    return {t: t._version for t in values if isinstance(t, Tensor) and not t.requires_grad and not t.is_inference()}


def _find_side_channels(plan: Plan) -> dict[nn.Module, str]:
    """Describe how modules might pass values to the loss other than as outputs. Call this after a trial batch.

    Every forward hook counts, except PyTorch's own, because nothing shows whether a hook is harmless.
    """
    channels = {}
    for prefix, value in {**get_variables(plan.task.loss), "": plan.model}.items():
        if isinstance(value, nn.Module):  # The model, or for example a teacher.
            for name, module in value.named_modules(prefix=prefix):
                for hook in (*module._forward_pre_hooks.values(), *module._forward_hooks.values()):
                    if not (getattr(hook, "__module__", None) or "").startswith("torch."):
                        hook_name = getattr(hook, "__name__", type(hook).__name__)
                        channels[module] = f"the forward hook {hook_name} on module '{name}'"
        elif isinstance(value, (dict, list)):
            items = value.values() if isinstance(value, dict) else value
            if any(isinstance(item, Tensor) and item.grad_fn is not None for item in items):
                channels[plan.model] = f"the variable '{prefix}'"
    return channels


def _does_scoring_change_the_loss(plan: Plan) -> bool:
    """Return whether the first loss after an evaluation differs, as when a hook fills a list that the loss empties."""

    def run_pass() -> Tensor:
        with isolate_trial(plan):
            return compute_trial_loss(plan, copy_model(plan.model, lazy_clone)).detach()

    expected = run_pass()
    with isolate_trial(plan):
        check_score(plan.task, plan.model, plan.batch_size // plan.micro_batches)
    return not torch.equal(run_pass(), expected) and torch.equal(run_pass(), expected)
