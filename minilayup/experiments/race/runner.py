"""The main `minilayup race` comparison: five methods on Fashion-MNIST, with equal initial weights and sample budgets.

Every method has had the same tuning budget for its learning rate, momentum and main parameter, on seeds that the race
does not use. ``bench/tune_race.py`` runs this search and writes ``data/results/race_rates.json``.
"""

import math
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from multiprocessing import get_all_start_methods
from typing import Any, Literal

from ...core.gpu import is_gpu
from ...data.datasets import shipped_folder
from ...display.json_output import machine_info
from ...display.progress import progress_bar
from ...errors import ArgumentError, choose, positive_int
from ...methods import PDASGD, SGD, Hogwild, LayUp, Method, SyncSGD
from ...rules import SGD as SGDRule
from ...rules import Cosine, WarmUp
from ...runtime.run import Diverged
from ...tasks import fashion_mnist
from ...trainer.config.devices import check_devices
from ...trainer.results.result import MissingModel
from ...trainer.train import ENGINES
from ..compare import record_outcome, trial
from ..comparison import Comparison, format_count, format_times
from ..offload import release_state
from ..options import check_trial, show_warnings_once
from ..sweep import Sweep
from ..trials import Outcome, Trial
from .tuned import read_tuned
from .verdict import SLOWDOWN, label_method

TARGET = 0.80
SEEDS = 13  # They find a 25% lead two times in three, even if one method is three times as erratic as the others.
WHOLE_SEEDS = 2  # Their runs continue past the target, for the learning curves and the final accuracy.
STOPPED_COST = 0.4  # Of a run that stops at the target, relative to a whole run. It estimates the time left.
EVALUATE_EVERY = 1_600  # Samples. No run reaches the target that early, within the warm-up.
WARM_UP = 2_000  # Samples, for all methods. Stale gradients do the most harm right after initialization.
RATES = "results/race_rates.json"
METHODS_NOTE = (
    "LayUp averages two-way in every batch (probability=1.0). F and B count the forward and backward threads of "
    "PD-ASGD, which has at least three. Its straggler is a backward thread."
)

RunKey = tuple[str, str, int]  # The condition, the method and the seed.


def default_workers() -> int:
    """Return the default worker count of `minilayup race`: 4 with at least four cores, otherwise 2."""
    return 4 if machine_info()["cores"] >= 4 else 2


def default_engine(model: str, device: str = "cpu") -> str:
    """Return "processes" for MLPs, whose small layers make threads contend for the GIL, and "threads" otherwise.

    MLPs also use threads on a GPU, on free-threaded Python and on platforms without a fork server (Windows).
    """
    has_gil = sys._is_gil_enabled()
    is_gil_bound = "mlp" in model and device == "cpu" and has_gil
    return "processes" if is_gil_bound and "forkserver" in get_all_start_methods() else "threads"


def contestants(workers: int) -> dict[str, Method]:
    """Return the five methods of `minilayup race` by name, untuned.

    All but SGD use ``workers`` threads. PD-ASGD uses at least three, to have more backward than forward threads.
    """
    if positive_int("workers", workers) < 2:
        raise ArgumentError(f"workers={workers} makes every method in the race plain SGD. Use at least 2 workers.")
    backward = max(2, workers - 1)
    return {
        "SGD": SGD(),
        "SyncSGD": SyncSGD(workers),
        "Hogwild!": Hogwild(workers),
        f"PD-ASGD 1F:{backward}B": PDASGD(forward=1, backward=backward, slack=0),
        "LayUp": LayUp(workers, probability=1.0),
    }


def make_schedule(samples: int) -> WarmUp:
    """Return the schedule of a race of ``samples`` samples. Its decay shortens the time at an unstable rate."""
    return WarmUp(WARM_UP, then=Cosine(max(1, samples - WARM_UP)))


def run_race(
    race: Sweep,
    *,
    workers: int = 2,
    model: str = "cnn",
    samples: int = 16_000,
    seeds: int = SEEDS,
    whole_seeds: int = WHOLE_SEEDS,
    engine: str = "threads",
    devices: Sequence[str] | None = None,
    equal_rate: float | None = None,
    cuda_graphs: bool | Literal["auto"] = "auto",
    first: Callable[[], object] = lambda: None,
    say: Callable[[str], object] = lambda line: None,
) -> None:
    """Train the five methods of `minilayup race`, first without and then with a straggler.

    Args:
        race: The sweep to fill in place, so that finished runs survive an interrupt.
        workers: Threads per method.
        model: Name of a Fashion-MNIST model.
        samples: Training samples of a whole run.
        seeds: Runs per method and condition.
        whole_seeds: How many of those are whole runs. The others stop at the target.
        engine: Engine name, as in `minilayup.train`.
        devices: Devices to train on, as in `minilayup.compare`.
        equal_rate: One learning rate for all methods instead of the tuned rates. This handicaps synchronous SGD, which
            makes N times fewer updates from the same samples with N workers.
        cuda_graphs: Whether to replay the passes from CUDA graphs. With "auto", a race on GPUs does so unless one of
            the methods cannot.
        first: Callback invoked after argument validation and before the first run.
        say: Function that prints a line: first an overview of the runs, then the outcome of each run.
    """
    positive_int("samples", samples)
    choose("engine", engine, ENGINES)
    task = fashion_mnist(model=model)
    methods = contestants(workers)

    resolved = check_devices(devices, virtual=engine == "virtual", threads=workers)
    options: dict[str, Any] = {
        "samples": samples,
        "schedule": make_schedule(samples),
        "engine": engine,
        "devices": list(map(str, resolved)),
        "evaluate_every": min(EVALUATE_EVERY, max(1, samples // 10)),
        "score_worker0": False,
        "cuda_graphs": cuda_graphs,
    }
    race.notes.append(METHODS_NOTE)
    if positive_int("seeds", seeds) > whole_seeds:
        race.notes.append(
            f"The runs of the first {format_count(whole_seeds, 'seed')} train on all {samples:,} samples, and give the "
            "learning curves and the final accuracy. The others stop at the target."
        )
    if is_gpu(resolved[0]):
        options |= {"layers": "block", "trace": False}
        race.notes.append(
            "On GPUs, all methods run with layers='block' and trace=False, which takes the least host time. "
            "Staleness, waiting and timelines are therefore not recorded."
        )

    comparisons = {}
    trials: dict[RunKey, Trial] = {}
    for condition, slow in (("equal", {}), ("slowed", {workers - 1: SLOWDOWN})):
        if equal_rate is None:
            tuned, note = read_tuned(shipped_folder() / RATES, methods, workers, condition)
        else:
            tuned = {name: (method, SGDRule(lr=equal_rate)) for name, method in methods.items()}
            note = f"All methods use the requested learning rate {equal_rate:g} without momentum, which was not tuned."
        note += f" The warm-up lasts {WARM_UP:,} samples, and a cosine decay follows."
        # The title is the only label of a condition in results.json, so scripts may depend on its wording.
        speeds = f"thread {workers - 1} is {SLOWDOWN:g} times slower" if slow else "all workers equally fast"
        comparisons[condition] = Comparison(f"{task.name}: {speeds}", {name: [] for name in methods}, TARGET, [note])
        for seed in range(seeds):  # The methods take turns, so that a change in machine load affects all of them.
            target = None if seed < whole_seeds else TARGET
            for name, (method, rule) in tuned.items():
                if (condition, name) != ("slowed", "SGD"):
                    run_options = {**options, "rule": rule, "slow": slow, "seed": seed, "target": target}
                    trials[condition, name, seed] = trial(task, method, **run_options)

    with show_warnings_once():
        first_trials = {name: trials["equal", name, 0] for name in methods}
        if not is_gpu(resolved[0]):
            _check_trials(first_trials, cuda_graphs)
        else:
            has_graphs, note = _choose_graphs(first_trials, cuda_graphs)
            race.notes.append(note)
            trials = {key: _set_graphs(each, has_graphs and cuda_graphs) for key, each in trials.items()}
        first()
        say(
            f"{len(trials)} runs of up to {samples:,} samples: {len(methods)} methods with "
            f"{format_count(seeds, 'seed')} each, first without and then with a straggler ({SLOWDOWN:g} times slower)."
        )
        _run_trials(race, comparisons, trials, say)


def _set_graphs(each: Trial, cuda_graphs: bool | str) -> Trial:
    return replace(each, options={**each.options, "cuda_graphs": cuda_graphs})


def _check_trials(trials: Mapping[str, Trial], cuda_graphs: bool | str) -> None:
    for name, each in trials.items():
        check_trial(_set_graphs(each, cuda_graphs), name)


def _choose_graphs(trials: Mapping[str, Trial], cuda_graphs: bool | str) -> tuple[bool, str]:
    """Check one trial per method on GPUs, and return whether the race uses CUDA graphs and a note that says so."""
    cause = ""
    if cuda_graphs:
        try:
            _check_trials(trials, True)
            return True, "All methods replay their passes from CUDA graphs."
        except ArgumentError as error:
            if cuda_graphs != "auto":
                raise
            cause = f" One of them cannot use graphs. {error}"
    _check_trials(trials, False)
    return False, f"All methods run without CUDA graphs.{cause}"


def _run_trials(
    race: Sweep, comparisons: Mapping[str, Comparison], trials: Mapping[RunKey, Trial], say: Callable[[str], object]
) -> None:
    """Run a race's trials in order, record their outcomes, and print each with the estimated time until the end."""
    seeds = sorted({seed for _, _, seed in trials})
    costs = [1 if each.options["target"] is None else STOPPED_COST for each in trials.values()]
    start = time.monotonic()
    # In a log file, one line per run is enough.
    with closing(progress_bar(len(trials), "runs", "Race", sys.stderr.isatty())) as run_bar:
        for count, ((condition, name, seed), each) in enumerate(trials.items(), start=1):
            race.comparisons[condition] = comparisons[condition]
            outcome = each.run()
            if not isinstance(outcome, Diverged):  # A race has a hundred runs, and needs none of their weights.
                release_state(outcome)
                outcome = replace(outcome, model=MissingModel())
            for key in comparisons if name == "SGD" else [condition]:  # Single-worker SGD never has a straggler.
                record_outcome(comparisons[key], name, outcome, seed=seed, seed_order=seeds)

            seconds_left = (time.monotonic() - start) * sum(costs[count:]) / sum(costs[:count])
            line = f"{count:>3} of {len(trials)}  {label_method(name)}: {_describe_outcome(outcome)}"
            run_bar.update()
            with run_bar.external_write_mode():
                say(line + _format_time_left(seconds_left))


def _describe_outcome(outcome: Outcome) -> str:
    if isinstance(outcome, Diverged):
        return "diverged"
    seconds = outcome.to_target(TARGET)
    status = f"{TARGET:.0%} after {format_times([seconds])} {outcome.unit_label}"
    if math.isinf(seconds):
        status = f"missed {TARGET:.0%}"
    if outcome.settings["slow"]:
        status += " with a straggler"
    if outcome.settings["target"] is None:
        status += f", final accuracy {outcome.score:.1%}"
    return status


def _format_time_left(seconds: float) -> str:
    if seconds >= 60:
        return f"; about {seconds / 60:.0f} min left"
    return f"; about {seconds:.0f} s left" if seconds else ""
