"""Measure how synchronous SGD scales with the number of workers, and what stragglers cost.

    python bench/lessons/lesson_02.py [--quick]

Writes data/results/lesson02.json in about five minutes on one core.
``--quick`` writes a reduced run to the current directory (one seed, three worker counts).
"""

import argparse
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from store import round_floats, summarize_seeds, write

import minilayup as lu
from minilayup.display.json_output import machine_info

BATCH = 16
LR = 0.02
SAMPLES = 12_800
TARGET = 0.7
SIZES = [1, 2, 4, 8, 16, 32]
WARM_UP = 3_200  # Samples, a quarter of the run.
CLOCK = lu.Virtual(jitter=0)
THROUGHPUT_SECONDS = 3_000.0  # Virtual seconds, enough for 1,000 batches per worker.
SIGMA = 0.3

Record = dict[str, Any]


summarize = partial(summarize_seeds, key="all")


def measure_training(task: lu.Task, workers: int, lr: float, seeds: Sequence[int], warm_up: bool = False) -> Record:
    """Measure the accuracy, time to target and number of diverged runs of synchronous SGD on a fixed sample budget."""
    runs = []
    diverged = 0
    for seed in seeds:
        try:
            run = lu.train(
                task,
                lu.SyncSGD(workers),
                samples=SAMPLES,
                batch_size=BATCH,
                rule=lu.rules.SGD(lr=lr),
                engine=CLOCK,
                schedule=lu.rules.WarmUp(WARM_UP) if warm_up else None,
                seed=seed,
                trace=False,
                progress=False,
                evaluate_every=SAMPLES // 20,
            )
            runs.append(run)
        except lu.Diverged:
            diverged += 1

    results: Record = {"lr": round_floats(lr), "diverged": diverged}
    if runs:
        results |= {"accuracy": summarize([run.score for run in runs]), "seconds": runs[0].seconds}
        reached = [(run.to_target(TARGET), run.to_target(TARGET, "updates")) for run in runs if run.score >= TARGET]
        if len(reached) == len(seeds):
            seconds, updates = zip(*reached)
            results |= {"target_s": summarize(seconds), "target_updates": summarize(updates)}
    print(workers, results, flush=True)
    return results


def measure_scaling(task: lu.Task, sizes: Sequence[int], seeds: Sequence[int]) -> Record:
    """Train with each worker count in ``sizes``, at a fixed and at a linearly scaled learning rate."""
    results: Record = {}
    for n in sizes:
        results[f"n{n}"] = {"workers": n, "big_batch": n * BATCH, "updates": SAMPLES // (n * BATCH)}
        results[f"n{n}"]["same"] = measure_training(task, n, LR, seeds)
        if n > 1:
            results[f"n{n}"]["linear"] = measure_training(task, n, n * LR, seeds)
        if n >= 16:
            results[f"n{n}"]["warm"] = measure_training(task, n, n * LR, seeds, warm_up=True)
            results[f"n{n}"]["half"] = measure_training(task, n, n * LR / 2, seeds)
            results[f"n{n}"]["double"] = measure_training(task, n, n * LR * 2, seeds)

    baseline_seconds = results["n1"]["same"]["target_s"]["mean"]
    for row in results.values():
        if "target_s" in row.get("linear", {}):
            row["linear"]["speed_up"] = round_floats(baseline_seconds / row["linear"]["target_s"]["mean"])
    return results


def measure_throughput(method: lu.Method, slow: dict[int, float], jitter: float, seed: int) -> float:
    """Return a method's throughput in batches per virtual second."""
    run = lu.train(
        lu.tasks.quadratic(),
        method,
        seconds=THROUGHPUT_SECONDS,
        batch_size=1,
        rule=lu.rules.SGD(lr=1e-6),
        slow=slow,
        seed=seed,
        engine=lu.Virtual(jitter=jitter),
        trace=False,
        progress=False,
        evaluate_every=10**9,
    )
    return run.samples / run.seconds


def measure_stragglers(seeds: Sequence[int]) -> Record:
    """Measure relative throughput with one 4x straggler among four workers, and with equal workers under jitter."""
    retained = {
        name: round_floats(measure_throughput(method, {0: 4.0}, 0, 0) / measure_throughput(method, {}, 0, 0))
        for name, method in (("barrier", lu.SyncSGD(4)), ("free", lu.Hogwild(4)))
    }
    retained |= dict(zip(("barrier_theory", "free_theory"), lu.theory.straggler_speed(4, 4)))
    jitter = {
        f"n{n}": summarize(
            [
                measure_throughput(lu.SyncSGD(n), {}, SIGMA, s) / measure_throughput(lu.Hogwild(n), {}, SIGMA, s)
                for s in seeds
            ]
        )
        for n in (2, 4, 8)
    }
    return {"four_times": retained, "jitter": jitter}


def max_weight_difference(first: lu.Result, second: lu.Result) -> float:
    """Return the largest absolute difference between the weights of two runs."""
    pairs = zip(first.model.parameters(), second.model.parameters())
    return max((a - b).abs().max().item() for a, b in pairs)


def compare_with_large_batch(task: lu.Task) -> Record:
    """Compare 10 updates of four workers with one worker given the same samples in large or small batches."""
    runs = [
        lu.train(task, method, samples=640, batch_size=batch, rule=lu.rules.SGD(lr=LR), engine=CLOCK, progress=False)
        for method, batch in ((lu.SyncSGD(4), 16), (lu.SGD(), 64), (lu.SGD(), 16))
    ]
    return {
        "updates": [run.updates for run in runs],
        "to_big_batch": round_floats(max_weight_difference(runs[0], runs[1])),
        "to_small_batches": round_floats(max_weight_difference(runs[0], runs[2])),
    }


def main() -> None:
    """Run all measurements and save them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="Smoke test: one seed and three worker counts.")
    quick = parser.parse_args().quick
    torch.set_num_threads(1)
    seeds = [0] if quick else [0, 1, 2, 3, 4]
    sizes = [1, 4, 16] if quick else SIZES
    task = lu.tasks.fashion_mnist("mlp")
    output = {
        "about": "Synchronous SGD on the virtual clock. same: one worker's learning rate; linear: times the number of "
        "workers; warm: linear, after a warm-up; half, double: of linear. accuracy: on the test set after the same "
        "samples, a share of 1. target_s, target_updates: virtual s and updates to the target, where all seeds reach "
        "it; speed_up: one worker's target_s over it. straggler: batches a virtual s over those of equal workers; "
        "jitter: with the barrier over those without it.",
        "settings": {
            "task": "Fashion-MNIST subset",
            "model": "mlp",
            "batch": BATCH,
            "lr": LR,
            "samples": SAMPLES,
            "target": TARGET,
            "warm_up_samples": WARM_UP,
            "rule": "SGD without momentum",
            "clock": repr(CLOCK),
            "seeds": seeds,
            "jitter_sigma": SIGMA,
            "jitter_s": THROUGHPUT_SECONDS,
        },
        "machine": machine_info(),
        "equality": compare_with_large_batch(task),
        "straggler": measure_stragglers(seeds),
        "sync": measure_scaling(task, sizes, seeds),
    }
    write("02", output, quick)


if __name__ == "__main__":
    main()
