"""Finding the checkpoint from which a restarted job continues."""

import math
import os
import re
from collections.abc import Iterable
from copy import copy
from dataclasses import replace
from pathlib import Path
from typing import Any

from ...errors import ArgumentError, DataError, warn
from ...methods.serialization import CUSTOM_TAG
from ...optimizers.record import record_from_repr
from ...task import Task
from ..config.plan import Plan
from ..config.serialization import get_scheduler_unit, record_plan, serialize_plan
from .file import read

STOPPING_CONDITIONS = ("samples", "seconds", "target")
# The evaluation interval derives from the stopping conditions.
MAY_CHANGE = (*STOPPING_CONDITIONS, "every", "devices")
DATA_LOCATION = {"root", "download"}  # Arguments of built-in tasks. A restarted job may have another scratch folder.
UNKNOWN_DATA = "unknown"  # The `Task.data_hash` of a run whose scores may come from different data.


def read_run(path: str | Path) -> dict[str, Any]:
    """Read the checkpoint of a training run, or raise `DataError`."""
    state = read(path)
    if not isinstance(state, dict) or "what" not in state:
        raise DataError(f"{path} is not a minilayup checkpoint. Pass a file written by train(save=...) or Result.save.")
    return state


def find_checkpoint(path: str | Path) -> dict[str, Any] | None:
    """Return the checkpoint for ``train(resume=True)``, or None if the file does not exist yet."""
    return read_run(path) if os.path.exists(os.path.expanduser(path)) else None


def match_data(task: Task, state: dict[str, Any], path: str | Path, is_read_only: bool) -> Task:
    """Return the task that continues a checkpoint. Its hash is `UNKNOWN_DATA` unless both have the same data.

    Raises:
        DataError: If training would continue on data that are known to differ.
    """
    saved = state["what"].get("data_hash", UNKNOWN_DATA)  # Releases before 0.15 recorded none.
    if task.data_hash in ("", saved):
        return task
    if saved != UNKNOWN_DATA and not is_read_only:
        raise DataError(
            f"{path} was trained on other data than '{task.name}' has here (hash {saved}, now {task.data_hash}). "
            "Resume it in the installation that wrote it, or read its model with resume(path, samples=0)."
        )
    warn(
        f"{path} may have been trained on other data than '{task.name}' has here. New scores use the current data, so "
        f"they are not comparable to its earlier ones, and the result has data_hash={UNKNOWN_DATA!r}."
    )
    task = copy(task)  # Unlike `replace`, this keeps the recipe.
    task.data_hash = UNKNOWN_DATA
    return task


def has_new_length(state: dict[str, Any], samples: int | None, seconds: float | None) -> bool:
    """Return whether a run will train on from a checkpoint, with another limit on samples."""
    return samples != state["what"]["samples"] and not is_budget_spent(state, samples, seconds)


def get_scheduled_samples(state: dict[str, Any] | None, samples: int | None, seconds: float | None) -> int | None:
    """Return the number of samples that a scheduler spans: the run's limit if that is new, or else the saved number."""
    if state is None or has_new_length(state, samples, seconds):
        return samples
    saved: int | None = (state["what"].get("optimizer_arguments") or state["what"])["samples"]
    return saved


def find_edits(state: dict[str, Any], plan: Plan) -> dict[str, str]:
    """Describe each difference between the optimizer and schedule of a checkpoint and those of a plan, by its key.

    A schedule may depend on the length of the run, so it is not compared if that has changed.
    """
    config = state["what"]
    if "optimizer_record" in config:
        saved = config["optimizer_record"]
        current = plan.optimizer_record or record_plan(plan)
    elif config["rule"]["kind"] == CUSTOM_TAG:
        saved = record_from_repr(config["rule"]["name"])
        current = record_from_repr(repr(plan.rule))
    else:
        return {}

    # Another release of PyTorch may have more hyperparameters, so only those that both records have are compared.
    edits = {
        key: f"the optimizer's {key} was {saved['optimizer'][key]} and is now {value}"
        for key, value in current["optimizer"].items()
        if saved["optimizer"].get(key, value) != value
    }
    if saved["rates"] and not has_new_length(state, plan.samples, plan.seconds):
        original = replace(plan, samples=config["samples"])
        rates = current["rates"] if plan.samples == original.samples else record_plan(original)["rates"]
        # Another machine may round differently.
        changed = [key for key, value in rates.items() if not math.isclose(saved["rates"].get(key, value), value)]
        if changed:
            repeated = record_plan(original)["rates"]  # A schedule that reads a clock or an RNG cannot be compared.
            edits |= {key: f"{key} gives other values" for key in changed if repeated.get(key) == rates[key]}
    return edits


def refuse_edits(path: str | Path, edits: Iterable[str], fix: str) -> None:
    """Raise `ArgumentError` for the first of some results of `find_edits`, if there is one."""
    for edit in edits:
        raise ArgumentError(f"{path} was trained with another optimizer or schedule: {edit}. {fix}")


def prepare_restart(state: dict[str, Any], path: str, plan: Plan, engine: str) -> None:
    """Check that a checkpoint belongs to the restarted job, and reopen it if the stopping conditions have changed.

    These edits are not detected:

    * Edits to the data or the code, including a custom method and the ``step()`` of a custom optimizer.
    * Edits inside a mutable attribute of a custom optimizer, such as a list or dict, because it may be a log.
    * Edits that affect only a scheduler's steps after the first 50,000, or a schedule that reads a clock or an RNG.

    Args:
        state: The result of `find_checkpoint`.
        path: The ``save`` argument.
        plan: The configuration of the restarted job.
        engine: The ``repr`` of its engine.

    Raises:
        ArgumentError: If the file belongs to a run with other settings.
    """
    # An engine's options, such as its timeouts, may change.
    saved = {**state["what"], "engine": state["what"]["engine"].partition("(")[0]}
    current = {**serialize_plan(plan), "engine": engine.partition("(")[0]}
    units = (get_scheduler_unit(saved), get_scheduler_unit(current))
    if None not in units:  # This comes first, so that an error names the argument as it is passed.
        saved = {"scheduler_every": units[0], **saved}
        current = {"scheduler_every": units[1], **current}
    exempt = {*MAY_CHANGE, "optimizer_record", "cuda_graphs"}
    if has_new_length(state, plan.samples, plan.seconds):
        exempt.add("schedule")
        if saved.get("optimizer_arguments"):
            saved["optimizer_arguments"] = {**saved["optimizer_arguments"], "samples": plan.samples}
    for name, value in current.items():
        if name in saved and name not in exempt and not _is_same(saved[name], value):
            raise ArgumentError(
                f"{path} was saved with {name}={saved[name]!r}, but this run has {name}={value!r}. "
                "Pass the original arguments to resume it, or another save= path to start a new run."
            )
    refuse_edits(
        path,
        find_edits(state, plan).values(),
        "Pass the original arguments to resume it, or another save= path to start a new run. To train further with "
        "new hyperparameters, pass them to minilayup.resume.",
    )
    if any(saved[name] != current[name] for name in STOPPING_CONDITIONS):
        state["stopped_early"] = False


def is_budget_spent(state: dict[str, Any], samples: int | None, seconds: float | None) -> bool:
    """Return whether a checkpoint has already reached a limit on samples or seconds."""
    return bool(state["samples"] >= (samples or math.inf) or state["seconds"] >= (seconds or math.inf))


def get_saved_settings(state: dict[str, Any]) -> dict[str, Any]:
    """Return the entries of `Result.settings` in which a checkpoint may differ from the job that restarts it."""
    config = state["what"]
    settings = {name: config[name] for name in (*MAY_CHANGE, "engine")}
    if config.get("cuda_graphs"):
        settings["cuda_graphs"] = True
    settings |= {name: config[name]["name"] for name in ("rule", "schedule") if config[name]["kind"] == CUSTOM_TAG}
    # The repr is all that a checkpoint knows of a torch optimizer's hyperparameters. Its first nonzero rate counts.
    if rate := re.search(r"\blr=(?!0\.0\b)([\d.e+-]+)", settings.get("rule", "")):
        settings["lr"] = float(rate[1])
    return settings


def _is_same(saved: Any, current: Any) -> bool:
    """Compare two serialized settings, except for fields that only one release has."""
    if not isinstance(saved, dict) or not isinstance(current, dict):
        return bool(saved == current)
    if saved.get("kind") == current.get("kind") == CUSTOM_TAG:
        return True  # The repr may contain a memory address. `find_edits` compares optimizers and schedules.
    return all(_is_same(saved[key], current[key]) for key in (saved.keys() & current.keys()) - DATA_LOCATION)
