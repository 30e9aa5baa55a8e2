"""Trials: training runs that are fully specified, so that they can be cached on disk or sent to another process.

Each outcome is cached as a small JSON file, named by a hash of the arguments of `train`, the library code that the run
depends on, and the machine. Finished runs are never repeated, so an interrupted experiment resumes where it stopped.
"""

from __future__ import annotations

import hashlib
import inspect
import json
import os
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any

from ..errors import ArgumentError, DataError
from ..methods.base import Method
from ..resume import parse_engine
from ..run import Diverged
from ..runtime.checkpoint.config import deserialize, make_task, serialize
from ..runtime.engines.in_process import Virtual
from ..runtime.results.result import Result
from ..runtime.results.serialization import machine_info, replace_non_finite
from ..task import Task
from ..train import ENGINES, train
from .parallel import map_in_processes
from .source_hash import hash_sources

Outcome = Result | Diverged


@dataclass(frozen=True)
class Trial:
    """The specification of one training run.

    Attributes:
        task: The model, data and loss.
        method: The training method.
        options: Keyword arguments for `minilayup.train`.
    """

    task: Task
    method: Method
    options: Mapping[str, Any]

    def run(self) -> Outcome:
        """Train and return the result. If training diverges, return the `Diverged` error instead of raising it."""
        try:
            return train(self.task, self.method, progress=False, **self.options)
        except Diverged as error:
            return error

    @property
    def virtual(self) -> bool:
        """Whether the `Trial` uses the virtual clock, which makes its result independent of machine load."""
        engine = self.options.get("engine")
        return engine == "virtual" or isinstance(engine, Virtual)

    def describe(self) -> dict[str, Any]:
        """Return a JSON-serializable description from which `rebuild_trial` recreates the trial.

        Raises:
            ArgumentError: If the trial contains a user-defined object. The cache could not detect changes to it.
        """
        config = {name: serialize(value) for name, value in self.options.items() if name not in ("engine", "slow")}
        engine = self.options.get("engine", "threads")
        config["engine"] = repr(ENGINES[engine]() if isinstance(engine, str) else engine)
        config["slow"] = [[key, float(factor)] for key, factor in (self.options.get("slow") or {}).items()]
        config["method"] = serialize(self.method)

        for name, value in config.items():
            if _has_custom_object(value):
                raise ArgumentError(f"A run with a custom {name} cannot be cached. Omit cache=.")
        if self.task.recipe is None:
            raise ArgumentError(
                f"A run of the custom task '{self.task.name}' cannot be cached. Omit cache=, or use an unmodified task "
                "from minilayup.tasks."
            )
        return {**config, "task": self.task.recipe}

    def key(self) -> str:
        """Return the cache key: a hash of the trial's arguments, the machine and the library code it depends on."""
        inputs = {
            "run": self.describe(),
            "machine": machine_info(),
            "sources": hash_sources(inspect.getfile(type(self.method))),
        }
        return hashlib.sha256(json.dumps(inputs, sort_keys=True).encode()).hexdigest()[:24]


def _has_custom_object(config: Any) -> bool:
    """Return whether a serialized argument contains the placeholder for a user-defined object."""
    if isinstance(config, dict):
        return config.get("kind") == "own" or any(map(_has_custom_object, config.values()))
    return isinstance(config, list) and any(map(_has_custom_object, config))


def rebuild_trial(plain: dict[str, Any]) -> Trial:
    """Recreate a trial from the output of `Trial.describe`."""
    options = {
        name: deserialize(value, name) for name, value in plain.items() if name not in ("task", "engine", "slow")
    }
    options["engine"] = parse_engine(plain["engine"])
    options["slow"] = dict(plain["slow"])
    method = options.pop("method")
    return Trial(load_task(json.dumps(plain["task"])), method, options)


@lru_cache(maxsize=1)  # Loading a dataset takes longer than a short run.
def load_task(recipe: str) -> Task:
    """Create a built-in task from its name and arguments, encoded as JSON."""
    return make_task(json.loads(recipe), "")


def run_all(trials: Sequence[Trial], cache: str | Path | None = None) -> Iterator[tuple[int, Outcome]]:
    """Run trials and yield ``(index, outcome)`` as each one finishes.

    Without a cache, all trials run sequentially in this process. With a cache, trials on the virtual clock run in
    parallel, one process per core. Wall-clock trials then run one at a time, so that they do not slow each other down.

    Args:
        trials: The runs to execute.
        cache: Folder to read finished runs from and to store new ones in. Results then lack the model and trace events.

    Raises:
        ArgumentError: If a trial cannot be cached. No trial has run at that point.
    """
    if cache is None:
        for index, trial in enumerate(trials):
            yield index, trial.run()
        return

    paths = [Path(cache) / f"{trial.key()}.json" for trial in trials]
    virtual = []
    wall_clock = []
    for index, trial in enumerate(trials):
        if paths[index].exists():
            yield index, read(paths[index])
        elif trial.virtual:
            virtual.append(index)
        else:
            wall_clock.append(index)

    for job, entry in map_in_processes(run_described, [trials[index].describe() for index in virtual]):
        if "result" in entry:  # A pool process is pinned to one core, so it reports the wrong core count.
            entry["result"]["settings"]["machine"] = machine_info()
        index = virtual[job]
        write(paths[index], entry)
        yield index, read(paths[index])

    for index in wall_clock:
        write(paths[index], compute_entry(trials[index]))
        yield index, read(paths[index])


def compute_entry(trial: Trial) -> dict[str, Any]:
    """Run a `Trial` and return its cache entry: the trial's description, and its result or divergence message."""
    outcome = trial.run()
    config = replace_non_finite(trial.describe())
    if isinstance(outcome, Diverged):
        return {"run": config, "diverged": str(outcome)}
    return {"run": config, "result": outcome.to_dict()}


def run_described(plain: dict[str, Any]) -> dict[str, Any]:
    """Run a trial from the output of `Trial.describe` and return its cache entry. Pool processes call this."""
    return compute_entry(rebuild_trial(plain))


def write(path: Path, kept: dict[str, Any]) -> None:
    """Write the cache entry ``kept`` atomically, so that an interrupt cannot leave a partial file."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile("w", dir=path.parent, suffix=".part", delete=False, encoding="utf-8") as file:
        try:
            json.dump(kept, file, allow_nan=False)
            file.close()
            os.replace(file.name, path)
        except BaseException:
            os.unlink(file.name)
            raise


def read(path: Path) -> Outcome:
    """Load the outcome of a run from a cache entry.

    Raises:
        DataError: If the file is missing or corrupt.
    """
    try:
        entry = json.loads(path.read_text(encoding="utf-8"))
        return Diverged(entry["diverged"]) if "diverged" in entry else Result.from_dict(entry["result"])
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise DataError(
            f"The cached run {path} cannot be read ({type(error).__name__}: {error}). Delete it to repeat the run."
        ) from None
