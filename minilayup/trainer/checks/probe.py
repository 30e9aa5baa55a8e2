"""Trial passes that check the loss and find a model's `Traits`. They run on copies and restore the RNG state."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ...core.support.flattening import disable_flattening
from ...core.support.model_state.attributes import ModelCopy
from ...core.support.model_state.changes import ChangeDetector
from ...errors import ignore_warnings
from ...host.process_state import preserve_global_state
from ...runtime.gpu.formats import apply_formats
from ...runtime.gpu.streams import select_device
from ...runtime.traits import Traits
from ...weights.copying import address, copy_model, is_alias, is_compiled, lazy_clone
from ...weights.hooks import graph_nodes, leaves
from ..checkpoint.device_rng import get_device_rng_states
from ..config.plan import Plan
from ..results.score import get_variables
from .custom_state import walk
from .divergence import get_magnitude
from .preflight import check_score, compute_trial_loss, find_unused, isolate_trial, try_loss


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
        nodes = graph_nodes(loss)
        rewinds_rng = has_threads and is_random and any(map(is_checkpointed, nodes))

        frozen = {name for name, p in plan.model.named_parameters() if not p.requires_grad}
        if frozen or has_compiled_blocks or any(map(_may_be_sparse, nodes)):
            loss.backward()
        copies = dict(model.named_parameters())
        sparse = [name for name, p in copies.items() if p.grad is not None and p.grad.is_sparse]
        modified = {name for name, p in plan.model.named_parameters() if address(p) != address(copies[name])}
        del batch, model, loss, nodes, copies

        suspects = _find_side_channels(plan)
        is_shared = has_threads and suspects and _do_passes_interfere(plan, list(suspects))
        collects_features = bool(suspects and (task.accuracy or task.metrics)) and _does_scoring_change_the_loss(plan)
    return Traits(
        unused=tuple(unused),
        sparse=tuple(sparse),
        constant=frozenset(frozen - modified),
        only_loading_is_random=is_loading_random and not is_random,
        has_state=has_state,
        rewinds_rng=rewinds_rng,
        shared_hooks=tuple(suspects.values()) if is_shared else (),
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


def is_checkpointed(node: Any) -> bool:
    """Return whether an autograd node recomputes activations, with or without ``use_reentrant``."""
    if "Checkpoint" in type(node).__name__:
        return True
    if "Compiled" in type(node).__name__:  # The compiler turns checkpoints into graph nodes that restore the RNG.
        graph = getattr(getattr(node._forward_cls, "_lazy_backward_info", None), "bw_module", None)
        if "run_with_rng_state" in getattr(graph, "code", ""):
            return True
    for name in dir(node):
        if name.startswith("_raw_saved_"):
            saved = getattr(node, name)
            for tensor in saved if isinstance(saved, tuple) else [saved]:
                if "checkpoint" in getattr(getattr(tensor, "unpack_hook", None), "__module__", ""):
                    return True
    return False


def _may_be_sparse(node: Any) -> bool:
    """Return whether an autograd node produces sparse gradients, or is a custom function, which might."""
    is_custom = isinstance(node, torch.autograd.function.BackwardCFunction)
    return is_custom or getattr(node, "_saved_sparse", False) or getattr(node, "_saved_sparse_grad", False)


def _get_loss_state(plan: Plan) -> dict[Tensor, int]:
    """Return the version of each tensor that the loss function keeps. Only the warm-up on GPUs needs this."""
    values = () if plan.devices[0].type == "cpu" else walk([get_variables(plan.task.loss)])
    return {t: t._version for t in values if isinstance(t, Tensor) and not t.requires_grad and not t.is_inference()}


def _find_side_channels(plan: Plan) -> dict[nn.Module, str]:
    """Describe how modules might pass values to the loss other than as outputs. Call this after a trial batch."""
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


def _do_passes_interfere(plan: Plan, modules: list[nn.Module]) -> bool:
    """Return whether a loss changes if another thread runs another copy of the model right after one of ``modules``."""
    other = copy_model(plan.model, lazy_clone)
    thread = threading.current_thread()
    calls = 0  # Of the modules, in the latest pass.

    def run_pass(interrupt_at: tuple[int, ...]) -> Tensor:
        nonlocal calls
        calls = 0
        model = copy_model(plan.model, lazy_clone)
        copies = dict(zip(plan.model.modules(), model.modules()))

        def interrupt(*_: Any) -> None:
            nonlocal calls
            if threading.current_thread() is thread:
                calls += 1
                if calls in interrupt_at:
                    with preserve_global_state(plan.devices):
                        # If the loss holds a lock, the other pass can only run after this one.
                        if wait([pool.submit(ignore_warnings()(compute_trial_loss), plan, other, 1)], timeout).not_done:
                            raise TimeoutError

        pool = ThreadPoolExecutor(1, initializer=partial(select_device, plan.devices[0]))
        with isolate_trial(plan), pool, ExitStack() as hooks:  # Compiled code would not notice these hooks.
            for module in modules:
                hooks.enter_context(copies.get(module, module).register_forward_hook(interrupt))
            return compute_trial_loss(plan, model)

    start = time.perf_counter()
    expected = run_pass(()).detach()
    timeout = 2 + 10 * (time.perf_counter() - start)
    try:
        loss = run_pass((1, calls))
    except Exception:  # The same pass has just succeeded on its own, so the interruption is the cause.
        return True
    if set(leaves(loss)) & set(other.parameters()):
        return True
    # Detached features change only the value, which proves nothing if the loss is not repeatable anyway.
    return not torch.equal(loss, expected) and torch.equal(run_pass(()), expected)


def _does_scoring_change_the_loss(plan: Plan) -> bool:
    """Return whether the first loss after an evaluation differs, as when a hook fills a list that the loss empties."""

    def run_pass() -> Tensor:
        with isolate_trial(plan):
            return compute_trial_loss(plan, copy_model(plan.model, lazy_clone)).detach()

    expected = run_pass()
    with isolate_trial(plan):
        check_score(plan.task, plan.model, plan.batch_size // plan.micro_batches)
    return not torch.equal(run_pass(), expected) and torch.equal(run_pass(), expected)
