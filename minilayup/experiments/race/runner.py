"""The main job: five methods, same model, same initial weights, same number of samples, side by side on real data.

Fair by construction: each method's learning rate comes from one grid by one rule (the smallest within one standard
error of the best mean final accuracy, over seeds that are not used in the race), found by ``bench/tune_race.py`` and
stored in ``data/results/race_rates.json``.
"""

from __future__ import annotations

import itertools
import json
import sys
import time
from collections.abc import Callable, Sequence
from multiprocessing import get_all_start_methods
from typing import Any

from ...data.datasets import shipped_folder
from ...errors import ArgumentError, DataError, choose, positive_int
from ...methods import PDASGD, SGD, Hogwild, LayUp, Method, SyncSGD
from ...rules import SGD as SGDRule
from ...rules import Rule, WarmUp
from ...run import Diverged
from ...runtime.engines.devices import check_devices
from ...runtime.engines.in_process import Threads, Virtual
from ...runtime.results.result import machine
from ...tasks import fashion_mnist
from ...train import ENGINES
from ..comparison import Comparison, in_digits
from ..findings import SLOWDOWN
from ..sweep import Sweep, sweep
from ..trials import Outcome

TARGET = 0.80
WARM_UP = 2_000  # samples, for all: right after initialisation stale gradients do most harm
RATES = "results/race_rates.json"


def default_workers() -> int:
    """As many workers as a race is tuned for and this machine has cores: 2 or 4."""
    return 4 if machine()["cores"] >= 4 else 2


def suiting_engine(model: str, device: str = "cpu") -> str:
    """ "processes" for models whose layers are so small that threads would take turns in Python; else "threads".

    Threads, too, where there is a GPU, no interpreter lock, or no way to start processes from a clean one (Windows).
    """
    small = "mlp" in model and device == "cpu" and getattr(sys, "_is_gil_enabled", lambda: True)()
    return "processes" if small and "forkserver" in get_all_start_methods() else "threads"


def contestants(workers: int) -> dict[str, Method]:
    """The five methods with ``workers`` threads each (SGD has one).

    PD-ASGD runs without slack, its most stable setting: with one waiting place its staleness reaches 2 and halves the
    learning rate it bears.
    """
    if positive_int("workers", workers) < 2:
        raise ArgumentError("a race needs workers >= 2: with one, every method is SGD")
    return {
        "SGD": SGD(),
        "SyncSGD": SyncSGD(workers),
        "Hogwild!": Hogwild(workers),
        f"PD-ASGD 1F:{workers - 1}B": PDASGD(forward=1, backward=workers - 1, slack=0),
        "LayUp": LayUp(workers),
    }


def tuned_rates(workers: int, condition: str) -> tuple[dict[str, Rule], str]:
    """The stored learning rate of each contestant, and a sentence that says where it comes from.

    Args:
        condition: "equal" or "slowed".
    """
    path = shipped_folder() / RATES
    try:
        stored = json.loads(path.read_text(encoding="utf-8"))
        tuned_for = min(map(int, stored["workers"]), key=lambda n: (abs(n - workers), n))
        rates = list(stored["workers"][str(tuned_for)][condition]["rates"].values())
    except (OSError, ValueError, KeyError) as error:
        raise DataError(
            f"the tuned learning rates cannot be read from {path} ({error}): run bench/tune_race.py"
        ) from None
    grid = ", ".join(f"{rate:g}" for rate in stored["grid"])
    words = f"Learning rates: {stored['rule']}; grid {grid}, seeds {stored['seeds']}, {condition} workers"
    words += f", model {stored['model']}, {stored['samples']:,} samples"
    if tuned_for != workers:
        words += f"; tuned for {tuned_for} workers, not for {workers}"
    return dict(zip(contestants(workers), (SGDRule(lr=rate) for rate in rates))), words + "."


def run_race(
    race: Sweep,
    *,
    workers: int = 2,
    model: str = "cnn",
    samples: int = 16_000,
    seeds: int = 3,
    engine: str | Threads | Virtual = "threads",
    devices: Sequence[str] | None = None,
    equal_rate: float | None = None,
    first: Callable[[], object] = lambda: None,
    finished: Callable[[Comparison], None] = lambda comparison: None,
    say: Callable[[str], object] = lambda line: None,
) -> None:
    """Fill ``race`` run by run: all workers equal, then one slow.

    Args:
        devices: as in `minilayup.compare`.
        equal_rate: one learning rate for all instead of the tuned ones: then synchronous SGD looks worse than it is,
            since N workers make N times fewer updates from the same samples.
        first: called when all arguments have been checked, before anything runs.
        finished: called with each condition's comparison when it is complete.
        say: told in a line what is about to run, and as each run ends what came of it.
    """
    positive_int("samples", samples)
    kind = choose("engine", engine, ENGINES) if isinstance(engine, str) else str(engine)
    task = fashion_mnist(model=model)
    methods = contestants(workers)
    conditions: dict[str, dict[str, Any]] = {}
    for condition, slow in (("equal", {}), ("slowed", {workers - 1: SLOWDOWN})):
        if equal_rate is None:
            rules, words = tuned_rates(workers, condition)
        else:
            rules = {name: SGDRule(lr=equal_rate) for name in methods}
            words = f"One learning rate for all, {equal_rate:g}, by request: not tuned for any method."
        words += f" Warm-up over {WARM_UP:,} samples."
        speed = "all workers equally fast" if not slow else f"thread {workers - 1} is {SLOWDOWN:g} times slower"
        comparison = Comparison(f"{task.name}: {speed}", {}, TARGET, notes=[words])
        conditions[condition] = {"rule": rules, "slow": slow, "into": comparison}
    runs = len(methods) * len(conditions) * positive_int("seeds", seeds)
    check_devices(devices, virtual=kind.lower().startswith("virtual"), threads=workers)
    first()
    times = "once" if seeds == 1 else f"{seeds} times"
    say(f"{len(methods)} methods learn {task.name} from {samples:,} samples, {times} each: first with {workers} equal "
        f"workers, then with one {SLOWDOWN:g} times slower. {runs} runs, engine {kind}.")  # fmt: skip
    # Without a terminal what is said of each run is enough.
    sweep(task, methods, conditions, into=race, finished=finished, target=TARGET, samples=samples, seeds=seeds,
          schedule=WarmUp(WARM_UP), engine=engine, devices=devices, done=lines(runs, say),
          progress=sys.stderr.isatty())  # fmt: skip


def lines(runs: int, say: Callable[[str], object]) -> Callable[[str, Outcome], None]:
    """What `compare` calls as each run ends: it says what came of it, and how long the others will take."""
    begun, numbers = time.monotonic(), itertools.count(1)

    def done(name: str, outcome: Outcome) -> None:
        number = next(numbers)
        left = (time.monotonic() - begun) / number * (runs - number)
        if isinstance(outcome, Diverged):
            found = "diverged"
        else:
            found = f"{outcome.metric} {outcome.score:.1%} after {in_digits([outcome.seconds])} {outcome.unit}"
        rest = f"; about {left / 60:.0f} min left" if left >= 60 else f"; about {left:.0f} s left" if left else ""
        say(f"{number:>3} of {runs}  {name}: {found}{rest}")

    return done
