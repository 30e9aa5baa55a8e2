"""Run the 2x2 ablation of PD-ASGD with 3 and 12 threads on the virtual clock.

    python bench/lessons/lesson_07.py [--quick]

Writes data/results/lesson07.json in about 6 minutes on one core.
``--quick`` writes a reduced run to the current directory (one minute, one seed, fewer bisection steps).
"""

import sys

import rates
import torch
from store import write

from minilayup.course import small_task


def main(quick: bool) -> None:
    torch.set_num_threads(1)
    seeds = [0] if quick else list(range(8))
    steps = 4 if quick else 7
    write("07", rates.run_ablation(small_task(), seeds, steps), quick)


if __name__ == "__main__":
    main("--quick" in sys.argv[1:])
