"""The performance figures that samples/s cannot give: who is sooner at the same accuracy, LayUp or DDP?

On the shipped Fashion-MNIST, with a process for each worker.  Each method's learning rate is the best on one grid, at a
seed that the comparison does not use.
"""

from __future__ import annotations

import math

from ... import rules
from ...methods import DDP, LayUp, Method
from ...run import Diverged
from ...tasks import Task, fashion_mnist
from ...train import train
from .timing import Figure

GRID = (0.05, 0.1, 0.2, 0.4)
TUNING_SEED, SEEDS = 100, 3
TARGET = 0.80
SAMPLES, EVALUATIONS = 24_000, 24
ROWS = 64
BOUNDS = {1.0: 1.32, 4.0: 2.0, 10.0: 4.0}  # by how many times slower one worker is


def seconds(task: Task, method: Method, lr: float, seed: int, slow: float, tiny: bool) -> float:
    """Real seconds until the mean model has reached the target; infinity if it never does."""
    samples = 10 * ROWS if tiny else SAMPLES
    try:
        run = train(
            task,
            method,
            samples=samples,
            batch_size=ROWS,
            rule=rules.SGD(lr=lr),
            schedule=rules.WarmUp(samples // 12),
            engine="processes",
            slow={0: slow},
            seed=seed,
            trace=False,
            evaluate_every=samples // (2 if tiny else EVALUATIONS),
            progress=False,
        )
    except Diverged:
        return math.inf
    return run.seconds if tiny else run.to_target(TARGET)


def to_accuracy(pairs: int, tiny: bool = False, slow: float = 1.0) -> Figure:
    """Seconds to the target: DDP's over LayUp's, one pair a seed; worker 0 so many times slower."""
    task, methods = fashion_mnist("cnn"), {"LayUp": LayUp(2), "DDP": DDP(2)}
    rates = dict.fromkeys(methods, GRID[0])
    if not tiny:
        rates = {
            name: min(GRID, key=lambda lr: seconds(task, method, lr, TUNING_SEED, slow, tiny))
            for name, method in methods.items()
        }
    found = []
    for seed in range(min(pairs, SEEDS)):
        order = list(methods) if seed % 2 else list(reversed(methods))  # who goes first changes
        took = {name: seconds(task, methods[name], rates[name], seed, slow, tiny) for name in order}
        found.append(took["DDP"] / took["LayUp"])
    where = "2 processes" if slow == 1 else f"2 processes, one {slow:g} times slower"
    chosen = " and ".join(f"{name} {rate:g}" for name, rate in rates.items())
    what = f"seconds to {TARGET:.0%}, CNN, {where}: DDP / LayUp; learning rates {chosen} of {GRID}"
    name = "accuracy" if slow == 1 else f"accuracy-slow-{slow:g}"
    return Figure.of(name, what, found, BOUNDS[slow], ">=")
