"""`resume`: a saved run goes on."""

from __future__ import annotations

import ast
import math
from collections.abc import Callable, Sequence
from pathlib import Path

from .budget import Budget
from .errors import ArgumentError, DataError, check_type, choose
from .methods.base import Method
from .rules import Rule, Schedule
from .runtime.checkpoint.config import make_plan, make_task
from .runtime.checkpoint.file import read
from .runtime.engines.devices import check_devices
from .runtime.engines.in_process import Virtual
from .runtime.engines.process_state import seeded
from .runtime.engines.watch import Watch
from .runtime.gpu.formats import model_pixel_by_pixel
from .runtime.results.result import Result, machine
from .task import Task
from .threads import STREAMS
from .train import ENGINES, Engine, run_plan


def resume(
    path: str | Path,
    *,
    samples: int | None = None,
    seconds: float | None = None,
    target: float | None = None,
    task: Task | None = None,
    method: Method | None = None,
    rule: Rule | None = None,
    schedule: Schedule | None = None,
    devices: Sequence[str] | None = None,
    save: str | Path | None = None,
    save_every: int | None = None,
    progress: bool = True,
    watch: Callable[[Watch], None] | None = None,
) -> Result:
    """Let a saved run go on: weights, momentum, versions, masses, random streams, clock and counts are as they were.

    On the virtual clock the result is that of the run that was not interrupted, with the same ``save_every``, bit for
    bit; the trace has only the events since.

    Args:
        path: what ``train(..., save=path)`` or `Result.save` has written.
        samples, seconds, target: a new budget, counted from the very beginning; default the saved one.
        task, method, rule, schedule: only needed where the saved run had some of the user's own.
        devices: as for `train`; default those of the saved run, which another machine may not have.
        save, save_every, progress, watch: as for `train`.

    Raises:
        DataError: for a file that is damaged, not ours, or does not fit.
        ArgumentError: for what must be given again, or a budget that is already spent.
    """
    state = read(path)
    if not isinstance(state, dict) or "what" not in state:
        raise DataError(f"{path} is not a saved run")
    what = state["what"]
    given = samples is not None or seconds is not None or target is not None
    budget = (samples, seconds, target) if given else (what["samples"], what["seconds"], what["target"])
    Budget(budget[0], budget[1], budget[2], what["batch_size"])
    if (budget[0] or math.inf) <= state["samples"] or (budget[1] or math.inf) <= state["seconds"]:
        raise ArgumentError(
            f"the budget of this run is spent after {state['samples']:,} samples and {state['seconds']:.2f} s: "
            f"give a larger one, counted from the beginning, such as samples={2 * state['samples']}"
        )
    task = make_task(what["task"], what["task_name"]) if task is None else task
    check_type("task", task, Task, "the task that was trained")
    kind = engine_of(what["engine"])
    try:
        places = check_devices(what["devices"] if devices is None else devices, isinstance(kind, Virtual))
    except ArgumentError as error:
        if devices is not None:
            raise
        raise ArgumentError(
            f"the run was trained on another machine: give devices=['cpu'], or --device cpu ({error})"
        ) from None
    with STREAMS, seeded(what["seed"], places):
        model = task.model().to(places[0])
    if what["channels_last"]:
        model = model_pixel_by_pixel(model)
    own = {"method": method, "rule": rule, "schedule": schedule}
    own = {name: value for name, value in own.items() if value is not None}
    spent = dict(zip(("samples", "seconds", "target"), budget))
    plan = make_plan(what, task=task, model=model, devices=places, **spent, **own)
    settings = {**what, "resumed": str(path), "machine": machine()}
    settings = {**settings, "lr": plan.rule.lr, "rule": repr(plan.rule), "schedule": repr(plan.schedule)}
    return run_plan(plan, kind, settings, Path(save) if save is not None else None, save_every, state, progress, watch)


def engine_of(text: str) -> Engine:
    """The engine of a saved run, from the text of its constructor call; nothing in it is executed."""
    call = ast.parse(text, mode="eval").body
    if not isinstance(call, ast.Call) or not isinstance(call.func, ast.Name):
        raise DataError(f"the saved run names an engine that is not known here: {text}")
    name = choose("engine", call.func.id.lower(), ENGINES)
    return ENGINES[name](**{k.arg: ast.literal_eval(k.value) for k in call.keywords if k.arg})
