"""Resuming training from a checkpoint, and reading its result or its weights without training."""

import ast
import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from ..errors import DIVERGENCE_ADVICE, ArgumentError, DataError, answering, check_type, choose, warn
from ..host.process_state import RNG_LOCK, seeded
from ..methods.serialization import deserialize
from ..rules import Rule, Schedule
from ..runtime.gpu.formats import model_to_channels_last
from ..runtime.method import Method
from ..runtime.scheduling.budget import Budget
from ..runtime.scheduling.clocks import RealClock, VirtualClock
from ..task import Task
from ..weights.replica import get_frozen_parameters
from . import validation
from .checkpoint.frozen import LazyState, defer_frozen_weights, repair_frozen_weights
from .checkpoint.restart import (
    find_edits,
    get_saved_settings,
    get_scheduled_samples,
    is_budget_spent,
    match_data,
    read_run,
    refuse_edits,
)
from .checkpoint.weights import build_state_dict, describe_model, restore_frozen_weights
from .config.devices import select_devices
from .config.plan import Plan
from .config.serialization import (
    deserialize_plan,
    get_scheduler_unit,
    make_task,
    record_plan,
    serialize_optimizer_arguments,
)
from .engines.assembly import Assembly
from .engines.in_process import Threads
from .engines.loading import start_loading
from .engines.processes import Processes
from .engines.segments import Segment
from .engines.watch import Watch
from .from_core import resolve_method
from .results.evaluate import EvaluationCallback
from .results.result import Result
from .results.score import is_target_met
from .torchrun.engine import Torchrun, report_startup_errors
from .train import ENGINES, Engine, describe_run, get_engine_name, initialize_model, run_plan
lazy from .torchrun.rejoin import assemble_saved_ranks  # It loads ZeroMQ.

# The default timeouts before checkpoint format 3, and today's. An explicit patience=60 is stored without a fraction.
OLD_TIMEOUTS = {
    "start=120.0": f"start={Torchrun.start}",
    "silence=6.0": f"silence={Torchrun.silence}",
    "patience=60.0": f"patience={Processes.patience}",
}


@answering({})
def resume(
    path: str | Path,
    *,
    epochs: float | None = None,
    samples: int | None = None,
    seconds: float | None = None,
    target: float | None = None,
    task: Task | None = None,
    method: Method | None = None,
    rule: Rule | None = None,
    schedule: Schedule | None = None,
    optimizer: Any = None,
    scheduler: Any = None,
    scheduler_every: int | str | None = None,
    devices: Sequence[str] | None = None,
    cuda_graphs: bool | str | None = None,
    save: str | Path | None = None,
    save_every: int | str | None = None,
    progress: bool = True,
    watch: Callable[[Watch], None] | None = None,
    on_evaluation: EvaluationCallback | None = None,
) -> Result:
    """Resume training from a checkpoint, or read its model.

    Restores the weights, including frozen ones, and the optimizer state, layer versions, push-sum weights, RNG states,
    clock and counters. The trace contains only the events since the checkpoint. On the virtual clock, resuming from a
    checkpoint of ``save_every`` with the same arguments gives bitwise the weights of the uninterrupted run. Ctrl-C,
    SIGTERM or an earlier limit adds a checkpoint, which can change how the workers interleave.

    The checkpoint's stopping conditions apply by default. Passing any of ``epochs``, ``samples``, ``seconds`` and
    ``target`` replaces all of them. The remaining steps use the hyperparameters and the schedule that you pass, even if
    they differ from the original ones. The optimizer must keep its class and parameter groups, and the run's ``lr=``
    still applies.

    With ``samples=0``, or if the run has finished and no new condition is passed, the checkpoint's result is returned
    without training. That needs no launcher and no GPU, whichever engine wrote the file, and it writes no checkpoint.
    ``on_evaluation`` then receives only the final evaluation, and ``watch`` is not called. For a finished run,
    ``save=path`` without ``samples=0`` repairs a missing or damaged file of frozen weights.

    Args:
        path: A checkpoint written by ``train(..., save=path)`` or `Result.save`.
        epochs: Stop after this many passes over the training set in total, including those before the checkpoint.
            Cannot be combined with ``samples``.
        samples: Stop after this many training samples in total, including those before the checkpoint. Pass 0 to
            only read the checkpoint.
        seconds: Stop after this many seconds in total, including those before the checkpoint.
        target: Stop when the averaged model reaches this test accuracy (0 to 1), or this test loss if the task has
            no accuracy function.
        task: The original task. Required only for a custom task, because checkpoints contain no code or datasets.
        method: The original training method. Required only for a custom method.
        rule: The original optimizer. Required only for a custom optimizer.
        schedule: The original learning rate schedule. Required only for a custom schedule.
        optimizer: The original ``optimizer`` argument, if there was one.
        scheduler: The original ``scheduler`` argument, if there was one. It continues at the checkpoint's step. Its
            total number of steps follows ``epochs`` or ``samples``.
        scheduler_every: When the scheduler steps, as in `train`. Default: as in the original run, if that had a
            scheduler.
        devices: Devices for replicas and data. Default: those of the original run, which this machine may lack, or
            the CPU if the checkpoint is only read.
        cuda_graphs: Whether to replay CUDA graphs, as in `train`. Default: "auto" if the original run used them.
        save: Path of a new checkpoint, which may be ``path``. It is written at the end of the run, and on Ctrl-C or
            SIGTERM. Any other existing file is kept under a new name, as in `train`.
        save_every: Training samples between intermediate checkpoints, or "epoch".
        progress: Whether to show a progress bar. Without a terminal, progress is printed as occasional lines.
        watch: Callback that receives a `Watch` about ten times per second, on the calling thread.
        on_evaluation: Callback ``(point, model)`` that receives each evaluation and a copy of the averaged model, on
            the calling thread while training is paused. It may change the datasets. If it returns True, the run stops.

    Returns:
        The result of the whole run, including the evaluations and counts from before the checkpoint.

    Raises:
        DataError: If the file is missing, corrupt or not a checkpoint, or does not match the model. Also if the
            task has other frozen weights and the file with the original ones is missing, if training would continue
            with another `Task.data_hash`, or if ``save`` cannot be written. Raised before training starts.
        ArgumentError: If a custom object was not passed again, the devices are unavailable, or a new sample or time
            limit has already been reached. Also if the optimizer has another class or other parameter groups, or if the
            run has finished and an edited optimizer or schedule would have no effect.
    """
    validation.check_checkpointing(save, save_every)
    validation.check_callback(on_evaluation)
    if cuda_graphs is not None:
        validation.check_cuda_graphs(cuda_graphs)
    with report_startup_errors():
        state = read_run(path)
    config = state["what"]
    if "model" not in state:  # The format is older than 3.
        config["engine"] = re.sub(r"\w+=[\d.]+", lambda match: OLD_TIMEOUTS.get(match[0], match[0]), config["engine"])
    if task is None:
        task = make_task(config["task"], config["task_name"])
    check_type("task", task, Task, "the Task that the checkpoint was trained on")
    samples = validation.resolve_samples(task, epochs=epochs, samples=samples)
    save_every = validation.resolve_save_interval(task, save_every)

    is_explicit_read = samples == 0
    is_read_only = is_explicit_read
    if is_read_only or (samples is None and seconds is None and target is None):
        samples = config["samples"]
        seconds = config["seconds"]
        target = config["target"]
        is_read_only = is_read_only or _has_finished(state, task)
    else:
        _check_remaining_budget(Budget(samples, seconds, target, config["batch_size"]), state)

    engine = Threads() if is_read_only else parse_engine(config["engine"])
    method = resolve_method(method or deserialize(config["method"], "method"), task)
    torch_devices, requested_devices = _resolve_devices(
        devices, ["cpu"] if is_read_only else config["devices"], method, engine
    )

    model = initialize_model(task, config["seed"], torch_devices, state=state)
    with report_startup_errors():
        task = match_data(task, state, path, is_read_only)
        restore_frozen_weights(model, path, state)
    arguments = _collect_optimizer_arguments(
        config, task, rule=rule, optimizer=optimizer, scheduler=scheduler, scheduler_every=scheduler_every
    )
    arguments["samples"] = get_scheduled_samples(state, samples, seconds)
    if optimizer is not None or scheduler is not None:  # Otherwise, the checkpoint has the rule unless it was passed.
        rule = validation.resolve_rule(task, model, method, batch_size=config["batch_size"], **arguments)
    if cuda_graphs is None:
        cuda_graphs = "auto" if config.get("cuda_graphs") else False
    overrides = {"method": method, "rule": rule, "schedule": schedule, "on_evaluation": on_evaluation}
    plan = deserialize_plan(
        config,
        task=task,
        model=model_to_channels_last(model) if config["channels_last"] else model,
        devices=torch_devices,
        requested_devices=requested_devices,
        samples=samples,
        seconds=seconds,
        target=target,
        optimizer_arguments=serialize_optimizer_arguments(**arguments),
        optimizer_record=None,
        cuda_graphs=False if is_read_only else cuda_graphs,
        **{name: value for name, value in overrides.items() if value is not None},
    )
    with start_loading(plan, get_engine_name(engine), save is not None, resumed_at=state["samples"]) as plan:
        plan = validation.dry_run(plan)
        if not is_explicit_read:
            plan = replace(plan, optimizer_record=record_plan(plan))
            with report_startup_errors():
                _check_edits(path, find_edits(state, plan), is_finished=is_read_only)

        settings = {**config, **describe_run(plan, config["engine"]), "resumed": str(path)}
        settings.pop("optimizer_record", None)
        if not plan.cuda_graphs:
            settings.pop("cuda_graphs", None)
        if not task.data_hash:
            settings.pop("data_hash", None)
        if is_read_only:
            if save not in (None, path):
                warn(f"Nothing was trained, so {save} is not written. To train further, pass a higher limit.")
            with RNG_LOCK, seeded(plan.seed, plan.devices):  # A method may draw random numbers when it is set up.
                result = _load_result(plan, state, settings | get_saved_settings(state))
            if save == path and not is_explicit_read:
                result.unsaved = repair_frozen_weights(path, state, plan.model)
            return result

        state["stopped_early"] = False
        return run_plan(
            plan, engine, settings, save=save, save_every=save_every, state=state, progress=progress, watch=watch
        )


def load_state_dict(path: str | Path) -> dict[str, Any]:
    """Read the state dict of a checkpoint's averaged model, without the task, optimizer or scheduler.

    It equals ``result.model.state_dict()``, with frozen weights, buffers and extra state, and its tensors are on the
    CPU. No code from the file is executed.

    Args:
        path: A checkpoint written by ``train(..., save=path)`` or `Result.save`.

    Raises:
        DataError: If the checkpoint or the file with its frozen weights is missing or corrupt. Also if only `resume`
            can build the model: for a checkpoint from before release 0.14, or a state dict with custom classes.
    """
    state = read_run(path)
    _warn_about_doubt(state)
    return build_state_dict(path, state)


def _warn_about_doubt(state: dict[str, Any]) -> None:
    if doubt := state.get("doubt"):
        warn(f"{doubt}. {DIVERGENCE_ADVICE}")


def _has_finished(state: dict[str, Any], task: Task) -> bool:
    """Return whether a checkpoint meets one of its own stopping conditions."""
    config = state["what"]
    if is_budget_spent(state, config["samples"], config["seconds"]):
        return True
    if state.get("stopped_early") and config["target"] is not None:  # A callback may have stopped short of it.
        return is_target_met(state["points"][-1]["score"], config["target"], bool(task.accuracy))
    return False


def _load_result(plan: Plan, state: dict[str, Any], settings: dict[str, Any]) -> Result:
    """Average and score the replicas of a checkpoint in this process, without starting the method's threads."""
    _warn_about_doubt(state)
    if state["ranks"]:
        assembly = assemble_saved_ranks(plan, state)
    else:
        assembly = Assembly(plan, VirtualClock() if settings["engine"].startswith("Virtual") else RealClock())
        assembly.programs()
    Segment(plan, settings["engine"], state).begin(assembly.evaluator)
    assembly.run.clock.ended = state["seconds"]
    result = assembly.evaluator.result(settings)
    if "model" not in state:  # Saving the result upgrades an older checkpoint.
        state["frozen"] = [True] * len(get_frozen_parameters(plan.model))
        state["model"] = describe_model(assembly.run, lambda: result.model, state["memory"], state["frozen"])
    return replace(result, waiting=[], state=LazyState(state.copy, defer_frozen_weights(plan, result.model)))


def _collect_optimizer_arguments(
    config: dict[str, Any], task: Task, *, rule: Any, optimizer: Any, scheduler: Any, scheduler_every: int | str | None
) -> dict[str, Any]:
    """Complete the optimizer arguments of `resume` with those that the checkpoint stores, except for ``samples``."""
    original = config.get("optimizer_arguments") or {}
    for name, value in (("optimizer", optimizer), ("scheduler", scheduler)):
        if original.get(name) and value is None:
            raise ArgumentError(f"The run used {name}=, which a checkpoint cannot store. Pass it again as {name}=.")
    if rule is None and optimizer is None and scheduler is not None:
        rule = deserialize(original.get("rule", config["rule"]), "rule")
    if scheduler_every is None:
        scheduler_every = get_scheduler_unit(config)
    return {
        "rule": rule,
        "optimizer": optimizer,
        "scheduler": scheduler,
        "scheduler_every": validation.resolve_scheduler_interval(task, scheduler, scheduler_every),
        "lr": original.get("lr"),
    }


def _check_edits(path: str | Path, edits: dict[str, str], is_finished: bool) -> None:
    """Refuse the results of `find_edits` that cannot take effect. Training applies new hyperparameters and rates."""
    structure = [edits[key] for key in ("class", "parameter groups") if key in edits]
    refuse_edits(path, structure, "The saved state belongs to the original optimizer, so pass that one.")
    if is_finished:
        fix = "The run has finished. Pass a higher limit to train further, or samples=0 to read the earlier result."
        refuse_edits(path, edits.values(), fix)


def parse_engine(text: str) -> Engine:
    """Rebuild an engine from its ``repr``, such as "Virtual(jitter=0)", without executing the text."""
    call = ast.parse(text, mode="eval").body
    if not isinstance(call, ast.Call) or not isinstance(call.func, ast.Name):
        raise DataError(f"The checkpoint refers to an unknown engine: {text}.")

    name = choose("engine", call.func.id.lower(), ENGINES)
    options = {keyword.arg: ast.literal_eval(keyword.value) for keyword in call.keywords if keyword.arg}
    return ENGINES[name](**options)


def _check_remaining_budget(budget: Budget, state: dict[str, Any]) -> None:
    """Raise `ArgumentError` if the checkpoint ``state`` has already reached the sample or time limit."""
    samples = state["samples"]
    seconds = state["seconds"]
    if is_budget_spent(state, budget.samples, budget.seconds):
        raise ArgumentError(
            f"The checkpoint already meets the stopping condition, after {samples:,} samples and {seconds:.2f} s. "
            f"Pass a higher limit, counted from the start of the original run, such as samples={2 * samples}, "
            "or samples=0 to only read the checkpoint."
        )


def _resolve_devices(
    requested: Sequence[str] | None, original: Sequence[str], method: Method, engine: Engine
) -> tuple[list[torch.device], list[torch.device]]:
    """Return the result of `select_devices` for the requested devices, or else for those of the original run."""
    try:
        names = original if requested is None else requested
        return select_devices(names, method, get_engine_name(engine), drop_extra=True)
    except ArgumentError as error:
        if requested is not None:
            raise
        raise ArgumentError(
            f"The checkpoint's devices {original} are not available on this machine. "
            f"Pass devices=['cpu'], or --device cpu on the command line. Details: {error}"
        ) from None
