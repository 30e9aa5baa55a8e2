"""The main `minilayup race` comparison: five methods on Fashion-MNIST, with equal initial weights and sample budgets.

Every method has had the same tuning budget for its learning rate, momentum and main parameter, on seeds that the race
does not use. ``bench/tune_race.py`` runs this search and writes ``data/results/race_rates.json``.
"""

import itertools
import math
import sys
import time
from collections.abc import Callable, Sequence
from multiprocessing import get_all_start_methods
from typing import Any

from ...core.gpu import is_gpu
from ...data.datasets import shipped_folder
from ...display.json_output import machine_info
from ...errors import ArgumentError, choose, positive_int
from ...methods import PDASGD, SGD, Hogwild, LayUp, Method, SyncSGD
from ...rules import SGD as SGDRule
from ...rules import Cosine, WarmUp
from ...runtime.run import Diverged
from ...tasks import fashion_mnist
from ...trainer.config.devices import check_devices
from ...trainer.train import ENGINES
from ..comparison import Comparison, format_count, format_times
from ..findings import SLOWDOWN, label_method
from ..sweep import Sweep, sweep
from ..trials import Outcome
from .tuned import read_tuned

TARGET = 0.80
WARM_UP = 2_000  # Samples, for all methods. Stale gradients do the most harm right after initialization.
RATES = "results/race_rates.json"
METHODS_NOTE = (
    "LayUp averages two-way in every batch (probability=1.0). F and B count the forward and backward threads of "
    "PD-ASGD, which has at least three. Its straggler is a backward thread."
)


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
    seeds: int = 3,
    engine: str = "threads",
    devices: Sequence[str] | None = None,
    equal_rate: float | None = None,
    first: Callable[[], object] = lambda: None,
    say: Callable[[str], object] = lambda line: None,
) -> None:
    """Train the five methods of `minilayup race`, first without and then with a straggler.

    Args:
        race: The sweep to fill in place, so that finished runs survive an interrupt.
        workers: Threads per method.
        model: Name of a Fashion-MNIST model.
        samples: Training samples per run.
        seeds: Runs per method and condition.
        engine: Engine name, as in `minilayup.train`.
        devices: Devices to train on, as in `minilayup.compare`.
        equal_rate: One learning rate for all methods instead of the tuned rates. This handicaps synchronous SGD, which
            makes N times fewer updates from the same samples with N workers.
        first: Callback invoked after argument validation and before the first run.
        say: Function that prints a line: first an overview of the runs, then the outcome of each run.
    """
    positive_int("samples", samples)
    choose("engine", engine, ENGINES)
    task = fashion_mnist(model=model)
    methods = contestants(workers)

    conditions: dict[str, dict[str, Any]] = {}
    for condition, slow in (("equal", {}), ("slowed", {workers - 1: SLOWDOWN})):
        if equal_rate is None:
            tuned, note = read_tuned(shipped_folder() / RATES, methods, workers, condition)
        else:
            tuned = {name: (method, SGDRule(lr=equal_rate)) for name, method in methods.items()}
            note = f"All methods use the requested learning rate {equal_rate:g} without momentum, which was not tuned."
        note += f" The warm-up lasts {WARM_UP:,} samples, and a cosine decay follows."
        # The title is the only label of a condition in results.json, so scripts may depend on its wording.
        speeds = f"thread {workers - 1} is {SLOWDOWN:g} times slower" if slow else "all workers equally fast"
        comparison = Comparison(f"{task.name}: {speeds}", results={}, target=TARGET, notes=[note])
        conditions[condition] = {
            "methods": {name: method for name, (method, _) in tuned.items()},
            "rule": {name: rule for name, (_, rule) in tuned.items()},
            "slow": slow,
            "into": comparison,
        }

    runs = len(methods) * len(conditions) * positive_int("seeds", seeds)
    resolved = check_devices(devices, virtual=engine == "virtual", threads=workers)
    race.notes.append(METHODS_NOTE)
    options: dict[str, Any] = {}
    if is_gpu(resolved[0]):
        options = {"layers": "block", "trace": False}
        race.notes.append(
            "On GPUs, all methods run with layers='block' and trace=False, which takes the least host time. "
            "Staleness, waiting and timelines are therefore not recorded."
        )

    first()
    say(
        f"{runs} runs of {samples:,} samples: {len(methods)} methods with {format_count(seeds, 'seed')} each, first "
        f"without and then with a straggler ({SLOWDOWN:g} times slower)."
    )
    sweep(
        task,
        methods,
        conditions,
        into=race,
        target=TARGET,
        samples=samples,
        seeds=seeds,
        schedule=make_schedule(samples),
        engine=engine,
        devices=devices,
        done=make_run_logger(runs, say),
        progress=sys.stderr.isatty(),  # In a log file, one line per run is enough.
        **options,
    )


def make_run_logger(runs: int, echo: Callable[[str], object]) -> Callable[[str, Outcome], None]:
    """Return a callback for `compare` that prints each run's outcome and the estimated time until all ``runs`` end."""
    start = time.monotonic()
    counter = itertools.count(1)

    def on_run_end(name: str, outcome: Outcome) -> None:
        count = next(counter)
        if isinstance(outcome, Diverged):
            status = "diverged"
        else:
            seconds = outcome.to_target(TARGET)
            status = f"{TARGET:.0%} after {format_times([seconds])} {outcome.unit_label}"
            if math.isinf(seconds):
                status = f"missed {TARGET:.0%}"
            if outcome.settings["slow"]:
                status += " with a straggler"
            status += f", final accuracy {outcome.score:.1%}"

        remaining = (time.monotonic() - start) / count * (runs - count)
        if remaining >= 60:
            status += f"; about {remaining / 60:.0f} min left"
        elif remaining:
            status += f"; about {remaining:.0f} s left"
        echo(f"{count:>3} of {runs}  {label_method(name)}: {status}")

    return on_run_end
