"""Validation of the arguments of `minilayup.train`.

Every function here raises `ArgumentError` for invalid input. The ``resolve_*`` functions also fill in defaults and
return the value to use. The checks of models, losses and data are in `minilayup.runtime.engines.preflight`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import torch

from .budget import Budget
from .clocks import RealClock
from .errors import ArgumentError, check_type, number, positive_int
from .methods.base import Method
from .methods.baselines.ddp import DDP
from .plan import Plan
from .rules import SGD, Constant, Rule, Schedule
from .runtime.engines.assembly import Assembly
from .runtime.engines.preflight import check_data, check_loss, check_rule, check_schedule, check_score
from .runtime.results.score import eval_batch_size
from .task import Task
from .transport import Link

# Keywords from other training libraries, and what to pass to `train` instead.
KEYWORD_HINTS = {
    "optimizer": "rule=, such as rule=lu.rules.AdamW(lr=1e-3)",
    "learning_rate": "lr=",
    "scheduler": "schedule=, such as schedule=lu.rules.Cosine(60_000)",
    "num_epochs": "epochs=",
    "max_epochs": "epochs=",
    "steps": "samples=, the number of steps times batch_size",
    "max_steps": "samples=, the number of steps times batch_size",
    "workers": "it to the method, as in lu.LayUp(workers=2)",
    "device": "devices=, such as devices=['cuda:0'] or devices=lu.gpus()",
    "model": "it to the task, as in lu.Task(model, train, test, loss)",
    "loss": "it to the task, as in lu.Task(model, train, test, loss)",
    "callbacks": "watch=, a callback that runs about ten times per second",
    "verbose": "progress=",
    "gradient_accumulation_steps": "micro_batches=, the number of parts to split each batch into",
    "fp16": "autocast='bfloat16'",
    "bf16": "autocast='bfloat16'",
}


def check_types(*, task: object, method: object, link: object, slow: object) -> None:
    """Check the types of the task, method, simulated link and straggler arguments."""
    check_type(
        "task",
        task,
        Task,
        "a task, such as minilayup.tasks.fashion_mnist() or minilayup.Task(model, train, test, loss)",
    )
    check_type("method", method, Method, "a training method, such as minilayup.LayUp(workers=2)")
    check_type("link", link, (Link, type(None)), "a Link, such as minilayup.Link(latency=0.1)")
    check_type("slow", slow, (Mapping, type(None)), "slowdown factors by worker or thread group, such as {0: 4.0}")


def resolve_rule(rule: Rule | None, lr: float | None) -> Rule:
    """Return the optimizer (SGD by default), with its learning rate replaced by ``lr`` unless that is None."""
    if rule is None:
        rule = SGD()
    check_rule(rule)
    return rule if lr is None else replace(rule, lr=number("lr", lr, low=0))


def resolve_schedule(schedule: Schedule | None) -> Schedule:
    """Return the learning rate schedule, which is constant by default."""
    if schedule is None:
        return Constant()
    check_schedule(schedule)
    return schedule


def resolve_samples(task: Task, *, epochs: float | None, samples: int | None) -> int | None:
    """Return the limit on training samples that ``epochs`` or ``samples`` sets, or None if both are None."""
    if epochs is None:
        return samples
    if samples is not None:
        raise ArgumentError(f"epochs={epochs} and samples={samples} both set the length of the run. Pass only one.")
    return round(number("epochs", epochs, low=0, open_low=True) * len(task.train))


def resolve_budget(
    task: Task, *, samples: int | None, seconds: float | None, target: float | None, batch_size: int
) -> Budget:
    """Check the stopping conditions and return them as a `Budget`."""
    budget = Budget(samples, seconds, target, int(batch_size))
    if task.accuracy and target is not None:
        number("target", target, low=0, high=1, open_low=True)
    return budget


def resolve_evaluation_interval(task: Task, budget: Budget, evaluate_every: int | None) -> int:
    """Return the number of training samples between two evaluations."""
    if evaluate_every is not None:
        return positive_int("evaluate_every", evaluate_every)
    if budget.samples and not budget.seconds:
        return max(budget.batch_size, budget.samples // 10)
    return max(budget.batch_size, len(task.train) // 2)


def check_engine(method: Method, link: Link | None, *, is_multiprocess: bool) -> None:
    """Check that a single-process or multiprocess engine supports the method and the simulated link."""
    if is_multiprocess and link is not None:
        raise ArgumentError(
            "link= cannot be simulated between processes. Remove it, or pass engine='threads' or engine='virtual'."
        )
    if method.needs_processes and not is_multiprocess:
        raise ArgumentError(f"{method.name} needs one process for each worker. Pass engine='processes'.")


def check_checkpointing(save: str | Path | None, save_every: int | None) -> None:
    """Check that a checkpoint interval is a positive integer and comes with a checkpoint path."""
    if save_every is None:
        return
    positive_int("save_every", save_every)
    if save is None:
        raise ArgumentError(f"save_every={save_every} needs a checkpoint path. Pass save=, such as save='run.pt'.")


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
        The `Plan` to run. It is unchanged, except that `DDP` gets ``find_unused_parameters=True`` if the loss does not
        use all parameters. DDP would otherwise wait for their gradients.
    """
    task = plan.task
    Assembly(plan, RealClock())  # The components of a run validate their arguments on construction.
    check_data(task, plan.model, plan.batch_size)

    first_batch = task.batch(torch.arange(plan.batch_size), plan.devices[0], plan.seed, 0)
    is_stashed = getattr(plan.method, "weights", "live") == "stashed"
    unused_parameters = check_loss(task, plan.model, first_batch, autocast=plan.autocast, stashed=is_stashed)
    check_score(task, plan.model, eval_batch_size(task, plan.batch_size // plan.micro_batches))

    if unused_parameters and isinstance(plan.method, DDP):
        return replace(plan, method=replace(plan.method, find_unused_parameters=True))
    return plan
