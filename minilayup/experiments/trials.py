"""Trials: training runs that are fully specified, so that they can be cached on disk or sent to another process.

Each outcome is cached as a small JSON file, named by a hash of the data, the initial weights, the arguments of `train`,
the code that the run depends on, and the machine. Finished runs are never repeated, so an interrupted experiment
resumes where it stopped.
"""

import hashlib
import json
import os
import tempfile
import threading
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from operator import itemgetter
from pathlib import Path
from typing import Any

import torch

from ..data.samples import Rows
from ..display.json_output import machine_info, replace_non_finite
from ..errors import DataError, choose, ignore_warnings, warn
from ..host.children import make_temporary_folder
from ..host.process_state import RNG_LOCK, seeded
from ..loading.start import load_in_processes
from ..methods.serialization import serialize
from ..runtime.method import Method
from ..runtime.run import Diverged
from ..runtime.scheduling.stragglers import MovingStraggler
from ..task import Task
from ..trainer.engines.in_process import Virtual
from ..trainer.results.result import Result
from ..trainer.train import ENGINES, Engine, initialize_model, train
from .fingerprint import fingerprint
from .offload import release_state
from .parallel import load_in_pool, map_in_processes, save_for_pool

Outcome = Result | Diverged
CPU = torch.device("cpu")
WARNING_CATEGORIES = {cls.__name__: cls for cls in (RuntimeWarning, FutureWarning, DeprecationWarning, ResourceWarning)}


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
        """Train and return the result. If training diverges, return the `Diverged` error instead of raising it.

        Raises:
            DataError: If an evaluation failed. Its NaN score says nothing about the method, so it must not be ranked or
                cached. A metric that returns NaN has not failed.
        """
        try:
            result = train(self.task, self.method, progress=False, **self.options)
        except Diverged as error:
            return error
        if result.unscored:
            raise DataError(
                f"An evaluation of {result.method} with seed {result.settings['seed']} and learning rate "
                f"{result.settings['lr']:g} failed ({result.unscored}). Fix the cause and repeat the experiment. "
                "With a cache, the runs that have finished are not repeated."
            )
        return result

    @property
    def engine(self) -> Engine:
        """The engine that runs the trial."""
        engine = self.options.get("engine", "threads")
        return engine if isinstance(engine, Engine) else ENGINES[choose("engine", engine, ENGINES)]()

    @property
    def callbacks(self) -> list[str]:
        """The names of the options that are called for their side effects, which a cache cannot reproduce."""
        given = [name for name, value in self.options.items() if value is not None]
        return [name for name in given if name == "watch" or name.startswith("on_")]

    def describe(self) -> dict[str, Any]:
        """Return a JSON-serializable description of the task, the method and the options."""
        config = {name: serialize(value) for name, value in self.options.items() if name not in ("engine", "slow")}
        config["engine"] = repr(self.engine)
        slow = self.options.get("slow") or {}
        is_moving = isinstance(slow, MovingStraggler)
        config["slow"] = serialize(slow) if is_moving else [[key, float(factor)] for key, factor in slow.items()]
        config["method"] = serialize(self.method)
        return {**config, "task": self.task.recipe}

    def key(self) -> str:
        """Return the cache key: a hash of the trial's data, initial weights, options and code, and of the machine.

        Raises:
            ArgumentError: If the trial refers to an object whose changes cannot be detected.
        """
        return TrialHasher().key(self)


class TrialHasher:
    """A hasher of trials that reads each task, model and option only once. They must not change while it is in use."""

    def __init__(self) -> None:
        self._hashes: dict[tuple[Any, ...], str] = {}
        self._trials: list[Trial] = []  # Keeps the hashed objects alive, so that no ID is reused.

    def key(self, trial: Trial) -> str:
        """Return a trial's cache key on this machine."""
        return hashlib.sha256(json.dumps([self.hash(trial), machine_info()]).encode()).hexdigest()[:24]

    def hash(self, trial: Trial) -> str:
        """Hash everything that determines a trial's outcome, except for the machine."""
        self._trials.append(trial)
        task = trial.task
        seed = trial.options.get("seed", 0)

        def once(key: Any, compute: Callable[[], str]) -> str:
            if (id(task), key) not in self._hashes:
                self._hashes[id(task), key] = compute()
            return self._hashes[id(task), key]

        parts = {
            "model": once(("seed", seed), lambda: fingerprint(initialize_model(task, seed, [CPU]), "the model")),
            "task": once("task", partial(_hash_task, task)),
            "method": fingerprint(trial.method, "the method"),  # Its class covers the library's training code.
            "engine": repr(trial.engine),
            "torch": repr((torch.get_default_dtype(), torch.backends.cuda.matmul.fp32_precision)),
        }
        for name, value in trial.options.items():
            if name != "engine" and value is not None:
                # An optimizer instance identifies its parameters by their place in the task's module.
                content = (task.model, value) if name == "optimizer" else value
                parts[f"{name}="] = once((name, id(value)), partial(fingerprint, content, f"{name}="))
        return hashlib.sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()


def _hash_task(task: Task) -> str:
    """Hash a task's data and functions. A Dataset is read in full, because its samples may come from anywhere."""
    digest = hashlib.sha256()
    for rows in (task.train, task.test):
        if rows.is_dataset:
            batches = torch.split(torch.arange(len(rows)), rows._batch_sizes or 64)
            with load_in_processes(rows, seed=0) as reader, RNG_LOCK, seeded(0, [CPU]):  # For random transforms.
                for samples_hash in reader._map(_hash_samples, batches):
                    digest.update(samples_hash.encode())

    # The model is hashed once it is built, which also covers weights that the factory loads from a file.
    attributes = {name: value for name, value in vars(task).items() if name not in ("model", "recipe")}
    digest.update(fingerprint((type(task), attributes), "task").encode())
    return digest.hexdigest()


def _hash_samples(rows: Rows, indices: list[int]) -> str:
    return fingerprint(rows._read(indices), "the samples")


# Hides the warning about divergence where unstable learning rates are tried on purpose. It is also a decorator.
expect_divergence = partial(ignore_warnings, "Training may have diverged")


def run_all(trials: Sequence[Trial], cache: str | Path | None = None) -> Iterator[tuple[int, Outcome]]:
    """Run trials and yield ``(index, outcome)`` as each one finishes.

    Without a cache, all trials run sequentially in this process. With a cache, trials on the virtual clock run in
    parallel, one process per core. Wall-clock trials then run one at a time, so that they do not slow each other down.
    So do trials whose task has loading processes, which would all share the one core of a pool process. Trials with
    callbacks bypass the cache and run in this process.

    Args:
        trials: The runs to execute.
        cache: Folder to read finished runs from and to store new ones in. Results then lack the model and trace events.

    Raises:
        ArgumentError: If a trial cannot be cached. No trial has run at that point.
        DataError: If an evaluation fails. The trials that finished earlier stay cached.
    """
    if cache is None:
        for index, trial in enumerate(trials):
            yield index, trial.run()
        return

    hasher = TrialHasher()
    paths = [cache_path(trial, cache, hasher) for trial in trials]
    pending = {}
    for index, path in enumerate(paths):
        if path is None:
            warn(
                f"cache= has no effect on runs with {trials[index].callbacks[0]}=, because a cached run would not call "
                "it. These runs are repeated each time, one after another."
            )
            yield index, trials[index].run()
        elif path.exists():
            yield index, read(path)
        else:
            pending[index] = path

    if pending:  # A complete cache may be read-only.
        try:
            Path(cache).mkdir(parents=True, exist_ok=True)
            tempfile.TemporaryFile(dir=cache).close()
        except OSError as error:
            raise DataError(
                f"cache='{cache}' cannot be written to ({error.strerror}). Choose another folder."
            ) from None

    pooled = {index: trials[index] for index in pending if _needs_one_core(trials[index])}
    for index, entry in _compute_in_processes(pooled, hasher):
        yield index, _store(pending.pop(index), entry)

    for index, path in pending.items():
        yield index, _store(path, compute_entry(trials[index]))


def run_groups[Key](
    groups: Mapping[Key, Sequence[Trial]],
    cache: str | Path | None,
    on_run_end: Callable[[], object] = lambda: None,
    summarize: Callable[[Outcome], Any] = lambda outcome: outcome,
) -> dict[Key, list[Any]]:
    """Run groups of trials with `run_all`, and return their outcomes under the same keys, without training state.

    Args:
        groups: The runs to execute. The groups take turns, so that a change in machine load affects all of them.
        cache: Folder for finished runs.
        on_run_end: Callback invoked after each run.
        summarize: Function that returns what to keep of an outcome, so that its model can be freed.
    """
    order = sorted(((key, k) for key, trials in groups.items() for k in range(len(trials))), key=itemgetter(1))
    kept = {key: [None] * len(trials) for key, trials in groups.items()}
    for index, outcome in run_all([groups[key][k] for key, k in order], cache):
        if not isinstance(outcome, Diverged):
            release_state(outcome)
        key, k = order[index]
        kept[key][k] = summarize(outcome)
        on_run_end()
    return kept


def _store(path: Path, entry: dict[str, Any]) -> Outcome:
    """Cache a finished run if the disk allows it, and return its outcome as `read` would."""
    try:
        write(path, entry)
    except OSError as error:
        warn(f"Finished runs cannot be cached in {path.parent} ({error.strerror}), so the next call repeats them.")
    return _parse_entry(json.dumps(entry, allow_nan=False))


def cache_path(trial: Trial, cache: str | Path | None, hasher: TrialHasher) -> Path | None:
    """Return the file of a trial's cache entry, or None if the trial does not use a cache."""
    return None if cache is None or trial.callbacks else Path(cache) / f"{hasher.key(trial)}.json"


def _needs_one_core(trial: Trial) -> bool:
    """Return whether a trial runs on the virtual clock and starts no loading processes."""
    has_loading_processes = any(rows._worker_options is not None for rows in (trial.task.train, trial.task.test))
    return isinstance(trial.engine, Virtual) and not has_loading_processes


def _compute_in_processes(trials: dict[int, Trial], hasher: TrialHasher) -> Iterator[tuple[int, dict[str, Any]]]:
    """Run trials in a process pool and yield ``(index, cache entry)``.

    Trials that do not arrive there intact are left to the caller. For example, a new process does not see
    assignments to the variables of an imported module, and it imports the latest version of an edited file.
    """
    if not trials:
        return
    with make_temporary_folder() as folder:
        path = Path(folder) / "trials.pt"  # One file for all trials, which usually share their data.
        try:
            save_for_pool(trials, path)
        except Exception as error:
            _warn_sequential(f"{type(error).__name__}: {error}")
            return

        indices = list(trials)
        jobs = [(path, index, hasher.hash(trials[index])) for index in indices]
        for job, entry in map_in_processes(_run_job, jobs):
            if isinstance(entry, str):
                _warn_sequential(entry)
                continue
            if "result" in entry:  # A pool process is pinned to one core, so it reports the wrong core count.
                entry["result"]["settings"]["machine"] = machine_info()
            yield indices[job], entry


def _warn_sequential(reason: str) -> None:
    warn(f"Runs that cannot be copied to another process execute one after another ({reason}).")


def _run_job(job: tuple[Path, int, str]) -> dict[str, Any] | str:
    """Run a trial in a pool process, and return its cache entry or the reason why it cannot run here."""
    path, index, expected_hash = job
    try:
        trials, hasher = _load_trials(path)
        with warnings.catch_warnings(record=True):  # The run repeats the warnings of building the model.
            if hasher.hash(trials[index]) != expected_hash:
                return "their code or global variables differ there"
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return compute_entry(trials[index])


@lru_cache(maxsize=1)
def _load_trials(path: Path) -> tuple[dict[int, Trial], TrialHasher]:
    return load_in_pool(path), TrialHasher()


_RECORDING_LOCK = threading.RLock()  # Recording replaces state of the whole process, so threads must take turns.


def compute_entry(trial: Trial) -> dict[str, Any]:
    """Run a `Trial` and return its cache entry: its description, its warnings, and its result or divergence message."""
    with _RECORDING_LOCK, warnings.catch_warnings(record=True) as caught:
        for category in (UserWarning, RuntimeWarning):  # The user's filters apply when the entry is read.
            warnings.simplefilter("default", category)
        outcome = trial.run()

    entry = {
        "run": replace_non_finite(trial.describe()),
        "warnings": {str(warning.message): warning.category.__name__ for warning in caught},
    }
    if isinstance(outcome, Diverged):
        return {**entry, "diverged": str(outcome)}
    release_state(outcome)
    return {**entry, "result": outcome.to_dict()}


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
    """Load the outcome of a run from a cache entry, and issue the run's warnings again.

    Raises:
        DataError: If the file is missing or corrupt.
    """
    try:
        return _parse_entry(path.read_text(encoding="utf-8"))
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise DataError(
            f"The cached run {path} cannot be read ({type(error).__name__}: {error}). Delete it to repeat the run."
        ) from None


def _parse_entry(text: str) -> Outcome:
    entry = json.loads(text)
    outcome = Diverged(entry["diverged"]) if "diverged" in entry else Result.from_dict(entry["result"])
    for message, category in entry.get("warnings", {}).items():
        warn(message, WARNING_CATEGORIES.get(category, UserWarning))
    return outcome
