"""Tune the learning rates of the race preview on one grid, with seeds that the preview does not use.

    python bench/tune_opening.py

Takes about three minutes on one core and prints the values for minilayup/experiments/race/preview.py. It selects the
smallest learning rate whose time to target (geometric mean over seeds) is within 5% of the best.
"""

import math
import statistics

import minilayup as lu
from minilayup.experiments.findings import CONDITION_LABELS
from minilayup.experiments.race import preview

GRID = [0.05, 0.1, 0.2, 0.4]
SEEDS = [100, 101, 102, 103]


def main() -> None:
    task = lu.tasks.fashion_mnist(preview.MODEL)
    for name, (method, _) in preview.contestants().items():
        for condition in CONDITION_LABELS:
            times = {}
            for lr in GRID:
                runs = [preview.make_trial(task, method, lr, condition, seed).run() for seed in SEEDS]
                durations = [
                    math.inf if isinstance(run, lu.Diverged) else run.to_target(preview.TARGET) for run in runs
                ]
                times[lr] = math.exp(statistics.fmean(map(math.log, durations)))
            rate = min(lr for lr in GRID if times[lr] <= 1.05 * min(times.values()))
            details = ", ".join(f"{lr:g}: {seconds:.0f}" for lr, seconds in times.items())
            print(f"{name}, {condition}: {rate:g}  (virtual s at {details})", flush=True)


if __name__ == "__main__":
    main()
