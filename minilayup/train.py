"""`train`: put a run together, let its programs go on one of the clocks, and collect what it leaves."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from .budget import Budget
from .clocks import RealClock
from .errors import ArgumentError, answering, check_type, choose, number, positive_int
from .methods.base import Method
from .methods.baselines.ddp import DDP
from .plan import Plan
from .rules import SGD, Constant, Rule, Schedule
from .runtime.checkpoint.config import settings_of
from .runtime.engines.assembly import Assembly
from .runtime.engines.devices import check_devices
from .runtime.engines.in_process import Threads, Virtual, run_here
from .runtime.engines.preflight import (
    check_formats,
    check_loss,
    check_model,
    check_rows,
    check_rule,
    check_schedule,
    check_score,
)
from .runtime.engines.process_state import seeded
from .runtime.engines.processes import Processes, run_in_processes
from .runtime.engines.segments import run_segments
from .runtime.engines.watch import Watch
from .runtime.gpu.formats import backward_weights, model_pixel_by_pixel
from .runtime.gpu.streams import give_back
from .runtime.multinode.engine import Torchrun, run_on_hosts
from .runtime.results.result import Result, machine
from .runtime.results.score import rows_at_once
from .task import Task
from .threads import STREAMS
from .transport import Link

Engine = Threads | Virtual | Processes | Torchrun
ENGINES: dict[str, type[Engine]] = {
    "threads": Threads,
    "virtual": Virtual,
    "processes": Processes,
    "torchrun": Torchrun,
}
ELSEWHERE = {  # what other trainers call it
    "optimizer": "rule=lu.rules.AdamW(lr=1e-3), for example",
    "learning_rate": "lr=",
    "scheduler": "schedule=, such as lu.rules.Cosine(60_000)",
    "num_epochs": "epochs=",
    "max_epochs": "epochs=",
    "steps": "samples=, the steps times batch_size",
    "max_steps": "samples=, the steps times batch_size",
    "workers": "it to the method, as in lu.LayUp(workers=2)",
    "device": "devices=, such as ['cuda:0'], or lu.gpus()",
    "model": "a lu.Task(model, train, test, loss)",
    "loss": "a lu.Task(model, train, test, loss)",
    "callbacks": "watch=, a function that is called about ten times a second",
    "verbose": "progress=",
    "gradient_accumulation_steps": "micro_batches=, the parts in which a batch is computed",
    "fp16": "autocast='bfloat16'",
    "bf16": "autocast='bfloat16'",
}


@answering(ELSEWHERE)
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
    engine: str | Engine = "threads",
    devices: Sequence[str] | None = None,
    seed: int = 0,
    shuffle: bool = True,
    slow: Mapping[Any, float] | None = None,
    link: Link | None = None,
    trace: bool = True,
    evaluate_every: int | None = None,
    micro_batches: int = 1,
    layers: str | list[str] = "module",
    autocast: str | None = None,
    channels_last: bool = False,
    save: str | Path | None = None,
    save_every: int | None = None,
    progress: bool = True,
    watch: Callable[[Watch], None] | None = None,
) -> Result:
    """Train a task with a method until the first of the given budgets is spent.

    Args:
        samples, seconds, target: the budget, at least one: training samples, the clock's seconds, test accuracy (or
            loss) of the mean model.  epochs: samples by how often each training row is seen.
        batch_size: rows of one worker's batch.
        rule: how gradients change weights; default `rules.SGD(lr=0.05)`.  lr: its learning rate, if it is to have
            another one.
        schedule: samples seen -> factor on the learning rate; default constant.
        engine: "threads", "virtual", "processes", "torchrun" (this is one of the ranks it has started), or an object
            with settings, such as ``Virtual(jitter=0)``.
        devices: where replicas and data lie, worker w on device w % how many there are; default the CPU.
        seed: of everything random: initial weights, order of the rows, peers, jitter, dropout.
        shuffle: False visits the rows in order.
        slow: {worker number or program group: factor}: these compute so many times slower.
        link: latency, bandwidth and loss between workers; default a put is there at once.
        trace: whether to record events and staleness.
        evaluate_every: samples between two evaluations; default a tenth of the budget, or half an epoch.
        micro_batches: equal parts in which a batch is computed before it is written.
        layers: how a model is cut into layers: "module", "parameter", "block" (each block of a GPT is one layer), or a
            list of names of blocks.
        autocast: "bfloat16" computes products in it; the backward pass then uses the forward pass's copy of the
            weights.
        channels_last: whether pictures and their weights lie in memory pixel by pixel.
        save: a file that the run is saved in at its end (also after one Ctrl-C), for `resume`.
        save_every: samples between two saves on the way.  At each, all programs finish their batches and begin anew.
        progress: show a bar on a terminal, or print a line now and then where there is none.
        watch: called about ten times a second, from the calling thread, with a `Watch` on the run.

    Raises:
        ArgumentError: before anything starts, for what cannot work.
        Diverged: when a loss or weight is no longer finite.
        ProgramError: for the first exception in a program.
        WorkerLost: when the process of a worker ends or hangs and the others cannot go on without it.
        KeyboardInterrupt: Ctrl-C, when all threads have ended.
    """
    rule = SGD() if rule is None else rule
    schedule = Constant() if schedule is None else schedule
    check_type(
        "task", task, Task, "minilayup.tasks.fashion_mnist(), for example, or minilayup.Task(model, train, test, loss)"
    )
    check_type("method", method, Method, "minilayup.LayUp(workers=2), for example")
    check_rule(rule)
    if lr is not None:
        rule = replace(rule, lr=number("lr", lr, 0))
    if epochs is not None:
        if samples is not None:
            raise ArgumentError(f"epochs={epochs} and samples={samples} say the same thing: give one of them")
        samples = round(number("epochs", epochs, 0, open_low=True) * len(task.train))
    check_type("link", link, (Link, type(None)), "minilayup.Link(latency=0.1), for example")
    check_type("slow", slow, (Mapping, type(None)), "{worker or group: factor}, such as {0: 4.0}")
    check_schedule(schedule)
    kind = _engine(engine, method, link)
    places = check_devices(devices, isinstance(kind, Virtual), method.threads, method.workers, method.replicas)
    check_formats(autocast, channels_last)
    if save_every is not None:
        positive_int("save_every", save_every)
        if save is None:
            raise ArgumentError(f"save_every={save_every} needs a file to save in: give save=")
    budget = Budget(samples, seconds, target, positive_int("batch_size", batch_size))
    if task.accuracy and target is not None:
        number("target", target, 0, 1, open_low=True)
    if batch_size % positive_int("micro_batches", micro_batches):
        raise ArgumentError(
            f"batch_size={batch_size} cannot be cut into micro_batches={micro_batches} equal parts: give a divisor"
        )
    with STREAMS, seeded(positive_int("seed", seed, at_least=0), places):  # other runs may begin at the same time
        model = task.model().to(places[0])
    check_model(model)
    weights = backward_weights(getattr(method, "weights", "live"), autocast, model.parameters())
    if channels_last:
        model = model_pixel_by_pixel(model)
    plan = Plan(
        task, method, model, rule, schedule, samples, seconds, target, batch_size, places, seed, shuffle, slow or {},
        link, trace, _every(evaluate_every, budget, len(task.train)), micro_batches, layers, autocast, channels_last,
    )  # fmt: skip
    Assembly(plan, RealClock())  # what a run refuses is refused here
    check_rows(task, model, batch_size)
    stashed = getattr(method, "weights", "live") == "stashed"
    first = task.batch(torch.arange(batch_size), places[0], seed, 0)
    unused = check_loss(task, model, first, autocast, stashed)
    if unused and isinstance(method, DDP):  # which would wait for their gradients
        plan = replace(plan, method=replace(method, find_unused_parameters=True))
    check_score(task, model, rows_at_once(task, batch_size // micro_batches))
    settings = {**settings_of(plan), "engine": repr(kind), "weights": weights, "machine": machine()}
    return run_plan(plan, kind, settings, Path(save) if save is not None else None, save_every, None, progress, watch)


def run_plan(
    plan: Plan,
    kind: Engine,
    settings: dict[str, Any],
    save: Path | None,
    save_every: int | None,
    state: dict[str, Any] | None,
    progress: bool,
    watch: Callable[[Watch], None] | None,
) -> Result:
    """Run a plan on an engine, segment by segment."""
    # On the virtual clock all random numbers are the run's own: another one waits for its end.
    with STREAMS if isinstance(kind, Virtual) else nullcontext(), seeded(plan.seed, plan.devices):
        if isinstance(kind, Torchrun):
            result = run_on_hosts(plan, kind, settings, save, save_every, state, progress, watch)
        else:
            if isinstance(kind, Virtual):  # with one thread throughout: the same bits, whatever number the caller has
                torch.set_num_threads(1)
            run_one = run_in_processes if isinstance(kind, Processes) else run_here
            go = partial(run_one, plan, kind, progress, watch)  # type: ignore[arg-type]
            result = run_segments(plan, repr(kind), settings, go, save, save_every, state)
    give_back(plan.devices)
    return result


def _engine(engine: str | Engine, method: Method, link: Link | None) -> Engine:
    if isinstance(engine, str):
        engine = ENGINES[choose("engine", engine, ENGINES)]()
    if not isinstance(engine, tuple(ENGINES.values())):
        raise ArgumentError(
            f"engine={engine!r} is not known: give 'threads', 'virtual', 'processes', 'torchrun' or Virtual(jitter=0), "
            "say"
        )
    if isinstance(engine, (Processes, Torchrun)) and link is not None:
        raise ArgumentError("link= is simulated on threads and on the virtual clock; between processes it is not")
    if method.needs_processes and not isinstance(engine, (Processes, Torchrun)):
        raise ArgumentError(f"{method.name} needs one process for each worker: give engine='processes'")
    return engine


def _every(given: int | None, budget: Budget, rows: int) -> int:
    """Samples between two evaluations."""
    if given is not None:
        return positive_int("evaluate_every", given)
    return max(budget.batch_size, budget.samples // 10 if budget.samples and not budget.seconds else rows // 2)
