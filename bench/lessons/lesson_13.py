"""Measurements for lesson 13: stationary variance, replica drift, and the bounds on bias and convergence.

Run ``python bench/lessons/lesson_13.py`` to write data/results/lesson13.json, in about two CPU minutes. With
``--quick``, it writes shorter runs to the current directory. All runs use the virtual clock.
"""

import math
import sys
from collections.abc import Sequence
from statistics import fmean
from typing import Any

import torch
from store import round_floats, summarize_seeds, write

import minilayup as lu
from minilayup import theory
from minilayup.course.resources import small_task
from minilayup.experiments.bias import gradient_bias, measure_sharpness

COORDINATES = 200
ETA = 0.1
DRIFT_ETA = 1e-3  # So small that the norm of the averaged model stays constant.
NETWORK_RATES = (0.002, 0.005, 0.02, 0.05)
BATCH_SIZE = 32


def train(task: lu.Task, method: lu.Method, batches: int, every: int, jitter: float, **options: Any) -> lu.Result:
    """Train on batches of one sample, with an evaluation after ``every`` batches."""
    options |= {"progress": False, "trace": False, "score_worker0": False, "engine": lu.Virtual(jitter=jitter)}
    return lu.train(task, method, samples=batches, batch_size=1, evaluate_every=every, **options)


def measure_variance(tau: int, batches: int) -> dict[str, float]:
    """Measure the stationary variance at constant staleness, for curvature 1 and noise 1."""
    task = lu.tasks.quadratic([1.0] * COORDINATES, noise=1.0, rows=20_000)
    method = lu.PDASGD(1, 1, slack=tau - 1, weights="stashed") if tau else lu.SGD()
    points = train(task, method, batches, every=15, jitter=0, lr=ETA).points[20:]
    return {
        "sde": theory.sde_variance(ETA, 1, 1, stale_noise=ETA * math.sqrt(tau)),
        "exact": theory.delayed_variance(ETA, 1, 1, tau),
        "run": fmean(2 * point.score / COORDINATES for point in points),
    }


def measure_drift(method: lu.LayUp | lu.LocalSGD, batches: int, jitter: float = 0.0) -> dict[str, float]:
    """Measure the drift per coordinate on a flat loss, in units of (eta sigma)^2."""
    task = lu.tasks.quadratic([0.0] * COORDINATES, noise=1.0, rows=20_000)
    if isinstance(method, lu.LayUp):
        points = train(task, method, batches, every=11, jitter=jitter, lr=DRIFT_ETA).points[30:-2]
        formula = theory.layup_drift(1, 1, method.workers, method.probability)
    else:  # Each evaluation precedes the averaging that may follow its step.
        points = train(task, method, batches, every=method.workers, jitter=jitter, lr=DRIFT_ETA).points[1:-1]
        formula = theory.local_sgd_drift(1, 1, method.workers, method.steps)

    mean_square = float(task.model().theta.detach().square().mean())
    return {"formula": formula, "run": fmean(point.drift for point in points) * mean_square / DRIFT_ETA**2}


def measure_bounds(eta: float, tau: int, steps: int, seeds: Sequence[int]) -> dict[str, float]:
    """Compare both bounds with stale SGD on a quadratic with 20 curvatures from 0.1 to 1, so that alpha is 1."""
    curvatures = torch.tensor(lu.tasks.EIGENVALUES, dtype=torch.float64)
    noise = 0.1
    biases, norms, mean_squares = [], [], []
    for seed in seeds:
        generator = torch.Generator().manual_seed(seed)
        path = [torch.ones_like(curvatures)] * (tau + 1)
        for xi in noise * torch.randn(steps, len(curvatures), dtype=torch.float64, generator=generator):
            fresh = curvatures * path[-1] + xi
            stale = curvatures * path[-1 - tau] + xi
            biases.append(float((stale - fresh).norm()))
            norms.append(float(fresh.norm()))
            mean_squares.append(float((curvatures * path[-1]).square().sum()))
            path.append(path[-1] - eta * stale)

    bias_bound = theory.bias_bound(max(norms), 1, eta, tau)
    gap = float(curvatures.sum()) / 2
    rate_bound = theory.convergence_bound(gap, 1, eta, steps, len(curvatures) * noise**2, bias_bound)
    return {
        "kappa": eta * tau,
        "bias": max(biases),
        "bias_bound": bias_bound,
        "mean_square_gradient": fmean(mean_squares),
        "rate_bound": rate_bound,
    }


def measure_network(lr: float, samples: int, seeds: Sequence[int]) -> dict[str, Any]:
    """Train the small MLP with default PD-ASGD, and measure kappa at the final weights and the bias along the run."""
    task = small_task()
    options = {"lr": lr, "samples": samples, "batch_size": BATCH_SIZE, "evaluate_every": samples}
    options |= {"engine": "virtual", "progress": False}
    rows = []
    for seed in seeds:
        bias = gradient_bias(task, lu.PDASGD(), every=10, seed=seed, **options)
        alpha = measure_sharpness(task, bias.result.model)
        tau = bias.result.trace.max_staleness()
        rows.append(
            {
                "alpha": alpha,
                "tau": tau,
                "mean_tau": bias.result.trace.mean_staleness(),
                "kappa": alpha * lr * tau,
                "error": bias.relative_error(),
                "accuracy": bias.result.score,
                "sgd_accuracy": lu.train(task, lu.SGD(), seed=seed, **options).score,
            }
        )
    return {"lr": lr, **{name: summarize_seeds([row[name] for row in rows], "seeds") for name in rows[0]}}


def main(quick: bool) -> None:
    """Run all measurements and save them."""
    torch.set_num_threads(1)
    seeds = range(1 if quick else 3)
    batches = 640 if quick else 3_200
    samples = 1_280 if quick else 12_800
    results = {
        "settings": {"seeds": list(seeds), "batches": batches, "samples": samples, "batch_size": BATCH_SIZE},
        "variance": {f"tau{tau}": measure_variance(tau, batches) for tau in (0, 2, 5, 10, 12)},
        "drift": {
            "layup_p25": measure_drift(lu.LayUp(4, probability=0.25), 2 * batches, jitter=1),
            "layup_p50": measure_drift(lu.LayUp(4, probability=0.5), 2 * batches, jitter=1),
            "layup_p50_regular": measure_drift(lu.LayUp(4, probability=0.5), 2 * batches),
            "local_h8": measure_drift(lu.LocalSGD(4, 8), 640),
        },
        "quadratic": measure_bounds(eta=0.01, tau=5, steps=1_000, seeds=seeds),
        "network": [measure_network(lr, samples, seeds) for lr in NETWORK_RATES],
    }
    write("13", round_floats(results), quick)


if __name__ == "__main__":
    main("--quick" in sys.argv[1:])
