"""The checks that a replay of CUDA graphs computes what the eager passes would. They use a copy of the model."""

import math
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from ...core.gpu import use_stream
from ...data.batches import clone, get_signature, tensors
from ...errors import ArgumentError, warn
from ...host.process_state import RNG_LOCK, get_library_rng_states, preserve_global_state
from ...methods.baselines.lppsgd import LPPSGD
from ...methods.blockwise.base import BlockwiseMethod
from ...methods.blockwise.feedback_alignment import FeedbackAlignment
from ...runtime.gpu.formats import apply_formats
from ...runtime.gpu.graphs import CapturedPasses
from ...runtime.gpu.streams import Streams, get_device_module, is_gpu, synchronize, use_generator
from ...runtime.model_state.changes import ComparableCopy, find_changes
from ...weights.copying import copy_model, is_alias
from ...weights.hooks import Grads
from ...weights.replica import Replica
from ..config.plan import Plan
from .custom_state import is_builtin
from .operator_log import NotReplayable, OperatorLog
from .preflight import isolate_trial
from .probe import has_checkpointing, mark_checkpointing

SEARCHED_BATCHES = 8  # For a second batch with the shapes of the first.
TOLERANCE = 1e-3  # Relative. Kernels that add in a varying order round differently in each pass.
TORCH_FOLDER = Path(torch.__file__).parent
SYNCHRONIZATION_HINT = (
    "A graph cannot contain a synchronization with the CPU, such as .item(), `if tensor:`, indexing with a mask, or a "
    "copy from or to another device."
)


def resolve_cuda_graphs(plan: Plan) -> Plan:
    """Check that a plan can use the CUDA graphs that it asks for, and replace "auto" by True or False.

    Raises:
        ArgumentError: If ``cuda_graphs`` is True, and the run cannot use them.
    """
    is_optional = plan.cuda_graphs == "auto"
    if not plan.cuda_graphs or (is_optional and not any(map(is_gpu, plan.devices))):
        return replace(plan, cuda_graphs=False)
    try:
        _check_options(plan)
        for device in dict.fromkeys(plan.devices):  # The loss may use a tensor that is on only one of them.
            _check_model(plan, device)
    except NotReplayable as reason:
        if not is_optional:
            message = f"cuda_graphs=True cannot be used. {reason} Change that, or pass cuda_graphs=False."
            raise ArgumentError(message) from reason.__cause__
        warn(f"Training without CUDA graphs. {reason}")
        return replace(plan, cuda_graphs=False)
    return replace(plan, cuda_graphs=True)


@contextmanager
def preserve_values(plan: Plan, replica: Replica) -> Iterator[None]:
    """Restore the buffers and parameters that the enclosed passes change in a replica."""
    modified = [parameter for name, parameter in replica.module.named_parameters() if name in plan.traits.modified]
    saved = [(tensor.data, tensor.data.clone()) for tensor in (*replica.module.buffers(), *modified)]
    try:
        yield
    finally:
        for tensor, values in saved:
            tensor.copy_(values)


def create_passes(plan: Plan, replica: Replica) -> CapturedPasses:
    """Create the passes for one view of a replica, with the cuts that a plan needs. They are not captured yet."""
    method = plan.method
    loss = apply_formats(plan.task.loss, replica.device, plan.autocast, plan.channels_last)
    is_observed = plan.trace or plan.link is not None
    overlaps_backward = not method.whole_model_update or method.needs_processes  # DDP all-reduces during the pass.
    weights = getattr(method, "weights", "live")
    return CapturedPasses(
        replica, loss, weights, cut_forward=is_observed, cut_backward=is_observed or overlaps_backward
    )


def _check_options(plan: Plan) -> None:
    method = plan.method
    for device in plan.devices:
        if not is_gpu(device) or not hasattr(get_device_module(device), "CUDAGraph"):
            raise NotReplayable(f"The run trains on '{device}', and devices= must name only CUDA GPUs.")
    if not is_builtin(method):
        raise NotReplayable(f"{method.name} is not a built-in method, so its views are not known before training.")
    if isinstance(method, (BlockwiseMethod, FeedbackAlignment, LPPSGD)):
        raise NotReplayable(f"{method.name} does not run the model's ordinary forward and backward passes.")
    if plan.autocast == "float16":
        raise NotReplayable("autocast='float16' changes its loss scale during training, unlike 'bfloat16'.")
    if plan.micro_batches > 1:
        raise NotReplayable(f"micro_batches={plan.micro_batches} accumulates gradients, which a replay overwrites.")
    if plan.traits.has_stateful_loss:
        raise NotReplayable("The loss function keeps a tensor of its own, and updates or replaces it.")


def _check_model(plan: Plan, device: torch.device) -> None:
    with (
        RNG_LOCK,  # A capture replaces the state of the default generator, and must be the only one in the process.
        preserve_global_state(plan.devices),
        use_stream(Streams().new(device)),
        torch.autograd.set_multithreading_enabled(False),
    ):
        first, second = _load_two_batches(plan, device)
        model = copy_model(plan.model, lambda weight: weight.detach().to(device, copy=True))
        replica = Replica(model, layers=plan.layers, device=device, constant=plan.traits.constant)
        with isolate_trial(plan):
            epsilon = _inspect_passes(plan, replica, first)

        passes = create_passes(plan, replica)
        try:
            _capture(passes, first)
            _compare_with_eager(plan, replica, passes, second, tolerance=max(TOLERANCE, 4 * epsilon))
        finally:
            passes.release()
        synchronize([device])


def _load_two_batches(plan: Plan, device: torch.device) -> tuple[Any, Any]:
    """Return the batch to capture, and another one that fits its graphs. If there is none, repeat the first."""
    first = plan.load_trial_batch(device)
    signature = get_signature(first)
    if signature != get_signature(first):
        raise NotReplayable("A batch contains an object other than tensors, numbers, strings, tuples, lists and dicts.")
    others = (plan.load_trial_batch(device, count * plan.batch_size) for count in range(1, SEARCHED_BATCHES))
    return first, next((batch for batch in others if get_signature(batch) == signature), first)


def _inspect_passes(plan: Plan, replica: Replica, batch: Any) -> float:
    """Reject what eager passes on one batch show that a graph would freeze, and return `OperatorLog.epsilon`."""
    view = create_passes(plan, replica)
    before = ComparableCopy(create_passes(plan, replica).module)
    after = ComparableCopy(view.module)
    storages = {name: (part, part.data, part.shape) for name, part in after.parts.items() if isinstance(part, Tensor)}
    library_states = get_library_rng_states()

    logs = []
    for _ in range(3):  # The first pass may fill caches outside the model, so the other two are compared.
        copied = clone(batch)
        logs.append(OperatorLog(writable=[*after.originals.values(), *view._stash, *tensors(copied)]))
        with logs[-1]:
            with mark_checkpointing():
                loss = view.forward(copied)
            if has_checkpointing(loss):
                raise NotReplayable("The model uses activation checkpointing, which would recompute other masks.")
            view.backward(loss)

        if get_library_rng_states() != library_states:
            raise NotReplayable("A pass draws from a CPU generator, that of Python or NumPy, which a replay would not.")
        changed = [".".join(map(str, change.location)).lstrip(".") for change in find_changes(before, after)]
        changed += [
            name for name, (new, old, shape) in storages.items() if not is_alias(new, old) or new.shape != shape
        ]
        if changed:
            name = changed[0].replace("_buffers.", "")
            raise NotReplayable(f"A pass changes the model's attribute '{name}', which a replay would not.")

    for old, new in zip([*logs[1].calls, "nothing"], [*logs[2].calls, "nothing"]):
        if old != new:
            raise NotReplayable(
                f"The passes depend on Python state, such as a counter, which a graph would freeze. On the same batch, "
                f"one called {old}, and the next one {new}."
            )
    return logs[-1].epsilon


def _capture(passes: CapturedPasses, batch: Any) -> None:
    unrelated = sys.exception()  # The caller may be handling an error.
    try:
        passes.capture(batch)
    except RuntimeError as error:
        # After an error in a capture, ending it fails too.
        while isinstance(error.__context__, RuntimeError) and error.__context__ is not unrelated:
            error = error.__context__
        frames = traceback.extract_tb(error.__traceback__)
        frame = next(frame for frame in reversed(frames) if not Path(frame.filename).is_relative_to(TORCH_FOLDER))
        hint = "" if isinstance(error, torch.OutOfMemoryError) else SYNCHRONIZATION_HINT
        cause = str(error).partition("\n")[0]
        raise NotReplayable(
            f"Capturing failed in {frame.filename}:{frame.lineno}: {cause!r}. {hint}".strip()
        ) from error


def _compare_with_eager(plan: Plan, replica: Replica, passes: CapturedPasses, batch: Any, tolerance: float) -> None:
    """Change the weights, and check that a replay on a new batch equals the eager passes with the same seed."""
    for flat in replica.flats:
        flat.mul_(0.95).add_(torch.rand_like(flat), alpha=0.001)

    def collect(loss: Tensor, grads: dict[int, Grads]) -> dict[str, list[Tensor]]:
        present = [grad.to_dense() for index in sorted(grads) for grad in grads[index] if grad is not None]
        buffers = [buffer.clone() for buffer in replica.module.buffers() if buffer.is_floating_point()]
        return {"loss": [loss.detach()], "gradients": present, "buffers": buffers}

    with preserve_values(plan, replica):
        list(passes.replay_forward(tensors(batch), seed=1))
        replayed = collect(passes.loss, dict(passes.backward_graphs.replay()))

    eager_grads: dict[int, Grads] = {}
    view: Any = create_passes(plan, replica)
    view._on_gradients = eager_grads.__setitem__
    generator = get_device_module(replica.device).default_generators[replica.device.index].clone_state()
    generator.manual_seed(1)
    with use_generator(replica.device, generator):
        loss = view.forward(batch)  # Unlike in a copy, its tensors may share memory.
        view.backward(loss)

    for name, expected in collect(loss, eager_grads).items():
        if (error := _measure_error(replayed[name], expected)) > tolerance:
            raise NotReplayable(
                f"On a second batch, the {name} of a replay and of the eager passes differ by {error:.2%}, so the "
                "passes depend on something that a graph freezes, such as a Python variable."
            )


def _measure_error(actual: list[Tensor], expected: list[Tensor]) -> float:
    """Return the relative L2 distance of two lists of tensors. Values that are not finite count as zeros."""
    if [tensor.shape for tensor in actual] != [tensor.shape for tensor in expected]:
        return math.inf
    distance = size = 0.0
    for pair in zip(actual, expected):
        first, second = (tensor.to(torch.complex128 if tensor.is_complex() else torch.float64) for tensor in pair)
        first, second = first.nan_to_num(0, 0, 0), second.nan_to_num(0, 0, 0)
        distance = math.hypot(distance, (first - second).norm())
        size = math.hypot(size, second.norm())
    return distance and distance / max(size, distance)
