"""Time-to-accuracy benchmarks of LayUp against DDP. Unlike throughput, they account for convergence.

They train on the bundled Fashion-MNIST subset with one process per worker. Both methods are tuned on the same grid of
learning rates, with a seed that the comparison does not use.
"""

import itertools
import math
from functools import partial

from ... import rules
from ...methods import DDP, LayUp, Method
from ...runtime.run import Diverged
from ...tasks import Task, fashion_mnist
from ..trials import Trial
from .timing import BenchmarkResult, Timed, alternate, describe_workers, divide

GRID = (0.05, 0.1, 0.2, 0.4)
TUNING_SEED = 100
SEEDS = 3
TARGET = 0.80
SAMPLES = 24_000
EVALUATIONS = 24
BATCH_SIZE = 64
BOUNDS = {1.0: 1.32, 4.0: 2.0, 10.0: 4.0}  # Minimum speedup, by the straggler's slowdown factor.


def time_to_target(task: Task, method: Method, lr: float, seed: int, slow: float) -> float:
    """Return the wall-clock seconds until the averaged model reaches the accuracy `TARGET`, or else infinity."""
    options = {
        "samples": SAMPLES,
        "batch_size": BATCH_SIZE,
        "rule": rules.SGD(lr=lr),
        "schedule": rules.WarmUp(SAMPLES // 12),
        "engine": "processes",
        "slow": {0: slow},
        "seed": seed,
        "trace": False,
        "evaluate_every": SAMPLES // EVALUATIONS,
    }
    outcome = Trial(task, method, options).run()
    return math.inf if isinstance(outcome, Diverged) else outcome.to_target(TARGET)


def measure_time_to_accuracy(pairs: int, slow: float = 1.0) -> BenchmarkResult:
    """Measure DDP's time to the target accuracy divided by LayUp's, with worker 0 slowed down by ``slow``.

    Each pair of runs uses a different seed.
    """
    task = fashion_mnist("cnn")
    rates = {}

    def tune(name: str, method: Method) -> Timed:
        """Choose a method's learning rate, and return a workload that trains with the next seed in each call."""
        run = partial(time_to_target, task, method, slow=slow)
        rates[name] = min(GRID, key=lambda lr: run(lr, TUNING_SEED))
        seeds = itertools.count()
        return lambda: run(rates[name], next(seeds))

    layup = tune("LayUp", LayUp(2))
    ddp = tune("DDP", DDP(2))
    speedups = divide(*alternate([ddp, layup], min(pairs, SEEDS)))

    chosen = " and ".join(f"{name} {rate:g}" for name, rate in rates.items())
    description = (
        f"seconds to {TARGET:.0%}, CNN, {describe_workers(slow)}: DDP / LayUp; learning rates {chosen} from {GRID}"
    )
    return BenchmarkResult.of(description, speedups, BOUNDS[slow], ">=")
