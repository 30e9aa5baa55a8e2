"""A trial is one run, described so completely that it can be looked up in a folder, or be made by another process.

What a trial has left is kept in one small JSON file, under a hash of all that determines it: the arguments of `train`,
the files of this library that it depends on, and the machine.  So what has been run once is not run again, and whoever
was interrupted goes on where he was.
"""

from __future__ import annotations

import ast
import hashlib
import inspect
import json
import os
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache
from pathlib import Path
from typing import Any

from ..errors import ArgumentError, DataError
from ..methods.base import Method
from ..resume import engine_of
from ..run import Diverged
from ..runtime.checkpoint.config import describe, make, make_task
from ..runtime.engines.in_process import Virtual
from ..runtime.results.result import Result, finite, machine
from ..task import Task
from ..train import ENGINES, train
from .parallel import in_processes

Outcome = Result | Diverged
PACKAGE = Path(__file__).parents[1]


@dataclass(frozen=True)
class Trial:
    """One run: the arguments of `minilayup.train`."""

    task: Task
    method: Method
    options: Mapping[str, Any]

    def run(self) -> Outcome:
        """Train.  That a run diverges is an outcome, too."""
        try:
            return train(self.task, self.method, progress=False, **self.options)
        except Diverged as error:
            return error

    @property
    def virtual(self) -> bool:
        """Whether it is on the virtual clock, where it disturbs no other run and none disturbs it."""
        return self.options.get("engine") == "virtual" or isinstance(self.options.get("engine"), Virtual)

    def describe(self) -> dict[str, Any]:
        """Plain values, from which `from_plain` makes it again.

        Raises: `ArgumentError` if something in it is the user's own: nobody could tell whether that has changed since.
        """
        plain = {name: describe(value) for name, value in self.options.items() if name not in ("engine", "slow")}
        engine = self.options.get("engine", "threads")
        plain["engine"] = repr(ENGINES[engine]() if isinstance(engine, str) else engine)
        plain["slow"] = [[key, float(factor)] for key, factor in (self.options.get("slow") or {}).items()]
        plain["method"] = describe(self.method)
        for name, value in plain.items():
            if '"kind": "own"' in json.dumps(value):
                raise ArgumentError(f"a run with a {name} of your own cannot be kept: leave cache= out")
        if self.task.recipe is None:
            raise ArgumentError(
                f"a run of '{self.task.name}' cannot be kept, since that task is your own: leave cache= out, or use "
                "one of minilayup.tasks as it is made there"
            )
        return {**plain, "task": self.task.recipe}

    def key(self) -> str:
        """A hash of all that determines the run."""
        everything = {
            "run": self.describe(),
            "machine": machine(),
            "sources": sources(inspect.getfile(type(self.method))),
        }
        return hashlib.sha256(json.dumps(everything, sort_keys=True).encode()).hexdigest()[:24]


def from_plain(plain: dict[str, Any]) -> Trial:
    """The trial that `Trial.describe` has described."""
    options = {name: make(value, name) for name, value in plain.items() if name not in ("task", "engine", "slow")}
    options |= {"engine": engine_of(plain["engine"]), "slow": {key: factor for key, factor in plain["slow"]}}
    return Trial(task_of(json.dumps(plain["task"])), options.pop("method"), options)


@lru_cache(maxsize=1)
def task_of(recipe: str) -> Task:
    """A ready-made task; the last one is kept, since its data take longer to read than a short run."""
    return make_task(json.loads(recipe), "")


@cache
def sources(method: str) -> str:
    """One hash of all files of this library that a run depends on: the method's, train.py, and what they import.

    No ``__init__.py`` is among them: it lists all there is, and a run does not depend on the other methods.
    """
    found, todo = set[Path](), [Path(method), PACKAGE / "train.py"]
    while todo:
        path = todo.pop()
        if path not in found:
            found.add(path)
            todo += imported(path)
    return hashlib.sha256(b"\0".join(path.read_bytes() for path in sorted(found))).hexdigest()


@cache
def imported(path: Path) -> list[Path]:
    """The files of this library that a file imports from."""
    found: list[Path] = []
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.ImportFrom) and node.level:
            start = path.parents[node.level - 1].joinpath(*(node.module or "").split("."))
            found += [start.with_suffix(".py"), *(start / f"{name.name}.py" for name in node.names)]
    return [path for path in found if path.is_file()]


def run_all(trials: Sequence[Trial], cache: str | Path | None = None) -> Iterator[tuple[int, Outcome]]:
    """Run trials, and yield each one's place in the list and its outcome as soon as it is there.

    Args:
        cache: a folder.  What it has is not run; what is run is kept there, virtual trials by as many processes as
            there are cores, real ones one after the other, with the machine to themselves.  Results then are as they
            were kept: without the model and the events.  None: nothing is kept, all run here, one after the other.

    Raises: `ArgumentError` for what cannot be kept, before anything runs.
    """
    if cache is None:
        yield from ((place, trial.run()) for place, trial in enumerate(trials))
        return
    paths = [Path(cache) / f"{trial.key()}.json" for trial in trials]
    missing = [place for place, path in enumerate(paths) if not path.exists()]
    for place in sorted(set(range(len(trials))) - set(missing)):
        yield place, read(paths[place])
    virtual = [place for place in missing if trials[place].virtual]
    for index, kept in in_processes(run_described, [trials[place].describe() for place in virtual]):
        if "result" in kept:  # such a process sees its own core alone
            kept["result"]["settings"]["machine"] = machine()
        write(paths[virtual[index]], kept)
        yield virtual[index], read(paths[virtual[index]])
    for place in missing:
        if not trials[place].virtual:
            write(paths[place], what_is_kept(trials[place]))
            yield place, read(paths[place])


def what_is_kept(trial: Trial) -> dict[str, Any]:
    """Run a trial, and say in plain values what it was and what it has left."""
    outcome = trial.run()
    left = {"diverged": str(outcome)} if isinstance(outcome, Diverged) else {"result": outcome.to_dict()}
    return {"run": finite(trial.describe()), **left}


def run_described(plain: dict[str, Any]) -> dict[str, Any]:
    """`what_is_kept` of a described trial: the work of one process among several."""
    return what_is_kept(from_plain(plain))


def write(path: Path, kept: dict[str, Any]) -> None:
    """Write a file that is there as a whole or not at all."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile("w", dir=path.parent, suffix=".part", delete=False, encoding="utf-8") as part:
        try:
            json.dump(kept, part, allow_nan=False)
            part.close()
            os.replace(part.name, path)
        except BaseException:
            os.unlink(part.name)
            raise


def read(path: Path) -> Outcome:
    """What `write` has kept.

    Raises: `DataError` for a file that cannot be read.
    """
    try:
        kept = json.loads(path.read_text(encoding="utf-8"))
        return Diverged(kept["diverged"]) if "diverged" in kept else Result.from_dict(kept["result"])
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise DataError(
            f"{path} cannot be read ({type(error).__name__}: {error}): remove it, and the run is made anew"
        ) from None
