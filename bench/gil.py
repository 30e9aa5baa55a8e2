"""Measure the thread methods with and without the GIL, for lesson 03: ``python3.15t bench/gil.py``.

Writes data/results/gil.json in about five minutes. Needs a free-threaded Python and two idle cores.

The same interpreter runs once with ``PYTHON_GIL=1`` and once with ``PYTHON_GIL=0``, so that only the GIL differs. The
two take turns in short runs, so that background load affects both. Each PyTorch operator uses one core.
"""

import math
import os
import sys
import sysconfig
from concurrent.futures import ProcessPoolExecutor
from functools import cache, partial
from multiprocessing import get_context
from pathlib import Path

import torch

import minilayup as lu
from minilayup.display.json_output import format_json, machine_info, round_floats
from minilayup.experiments.benchmarks.timing import alternate, divide, train_steps
from minilayup.experiments.significance import estimate_mean

PATH = Path(__file__).parents[1] / "data" / "results" / "gil.json"
ROUNDS = 25
BATCH_SIZE = 64
BATCHES = {"small-mlp": 250, "cnn": 40}
METHODS = {
    "sgd": lu.SGD(),  # The control: one thread has nothing to gain.
    "sync": lu.SyncSGD(2),
    "hogwild": lu.Hogwild(2),
    "pd_asgd": lu.PDASGD(1, 2),
    "layup": lu.LayUp(2, probability=1.0),
}

get_task = cache(lu.tasks.fashion_mnist)


def train(model: str, method: str) -> float:
    """Train in this process, and return the samples per second."""
    torch.set_num_threads(1)
    return train_steps(get_task(model), METHODS[method], BATCHES[model], BATCH_SIZE, lr=0.01).samples_per_second


def train_in(interpreter: ProcessPoolExecutor, model: str, method: str) -> float:
    """Call `train` in another process."""
    return interpreter.submit(train, model, method).result()


def start_interpreter(has_gil: bool) -> ProcessPoolExecutor:
    """Start a process with or without the GIL."""
    os.environ["PYTHON_GIL"] = str(int(has_gil))
    interpreter = ProcessPoolExecutor(1, get_context("spawn"))
    if interpreter.submit(sys._is_gil_enabled).result() != has_gil:
        sys.exit("PYTHON_GIL had no effect. Run the script without -X gil.")
    return interpreter


def estimate_ratio(numerators: list[float], denominators: list[float]) -> dict[str, float]:
    """Return the geometric mean of the paired ratios, with its 95% interval."""
    logs = list(map(math.log, divide(numerators, denominators)))
    return dict(zip(("mean", "low", "high"), map(math.exp, estimate_mean(logs))))


def measure(model: str, interpreters: list[ProcessPoolExecutor]) -> dict[str, object]:
    """Return each method's speedups over single-worker SGD with the GIL, and its gain from disabling the GIL."""
    workloads = [partial(train_in, interpreter, model, method) for method in METHODS for interpreter in interpreters]
    alternate(workloads, rounds=1)  # A warm-up.
    throughputs = alternate(workloads, ROUNDS)
    single = throughputs[0]
    return {
        method: {
            "with_gil": estimate_ratio(with_gil, single),
            "without_gil": estimate_ratio(without_gil, single),
            "gain": estimate_ratio(without_gil, with_gil),
        }
        for method, with_gil, without_gil in zip(METHODS, throughputs[::2], throughputs[1::2])
    }


if __name__ == "__main__":
    if not sysconfig.get_config_var("Py_GIL_DISABLED"):
        sys.exit("This Python cannot disable the GIL. Run the script with a free-threaded build, such as python3.15t.")
    results = {"machine": machine_info(), "rounds": ROUNDS, "batch_size": BATCH_SIZE, "batches": BATCHES}
    with start_interpreter(has_gil=True) as first, start_interpreter(has_gil=False) as second:
        results |= {model: measure(model, [first, second]) for model in BATCHES}
    PATH.write_text(format_json(round_floats(results)), encoding="utf-8")
    print(f"Wrote {PATH}")
