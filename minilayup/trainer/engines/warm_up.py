"""The work that each GPU thread does before the clock starts, so that one-time costs do not count as training time.

CUDA loads a kernel on first use. cuBLAS handles and cuDNN plans belong to a thread, and the caching allocator's memory
to a stream. Every run starts new threads, so each of them computes one batch that changes no weights and no RNG state.

This happens at the start and after each checkpoint, without the backward hooks on modules, parameters and the loss. If
the loss updates tensors of its own, the batch is omitted and the first step is slower. With
``cuda_graphs``, `capture_passes` takes the place of the batch.

Only the global RNGs are restored, so the batch advances any ``torch.Generator`` that the user has created.
"""

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ...core.support.flattening import disable_flattening
from ...host.process_state import preserve_global_state
from ...rules import SGD, AdamW
from ...runtime.gpu.formats import apply_formats
from ...runtime.gpu.streams import bind_to_stream, get_free_memory, is_gpu, select_device, synchronize
from ...runtime.gpu_view import GPUState, TracedGPUView
from ...runtime.graph_view import GraphState
from ...runtime.run import Run
from ...runtime.scheduling.threads import Clock, Program
from ...weights.copying import copy_model
from ...weights.hooks import remove_backward_hooks
from ...weights.memory import Memory, SharedMemory
from ...weights.replica import Layer, Replica
from ..config.plan import Plan
from .capture import capture_passes

DATA_FRACTION = 0.25  # Of a GPU's free memory after the warm-up, the most that copies of the training set may take.


def add_warm_ups(plan: Plan, run: Run, programs: Sequence[Program], gpu_state: GPUState, graphs: GraphState) -> None:
    """Set `Program.warm_up` for every thread on a GPU. A warm-up that the method has set replaces the trial batch."""
    for device in dict.fromkeys(plan.devices):
        if device.type == "cpu":
            continue
        threads = [program for program in programs if run.device(program.worker) == device]
        pool = [view for view in gpu_state.views if isinstance(view, TracedGPUView) and view.device == device]
        has_batches = device in map(run.device, range(run.workers))
        for index, program in enumerate(threads):
            if isinstance(run.memory, SharedMemory):  # Each process needs its own copy of the data.
                data_fraction = DATA_FRACTION / len(threads)
            else:
                data_fraction = DATA_FRACTION if program is threads[-1] and has_batches else 0.0
            views = pool[index :: len(threads)]
            if plan.cuda_graphs:
                compute: Callable[[], None] = partial(capture_passes, plan, run, program, views, gpu_state, graphs)
            else:
                streams = [view.stream for view in views or pool[:1]]
                compute = program.warm_up or partial(_train_trial_batch, plan, run, program, streams, gpu_state)
            program.warm_up = partial(_warm_up, plan, run, device, compute, data_fraction)


def _warm_up(plan: Plan, run: Run, device: torch.device, compute: Callable[[], None], data_fraction: float) -> None:
    select_device(device)
    # A straggler's delay derives from its trial, which must not share the GPU with that of another process.
    # A capture changes the replica's buffers and restores them, which another process must not see.
    shares_replica = plan.cuda_graphs and plan.method.replicas < plan.method.workers
    turn = run.counter_lock if plan.slow or plan.moving or shares_replica else nullcontext()
    with turn, preserve_global_state(plan.devices), torch.autograd.set_multithreading_enabled(False):
        if not plan.traits.has_stateful_loss:
            compute()
        layers = [layer for replica in run.replicas for layer in replica.layers if layer.flat.device == device]
        _run_optimizer(plan, layers)
    if is_gpu(device):
        value = torch.empty(1, pin_memory=True).to(device)
        for peer in plan.devices:
            value.to(peer)  # The first copy between two GPUs enables peer access.
    if data_fraction:
        plan.task.train.preload(device, data_fraction * get_free_memory(device))
    synchronize(plan.devices)


def _train_trial_batch(
    plan: Plan, run: Run, program: Program, streams: Sequence[torch.Stream], gpu_state: GPUState
) -> None:
    """Train a batch on the ``streams`` of existing views, or else on that of the view which this thread will create."""
    device = run.device(program.worker)
    replica = next((replica for replica in run.replicas if replica.device == device), None)
    if replica is None:
        return

    train = partial(_run_passes, plan, replica, run.clock, program.pass_seconds)
    if not is_gpu(device):
        return train()
    streams = streams or [gpu_state.streams.peek(device)]
    for stream in [*streams, streams[0]] if plan.slow or plan.moving else streams:  # A first batch is slower.
        bind_to_stream(train, stream, [device])()


def _run_passes(plan: Plan, replica: Replica, clock: Clock, seconds: dict[str, float]) -> None:
    """Run and time one micro-batch forward and backward, with no more memory than a layer-wise update needs."""

    def now() -> float:
        synchronize([replica.device])
        return clock.now()

    # deepcopy would copy a buffer's whole storage, which in a worker process holds all replicas.
    memo: dict[int, Any] = {id(buffer): buffer.detach().clone() for buffer in replica.module.buffers()}
    for name, parameter in replica.module.named_parameters():
        values = parameter.data.clone() if name in plan.traits.modified else parameter.data
        alias = Tensor._make_subclass(type(parameter), values, parameter.requires_grad)
        vars(alias).update(vars(parameter))
        memo[id(parameter)] = alias
    model = copy_model(replica.module, memo=memo)
    disable_flattening(model)
    remove_backward_hooks(*model.modules(), *model.parameters())

    compute_loss = apply_formats(plan.task.loss, replica.device, plan.autocast, plan.channels_last)
    batch = plan.load_trial_batch(replica.device)
    start = now()
    loss = compute_loss(model, batch)
    middle = now()

    remove_backward_hooks(loss)
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.register_post_accumulate_grad_hook(_discard_gradient)
    loss.backward()
    seconds.update(forward=middle - start, backward=now() - middle)


def _discard_gradient(parameter: Tensor) -> None:
    parameter.grad = None


def _run_optimizer(plan: Plan, layers: Sequence[Layer]) -> None:
    """Load the kernels of a built-in optimizer. A torch optimizer has already taken trial steps."""
    rule = plan.rule.at(0)
    if type(rule) not in (SGD, AdamW) or not layers:
        return
    memory = Memory()
    weight = nn.Parameter(layers[0].flat.new_zeros(1))
    layer = Layer(0, "warm-up", [weight], 1, weight.device, memory)
    layer.state = rule.begin(layer, memory)
    rule.step(layer, [torch.ones_like(tensor) for tensor in layer.tensors], rule.lr)
