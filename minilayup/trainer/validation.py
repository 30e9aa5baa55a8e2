"""Validation of the arguments of `minilayup.train`.

Every function here raises `ArgumentError` for invalid input. The ``resolve_*`` functions also fill in defaults and
return the value to use. The checks of models, losses and data are in `minilayup.trainer.checks.preflight`.
"""

import math
import os
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import nn

from ..errors import ArgumentError, check_type, choose, get_signature, number, positive_int, warn
from ..methods.baselines.backup_sgd import BackupSGD
from ..methods.baselines.ddp import DDP
from ..methods.pd_asgd import PDASGD
from ..methods.sync_sgd import SyncSGD
from ..optimizers import resolve_optimizer, takes_steps
from ..rules import Rule
from ..runtime.comm.links import Links, check_links
from ..runtime.method import Method
from ..runtime.run import reject_global_clipping
from ..runtime.scheduling.budget import Budget
from ..runtime.scheduling.clocks import RealClock
from ..runtime.scheduling.stragglers import MovingStraggler
from ..runtime.traits import Traits
from ..task import Task
from .checks.custom_state import check_rule_state, is_builtin
from .checks.divergence import check_masks, merges_weights
from .checks.eval_batch import enlarge_eval_batch
from .checks.graphs import resolve_cuda_graphs
from .checks.preflight import check_data, check_score
from .checks.probe import probe_model
from .config.plan import Plan
from .engines.assembly import Assembly
from .results.score import eval_batch_size

# Keywords from other training libraries, and what to pass to `train` instead.
KEYWORD_HINTS = {
    "learning_rate": "lr=",
    "lr_scheduler": "scheduler=",
    **dict.fromkeys(("clip", "clip_grad_norm", "gradient_clip_val"), "max_grad_norm= or max_layer_grad_norm="),
    "num_epochs": "epochs=",
    "max_epochs": "epochs=",
    "steps": "samples=, the number of steps times batch_size",
    "max_steps": "samples=, the number of steps times batch_size",
    "workers": "it to the method, as in lu.LayUp(workers=2)",
    "device": "devices=, such as devices=['cuda:0'] or devices=lu.gpus()",
    "model": "it to the task, as in lu.Task(model, train, test, loss)",
    "loss": "it to the task, as in lu.Task(model, train, test, loss)",
    "callbacks": "on_evaluation=, which gets the metrics and the model, or watch=",
    "verbose": "progress=",
    "gradient_accumulation_steps": "micro_batches=, the number of parts to split each batch into",
    "fp16": "autocast='float16'",
    "bf16": "autocast='bfloat16'",
}


def check_task(task: object) -> None:
    """Check the type of the task."""
    check_type(
        "task",
        task,
        Task,
        "a task, such as minilayup.tasks.fashion_mnist() or minilayup.Task(model, train, test, loss)",
    )


def check_cluster(link: object, slow: object, workers: int) -> None:
    """Check the simulated links of ``workers`` workers, and the type of the straggler argument."""
    check_links(link, workers)
    check_type(
        "slow",
        slow,
        (Mapping, MovingStraggler, type(None)),
        "slowdown factors by worker or thread group, such as {0: 4.0}",
    )


def resolve_rule(
    task: Task,
    model: nn.Module,
    method: Method,
    *,
    samples: int | None,
    batch_size: int,
    rule: Rule | None,
    optimizer: Any,
    scheduler: Any,
    scheduler_every: int | None,
    lr: float | None,
) -> Rule:
    """Combine the optimizer arguments of `minilayup.train` into one `Rule`, which is SGD by default."""
    source = getattr(task.model, "source", None)
    samples_per_step = scheduler_every or int(batch_size) * method.replicas
    return resolve_optimizer(
        model,
        template=source if isinstance(source, nn.Module) else None,
        rule=rule,
        optimizer=optimizer,
        scheduler=scheduler,
        lr=lr,
        samples_per_step=samples_per_step,
        total_steps=None if samples is None else math.ceil(samples / samples_per_step),
        is_merged=merges_weights(method),
    )


def resolve_scheduler_interval(task: Task, scheduler: Any, scheduler_every: int | str | None) -> int | None:
    """Return the samples between two steps of the scheduler, or None for "step", which is one batch per replica."""
    if scheduler_every is None:
        if scheduler is not None and not takes_steps(scheduler):
            raise ArgumentError(
                "scheduler= is not a function of (optimizer, steps), so it is not known whether it counts epochs or "
                "steps. Pass scheduler_every='epoch' to step it after each epoch, scheduler_every='step' to step it "
                "after one batch per replica, or the number of samples between two of its steps."
            )
        return None
    if scheduler is None:
        raise ArgumentError(f"scheduler_every={scheduler_every!r} needs a scheduler to step. Pass scheduler=.")
    if isinstance(scheduler_every, str):
        unit = choose("scheduler_every", scheduler_every, ["epoch", "step"], "a number of samples")
        if unit == "step":
            return None
    return _resolve_interval(task, "scheduler_every", scheduler_every)


def _resolve_interval(task: Task, name: str, interval: object) -> int:
    """Return the samples in an interval that is a number or "epoch"."""
    if isinstance(interval, str):
        choose(name, interval, ["epoch"], "a number of samples")
        return len(task.train)
    return positive_int(name, interval)


def get_loader_options(task: object = None, *_: Any, **__: Any) -> dict[str, Any]:
    """Return the defaults that a task's training `DataLoader` sets for a call that starts with the task."""
    return dict(task.train.loader_options) if isinstance(task, Task) else {}


def check_callback(on_evaluation: Any) -> None:
    """Check that an evaluation callback, if any, takes a point and a model."""
    if on_evaluation is None:
        return
    check_type("on_evaluation", on_evaluation, Callable, "a function that takes (point, model)")
    try:
        get_signature(on_evaluation).bind(None, None)
    except TypeError as error:
        raise ArgumentError(f"on_evaluation cannot be called as on_evaluation(point, model): {error}.") from None
    except ValueError:  # Some callables have no signature to inspect.
        pass


def resolve_samples(task: Task, *, epochs: float | None, samples: int | None) -> int | None:
    """Return the limit on training samples that ``epochs`` or ``samples`` sets, or None if both are None."""
    if epochs is None:
        return samples
    if samples is not None:
        raise ArgumentError(f"epochs={epochs} and samples={samples} both set the length of the run. Pass only one.")
    return round(number("epochs", epochs, low=0, open_low=True) * len(task.train))


def check_target(task: Task, target: float | None) -> None:
    """Check that a target, if any, is a score that the task's metric can have."""
    if target is not None and task.accuracy:
        number("target", target, low=0, high=1, open_low=True)
    elif target is not None:
        number("target", target)


def resolve_budget(
    task: Task, *, samples: int | None, seconds: float | None, target: float | None, batch_size: int
) -> Budget:
    """Check the stopping conditions and return them as a `Budget`."""
    check_target(task, target)
    return Budget(samples, seconds, target, int(batch_size))


def resolve_evaluation_interval(
    task: Task, budget: Budget, evaluate_every: int | str | list[int] | None
) -> int | list[int]:
    """Return `Plan.every`.

    By default, a run with a target is also evaluated after a half, a quarter, and so on, of the first interval, down
    to one batch. No interval is then longer than the training before it, wherever the target is met.
    """
    if isinstance(evaluate_every, list) and evaluate_every:
        return sorted(positive_int("evaluate_every", count) for count in evaluate_every)
    if evaluate_every is not None:
        return _resolve_interval(task, "evaluate_every", evaluate_every)

    interval = budget.samples // 10 if budget.samples and not budget.seconds else len(task.train) // 2
    counts = [max(budget.batch_size, int(interval))]
    while budget.target is not None and counts[0] > budget.batch_size:
        counts.insert(0, max(budget.batch_size, math.ceil(counts[0] / 2)))
    return counts if len(counts) > 1 else counts[0]


def check_engine(engine: str, method: Method, link: Links | None) -> None:
    """Check that the engine with this name supports the method and the simulated link."""
    is_multiprocess = engine in ("processes", "torchrun")
    if is_multiprocess and link is not None:
        raise ArgumentError(
            "link= cannot be simulated between processes. Remove it, or pass engine='threads' or engine='virtual'."
        )
    can_simulate = isinstance(method, DDP)
    if method.needs_processes and not is_multiprocess and not (engine == "virtual" and can_simulate):
        alternative = ", or engine='virtual' to simulate it" if can_simulate else ""
        raise ArgumentError(f"{method.name} needs one process for each worker. Pass engine='processes'{alternative}.")


def check_cuda_graphs(cuda_graphs: object) -> None:
    """Check that ``cuda_graphs`` is a boolean or "auto"."""
    if not isinstance(cuda_graphs, bool) and cuda_graphs != "auto":
        raise ArgumentError(f"cuda_graphs={cuda_graphs!r} is not allowed. Pass True, False or 'auto'.")


def check_checkpointing(save: str | Path | None, save_every: int | str | None, resume: bool = False) -> None:
    """Check the checkpoint arguments. The engine checks that the file can be written, on the rank that writes it."""
    check_type("save", save, (str, os.PathLike, type(None)), "a checkpoint file name, such as 'run.pt'")
    check_type("resume", resume, bool, "True or False, and the checkpoint's path as save=")
    if save == "":
        raise ArgumentError("save='' is empty. Pass a checkpoint file name, such as 'run.pt'.")
    if resume and save is None:
        raise ArgumentError("resume=True needs a checkpoint path. Pass save=, such as save='run.pt'.")
    if save_every is not None and save is None:
        raise ArgumentError(f"save_every={save_every!r} needs a checkpoint path. Pass save=, such as save='run.pt'.")


def resolve_save_interval(task: Task, save_every: int | str | None) -> int | None:
    """Return the samples between two checkpoints, or None to save only at the end."""
    return None if save_every is None else _resolve_interval(task, "save_every", save_every)


def check_batch_size(batch_size: int, micro_batches: int) -> None:
    """Check that a batch can be split into equal, nonempty micro-batches."""
    positive_int("batch_size", batch_size)
    positive_int("micro_batches", micro_batches)
    if batch_size % micro_batches:
        raise ArgumentError(
            f"batch_size={batch_size} is not divisible by micro_batches={micro_batches}. "
            f"Pass a divisor of {batch_size} as micro_batches."
        )


def dry_run(plan: Plan) -> Plan:
    """Assemble the run and try the loss and the test metric on copies of the model, to fail before training starts.

    Returns:
        The `Plan` to run, with the model's `Traits`. `DDP` gets ``find_unused_parameters=True`` if the loss does not
        use all parameters, because it would otherwise wait for their gradients.
    """
    method = plan.method
    check_target(plan.task, plan.target)  # A resumed run can have a new one.
    Assembly(plan, RealClock())  # The components of a run validate their arguments on construction.
    if plan.max_grad_norm is not None and not method.whole_model_update:
        reject_global_clipping(method)
    if plan.autocast == "float16":
        _check_master_weights(plan.model)
    if isinstance(method, PDASGD) and plan.micro_batches > 1:
        warn(
            f"With micro_batches={plan.micro_batches}, the forward threads of {method} also run all backward passes "
            "but the last, so the backward threads mostly wait. Pass a smaller batch_size instead of accumulating."
        )

    check_data(plan.task, plan.model, plan.batch_size)
    traits = probe_model(plan)
    check_masks(method, traits.initial_magnitudes)
    traits = replace(traits, eval_batch_size=_choose_eval_batch_size(plan, traits))

    if traits.sparse and isinstance(method, (SyncSGD, BackupSGD)):
        raise ArgumentError(
            f"'{traits.sparse[0]}' has sparse gradients, which {method.name} cannot all-reduce. "
            "Use a method that applies gradients locally, such as Hogwild, or create the layer with sparse=False."
        )
    if traits.unused and isinstance(method, DDP):
        method = replace(method, find_unused_parameters=True)
    return resolve_cuda_graphs(replace(plan, method=method, rule=plan.rule.for_sparse(traits.sparse), traits=traits))


def _choose_eval_batch_size(plan: Plan, traits: Traits) -> int:
    """Return the batch size for evaluation, after checking that the model can be scored."""
    training_size = plan.batch_size // plan.micro_batches
    size = training_size if traits.has_state else eval_batch_size(plan.task, training_size)
    if traits.collects_features:  # The probe has checked the score, and left no features behind.
        return size
    can_enlarge = not traits.has_state and not plan.task.test._batch_sizes
    if can_enlarge and (enlarged := enlarge_eval_batch(plan.task, plan.model, size)):
        return enlarged  # That trial has scored a batch.
    check_score(plan.task, plan.model, size, traits.has_state)
    return size


def _check_master_weights(model: nn.Module) -> None:
    """Reject trainable float16 parameters, as `torch.amp.GradScaler` does: their unscaled gradients would underflow."""
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and parameter.dtype == torch.float16:
            raise ArgumentError(
                f"autocast='float16' needs the trainable parameters in float32, but '{name}' is float16. "
                "Convert them with .float(). Frozen parameters can stay in float16."
            )


def check_resumable(plan: Plan) -> None:
    """Check that a run has no state that continuing from a checkpoint would reset."""
    if not is_builtin(plan.rule.at(0)):
        check_rule_state(plan)


def warn_about_serial_passes(plan: Plan, *, is_virtual: bool) -> None:
    """Explain why the threads of one process will take turns, if the model needs that."""
    if plan.traits.shared_hooks:
        warn(
            "Values might reach the loss through an object that all threads share "
            f"({', '.join(plan.traits.shared_hooks[:3])}), so their passes run one at a time. To overlap them, replace "
            "hooks by code in forward() and store such values on a module of the model, or use engine='processes'."
        )
    elif plan.traits.rewinds_rng and not is_virtual and plan.devices[0].type == "cpu":
        warn(
            "Activation checkpointing rewinds the RNG that all threads share, so their passes run one at a time to "
            "keep dropout masks correct. To use several cores, pass engine='processes'."
        )
