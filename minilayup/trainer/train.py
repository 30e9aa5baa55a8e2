"""The main entry point: `train` validates its arguments, builds a `Plan` and runs it on an engine."""

import math
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from ..display.json_output import machine_info
from ..errors import ArgumentError, answering, check_type, choose, positive_int, warn, with_defaults
from ..host.process_state import RNG_LOCK, seeded
from ..rules import Rule, Schedule
from ..runtime.comm.links import Link, Links, find_worst_link
from ..runtime.gpu.formats import backward_weights, model_to_channels_last
from ..runtime.gpu.streams import release_gpu_memory
from ..runtime.method import Method
from ..runtime.scheduling.stragglers import MovingStraggler, Slow
from ..schedules import resolve_schedule
from ..task import Task
from ..weights.copying import alias_on, copy_model, keep_on_gpu
from ..weights.gradients import resolve_max_norm
from ..weights.model_checks import check_model
from ..weights.replica import device_of
from . import validation
from .checkpoint.frozen import recreate_model, repair_frozen_weights
from .checkpoint.restart import (
    find_checkpoint,
    get_saved_settings,
    get_scheduled_samples,
    is_budget_spent,
    match_data,
    prepare_restart,
)
from .checkpoint.weights import restore_frozen_weights
from .checks.custom_state import is_builtin
from .checks.preflight import check_formats
from .checks.schedule_check import check_learning_rates
from .config.devices import check_gpu_copies, select_devices
from .config.plan import Plan
from .config.serialization import record_plan, serialize_optimizer_arguments, summarize_plan
from .engines.in_process import Threads, Virtual, run_in_threads, run_virtual
from .engines.loading import start_loading
from .engines.processes import Processes, run_in_processes
from .engines.segments import Segment, run_segments
from .engines.watch import Watch
from .from_core import resolve_method
from .results.evaluate import EvaluationCallback
from .results.result import Result
from .torchrun.engine import Torchrun, report_startup_errors
lazy from .torchrun.rank import start_rank  # It loads ZeroMQ.

Engine = Threads | Virtual | Processes | Torchrun
ENGINES: dict[str, type[Engine]] = {
    "threads": Threads,
    "virtual": Virtual,
    "processes": Processes,
    "torchrun": Torchrun,
}


@answering(validation.KEYWORD_HINTS)
@with_defaults(validation.get_loader_options)
def train(
    task: Task,
    method: Method,
    *,
    epochs: float | None = None,
    samples: int | None = None,
    seconds: float | None = None,
    target: float | None = None,
    batch_size: int = 64,
    lr: float | None = None,
    rule: Rule | None = None,
    schedule: Schedule | None = None,
    optimizer: Any = None,
    scheduler: Any = None,
    scheduler_every: int | str | None = None,
    max_grad_norm: float | None = None,
    max_layer_grad_norm: float | None = None,
    engine: str | Engine = "threads",
    devices: Sequence[str] | None = None,
    seed: int = 0,
    shuffle: bool = True,
    slow: Slow | None = None,
    link: Links | None = None,
    trace: bool = True,
    evaluate_every: int | str | list[int] | None = None,
    micro_batches: int = 1,
    layers: str | list[str] = "module",
    autocast: str | None = None,
    channels_last: bool = False,
    cuda_graphs: bool | str = False,
    save: str | Path | None = None,
    save_every: int | str | None = None,
    progress: bool = True,
    watch: Callable[[Watch], None] | None = None,
    on_evaluation: EvaluationCallback | None = None,
    resume: bool = False,
    hold: int = 1,
    score_worker0: bool = True,
) -> Result:
    """Train a task's model with a training method.

    Pass at least one stopping condition: ``epochs``, ``samples``, ``seconds`` or ``target``. Training stops as soon
    as one of them is met.

    Args:
        task: The model, data and loss, such as ``tasks.fashion_mnist()`` or a custom `Task`.
        method: The training method, such as ``LayUp(workers=2)``.
        epochs: Stop after this many passes over the training set. Cannot be combined with ``samples``.
        samples: Stop after this many training samples, summed over all workers.
        seconds: Stop after this many seconds: virtual seconds on the virtual engine, wall-clock time on the others.
        target: Stop when the averaged model reaches this test accuracy (0 to 1), or this test loss if the task has
            no accuracy function.
        batch_size: Samples per batch, for each worker. A training `DataLoader` replaces the default with its own.
        lr: Learning rate. Overrides the learning rate of ``rule`` or ``optimizer``.
        rule: A built-in optimizer, from `minilayup.rules`. Default: ``rules.SGD(lr=0.05)``. It matches `torch.optim`
            with ``fused=True`` on GPUs and ``foreach=False`` on the CPU, unless its ``fused`` is set. Its checkpoints
            depend on neither ``fused`` nor the device, and `resume` does not need it again.
        schedule: Function from the number of samples seen to a learning rate multiplier. Default: constant.
        optimizer: A `torch.optim` optimizer instead of ``rule``: a class, a function that takes the model and returns
            an optimizer or a list of them, or an instance built on the module that was passed to the `Task`.
        scheduler: Function of ``(optimizer)`` or ``(optimizer, steps)`` that returns a `torch.optim.lr_scheduler`
            scheduler. ``steps`` is the number of times that the scheduler steps in the whole run.
        scheduler_every: When the scheduler steps: "epoch", "step" (after one batch per replica), or a number of
            training samples, summed over all workers. Required unless ``scheduler`` takes ``steps``, in which case
            the default is "step".
        max_grad_norm: Limit on the L2 norm of the whole gradient. Only for methods that update after the backward pass.
        max_layer_grad_norm: Limit on the L2 norm of each layer's gradient.
        engine: How the workers are executed: "threads", "virtual" (on a simulated clock), "processes" or "torchrun"
            (in a script launched by torchrun). To set options, pass an instance such as ``Virtual(jitter=0)``.
        devices: Devices for replicas and data. Worker ``w`` uses ``devices[w % len(devices)]``. Default: the CPU. A
            rank of torchrun makes its entry the current device.
        seed: Seed for initialization, data order, peer selection, timing jitter and dropout.
        shuffle: Whether to reshuffle the training samples every epoch. If False, they are visited in order. A
            training `DataLoader` replaces the default with its own setting.
        slow: Simulated stragglers, as slowdown factors by worker index or thread group. ``{0: 4.0}`` makes worker 0
            compute four times slower. With a `MovingStraggler`, the workers take turns.
        link: Simulated latency, bandwidth and message loss between workers: one `Link` for all workers, or
            ``{worker: Link}`` for some of them. By default, messages arrive instantly.
        trace: Whether to record events and staleness.
        evaluate_every: Training samples between evaluations, or "epoch". Default: a tenth of the run if it is limited
            by ``epochs`` or ``samples`` and not by ``seconds``, otherwise half an epoch; at least one batch. With
            ``target``, the default also evaluates after a half, a quarter, and so on, of the first interval. A list
            gives the first sample counts, after which evaluations follow at multiples of the last.
        micro_batches: Number of equal parts to split each batch into. Their gradients accumulate into one update.
        layers: How to group parameters into layers, the units that are updated and sent: "module", "parameter",
            "block" (for example, one layer per GPT block), or a list of the names of the blocks.
        autocast: "bfloat16", or "float16" with dynamic loss scaling, to compute under `torch.autocast`. The backward
            pass then uses the copy of the weights that the forward pass made, not the latest weights. After an
            overflow, the skipped layers keep their weights and optimizer state. The batch still counts toward the
            budget, the schedule and staleness, and gossip continues.
        channels_last: Whether to use `torch.channels_last` for inputs and weights.
        cuda_graphs: Whether to replay the forward and backward passes from CUDA graphs, which takes far less host time.
            A replay runs none of the Python code of the model or the loss, so counters, branches, hooks and Python
            numbers keep the effect that they had before training. With True, a run that cannot use graphs raises an
            error. With "auto", it runs eagerly, after a warning unless it is on the CPU. `Result.settings` has the key
            "cuda_graphs" only if the run has used them.
        save: Path of a checkpoint for `resume`. It is written at the end of the run, and on Ctrl-C or SIGTERM.
            An existing ``run.pt`` that the run does not continue is kept as ``run.1.pt``. If a write fails or the
            state is doubtful, training continues with a warning; see `Result.unsaved`.
        save_every: Training samples between intermediate checkpoints, or "epoch". At each one, all threads finish
            their batches, or their round, and are restarted.
        progress: Whether to show a progress bar. Without a terminal, progress is printed as occasional lines.
        watch: Callback that receives a `Watch` about ten times per second, on the calling thread.
        on_evaluation: Callback ``(point, model)`` that receives each evaluation and a copy of the averaged model, on
            the calling thread while training is paused. It may change the datasets. If it returns True, the run stops.
            A change to a dataset applies to the batches that workers take after the call. Change the dataset object
            itself, because the loader's arguments are read only once, and other processes do not see changes to global
            variables or class attributes.
        resume: Whether to continue from ``save`` if that file exists, so that a restarted job can repeat the same
            call. If the checkpoint is of a finished run, its result is returned without training, with a warning.
            An edited optimizer raises an error. So does an edited schedule or scheduler, unless the limit on samples
            has changed too. A scheduler then receives the new total number of steps.
        hold: Number of consecutive evaluations that must meet ``target`` to stop the run.
        score_worker0: Whether each evaluation also scores worker 0's replica, which doubles its cost.

    Returns:
        The averaged model, evaluation history, counters and trace.

    Raises:
        ArgumentError: If an argument, the model or the data is invalid, or copies between the GPUs are corrupt.
            Raised before training starts.
        DataError: If ``save`` cannot be written, or cannot be resumed. Raised before training starts.
        Diverged: If a loss or a weight becomes NaN or infinite.
        ProgramError: If a training thread raises an exception. Wraps the first one.
        WorkerLost: If a worker process exits or hangs and the method cannot continue without it.
        KeyboardInterrupt: After Ctrl-C, once all threads have stopped.
        SystemExit: With status 143 after SIGTERM, once the checkpoint for ``save`` is written.
    """
    # Validate the arguments and fill in defaults.
    validation.check_task(task)
    method = resolve_method(method, task)
    validation.check_cluster(link, slow, method.threads)
    validation.check_callback(on_evaluation)
    samples = validation.resolve_samples(task, epochs=epochs, samples=samples)
    schedule = resolve_schedule(schedule)
    engine = _resolve_engine(engine)
    engine_name = get_engine_name(engine)
    validation.check_engine(engine_name, method, link)
    torch_devices, requested_devices = select_devices(devices, method, engine_name)
    check_formats(autocast, channels_last)
    validation.check_cuda_graphs(cuda_graphs)
    validation.check_checkpointing(save, save_every, resume)
    save_every = validation.resolve_save_interval(task, save_every)
    scheduler_every = validation.resolve_scheduler_interval(task, scheduler, scheduler_every)
    validation.check_batch_size(batch_size, micro_batches)
    budget = validation.resolve_budget(task, samples=samples, seconds=seconds, target=target, batch_size=batch_size)
    evaluate_every = validation.resolve_evaluation_interval(task, budget, evaluate_every)

    if positive_int("hold", hold) > 1 and target is None:
        raise ArgumentError(f"hold={hold} needs a score to hold. Pass target=.")
    check_type("score_worker0", score_worker0, bool, "True or False")

    if task.skew > 0 and method.workers == 1:
        warn(
            f"The task's skew={task.skew} has no effect, because {method} has one worker, whose shard is the whole set."
        )

    reporting_errors = report_startup_errors if isinstance(engine, Torchrun) else nullcontext
    with reporting_errors():
        state = find_checkpoint(save) if resume and save else None

    # Build the plan.
    model = initialize_model(task, seed, torch_devices, is_default_device=devices is None, state=state)
    if state is not None:
        with reporting_errors():
            task = match_data(task, state, str(save), is_read_only=False)
            restore_frozen_weights(model, str(save), state)
    optimizer_arguments: dict[str, Any] = {
        "rule": rule,
        "optimizer": optimizer,
        "scheduler": scheduler,
        "scheduler_every": scheduler_every,
        "lr": lr,
        "samples": get_scheduled_samples(state, samples, seconds),
    }
    rule = validation.resolve_rule(task, model, method, batch_size=batch_size, **optimizer_arguments)
    plan = Plan(
        task=task,
        method=method,
        model=model_to_channels_last(model) if channels_last else model,
        rule=rule,
        schedule=schedule,
        samples=samples,
        seconds=seconds,
        target=target,
        batch_size=batch_size,
        devices=torch_devices,
        requested_devices=requested_devices,
        seed=seed,
        shuffle=shuffle,
        slow={} if slow is None or isinstance(slow, MovingStraggler) else slow,
        moving=slow if isinstance(slow, MovingStraggler) else None,
        link=(dict(link) or None) if isinstance(link, Mapping) else link,
        trace=trace,
        every=evaluate_every,
        micro_batches=micro_batches,
        layers=layers,
        autocast=autocast,
        channels_last=channels_last,
        cuda_graphs=cuda_graphs,
        max_grad_norm=resolve_max_norm("max_grad_norm", max_grad_norm),
        max_layer_grad_norm=resolve_max_norm("max_layer_grad_norm", max_layer_grad_norm),
        on_evaluation=on_evaluation,
        hold=hold,
        score_worker0=score_worker0,
        optimizer_arguments=serialize_optimizer_arguments(**optimizer_arguments),
    )
    with start_loading(
        plan, engine_name, save is not None, resumed_at=0 if state is None else state["samples"]
    ) as plan:
        plan = validation.dry_run(plan)
        if save is not None:  # A restarted job sees the user's objects as they are now, not as training leaves them.
            plan = replace(plan, optimizer_record=record_plan(plan))

        # Run it.
        settings = describe_run(plan, repr(engine))
        if state is not None:
            with reporting_errors():
                prepare_restart(state, str(save), plan, repr(engine))
            settings["resumed"] = str(save)
            if state.get("stopped_early") or is_budget_spent(state, samples, seconds):
                warn(
                    f"The checkpoint {save} is of a finished run, so its result and settings are returned without "
                    "training. To train again, delete it or pass another save= path."
                )
                settings.pop("cuda_graphs", None)
                settings |= get_saved_settings(state)
                # Saving the checkpoint again would replace the settings that it was trained with by those of this call.
                result = run_plan(
                    plan, engine, settings, save=None, save_every=None, state=state, progress=progress, watch=watch
                )
                result.unsaved = repair_frozen_weights(str(save), state, plan.model)
                return result
        return run_plan(
            plan, engine, settings, save=save, save_every=save_every, state=state, progress=progress, watch=watch
        )


def initialize_model(
    task: Task,
    seed: int,
    devices: list[torch.device],
    is_default_device: bool = False,
    state: dict[str, Any] | None = None,
) -> nn.Module:
    """Create and check the task's model, on the first device, without changing the caller's RNG state.

    ``state`` is the checkpoint that will be loaded into the model, if any.
    """
    seed = positive_int("seed", seed, at_least=0)
    # The global RNG is locked because other threads may be starting runs too.
    with RNG_LOCK, seeded(seed, devices):
        model = task.model() if state is None else recreate_model(task, state)
    check_model(model)
    if is_default_device and (device := device_of(model)).type != "cpu":
        warn(
            f"The model is on {device}, but the run trains on the CPU. Pass devices=['{device}'] or devices=lu.gpus(), "
            "or devices=['cpu'] if that is intended."
        )
    check_gpu_copies([*devices, device_of(model)])
    # The run replaces this model's storage, and the factory may have returned modules that the caller still uses.
    model = copy_model(model, alias_on(devices[0])).to(devices[0])
    return keep_on_gpu(model)


def describe_run(plan: Plan, engine: str) -> dict[str, Any]:
    """Return the `Result.settings` of a plan that runs on this machine, given the ``repr`` of its engine."""
    return {
        **summarize_plan(plan),
        "engine": engine,
        "weights": backward_weights(getattr(plan.method, "weights", "live"), plan.autocast, plan.model.parameters()),
        "machine": machine_info(),
    }


def run_plan(
    plan: Plan,
    engine: Engine,
    settings: dict[str, Any],
    save: str | Path | None,
    save_every: int | None,
    state: dict[str, Any] | None,
    progress: bool,
    watch: Callable[[Watch], None] | None,
) -> Result:
    """Run a validated `Plan` on an engine, from the start or from a checkpoint.

    Args:
        plan: The training configuration and the initial model.
        engine: The engine that executes the workers.
        settings: Description of the run, to be returned as `Result.settings`.
        save: Path to write checkpoints to, or None.
        save_every: Training samples between intermediate checkpoints, or None to save only at the end.
        state: Contents of the checkpoint to resume from, or None to start a new run.
        progress: Whether to show progress.
        watch: Callback that receives a `Watch` about ten times per second.
    """
    if save_every is not None or state is not None:
        validation.check_resumable(plan)
    if isinstance(engine, (Threads, Virtual)) or plan.method.threads > plan.method.workers:
        validation.warn_about_serial_passes(plan, is_virtual=isinstance(engine, Virtual))

    # PyTorch detects its launcher by this variable too.
    if not isinstance(engine, Torchrun) and "TORCHELASTIC_RUN_ID" in os.environ and os.getenv("WORLD_SIZE", "1") != "1":
        warn(
            "Each rank of torchrun that makes this call trains a separate run, with its own workers. To train one run "
            "together, pass engine='torchrun' (--engine torchrun), or start the script without torchrun."
        )

    start = 0 if state is None else state["samples"]
    end = plan.samples if plan.seconds is None and plan.target is None else None
    if end is not None:
        check_learning_rates(plan, start, end)

    segment = Segment(plan, repr(engine), state, progress, watch)
    path = None if save is None else Path(save)
    run = partial(run_segments, segment, settings=settings, save=path, save_every=save_every)
    # A virtual run is reproducible only if no other run draws from the global RNG, so it holds the lock throughout.
    rng_lock = RNG_LOCK if isinstance(engine, Virtual) else nullcontext()

    with _releasing_device_memory(plan), rng_lock, seeded(plan.seed, plan.devices):
        if isinstance(engine, Torchrun):
            with start_rank(plan, engine, save_every, state) as runner:
                result = run(runner.run_segment, group=runner)
        elif isinstance(engine, Processes):
            result = run(partial(run_in_processes, engine))
        elif isinstance(engine, Virtual):
            result = run(partial(run_virtual, engine))
        else:
            result = run(run_in_threads)

    if end is None:  # Only now is the length of the run known.
        check_learning_rates(plan, start, result.samples)
    if plan.link is not None and result.samples:
        _warn_about_link(find_worst_link(plan.link), plan.method, result)
    return result


def _warn_about_link(link: Link, method: Method, result: Result) -> None:
    """Warn if a simulated network had no effect on a run, or made its result unattainable."""
    is_bypassed = not result.bytes_put and not is_builtin(method)  # Its replicas may read each other directly.
    if (result.is_link_unused or is_bypassed) and link != Link():
        warn(
            f"link= had no effect, because {method} sent no messages. Shared memory is not simulated; "
            "a custom method can declare its traffic with run.transfer()."
        )
    elif math.isinf(result.seconds):
        warn("With Link(loss=1), the replicas can never be averaged, so the run's times are infinite.")
    elif link.loss and not link.latency and math.isinf(link.bandwidth) and not (result.lost or result.merges):
        warn(
            f"Link(loss={link.loss}) has no effect on {method}, because repeating a message takes no time on this "
            "link. Give it a latency or a bandwidth."
        )


@contextmanager
def _releasing_device_memory(plan: Plan) -> Iterator[None]:
    """Free the device copies of the training set and PyTorch's cached memory when a run ends, even with an error."""
    try:
        yield
    finally:
        plan.task.train.release()
        release_gpu_memory(plan.devices)


def get_engine_name(engine: Engine) -> str:
    """Return an engine's key in `ENGINES`."""
    return next(name for name, engine_class in ENGINES.items() if isinstance(engine, engine_class))


def _resolve_engine(engine: str | Engine) -> Engine:
    """Return the engine instance for the ``engine`` argument of `train`."""
    if isinstance(engine, Engine):
        return engine
    return ENGINES[choose("engine", engine, ENGINES, "an engine instance, such as Virtual(jitter=0)")]()
