"""Find the learning rates of the race that the main job opens with: one grid, one rule, and other seeds.

    python bench/tune_opening.py        (about three minutes on one core; prints what study/opening.py has)

The rule: the smallest rate whose time to the target, a geometric mean over the seeds, is within 5% of the best.
"""

import math
import statistics

import minilayup as lu
from minilayup.experiments.race import preview as opening

GRID = [0.05, 0.1, 0.2, 0.4]
SEEDS = [100, 101, 102, 103]


def main() -> None:
    task = lu.tasks.fashion_mnist(opening.MODEL)
    for name, (method, _) in opening.contestants().items():
        for condition in opening.TITLES:
            times = {}
            for lr in GRID:
                runs = [opening.trial_of(task, method, lr, condition, seed).run() for seed in SEEDS]
                there = [math.inf if isinstance(run, lu.Diverged) else run.to_target(opening.TARGET) for run in runs]
                times[lr] = math.exp(statistics.fmean(map(math.log, there)))
            rate = min(lr for lr in GRID if times[lr] <= 1.05 * min(times.values()))
            found = ", ".join(f"{lr:g}: {seconds:.0f}" for lr, seconds in times.items())
            print(f"{name}, {condition}: {rate:g}  (virtual s at {found})", flush=True)


if __name__ == "__main__":
    main()
