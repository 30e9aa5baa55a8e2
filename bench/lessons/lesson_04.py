"""Measure how staleness limits the learning rate of Hogwild.

    python bench/lessons/lesson_04.py [--quick]

Writes data/results/lesson04.json in about 10 minutes on one core.
``--quick`` writes a reduced run to the current directory (one minute).

``--keep`` reuses the stored critical learning rates, which rates.py computes, and takes about 6 minutes. This script
adds more worker counts, the effect of the batch size, Hogwild on a quadratic, and the runs of exercise 04.2.
"""

import argparse
import statistics
from collections.abc import Sequence
from typing import Any

import rates
import torch
from store import round_floats, sample_std, write

import minilayup as lu
from minilayup import theory
from minilayup.course import small_task, stored
from minilayup.course.lessons import lesson_04
from minilayup.display.json_output import machine_info
from minilayup.experiments.critical import critical_rate

WORKERS = 8
Record = dict[str, Any]


def sweep_batch_sizes(sizes: Sequence[int], seeds: Sequence[int], steps: int) -> Record:
    """Measure the critical learning rates of one and of eight workers per batch size, at equal numbers of updates."""
    results: Record = {}
    updates = lesson_04.SAMPLES // lesson_04.BATCH
    for size in sizes:
        one, many = (
            critical_rate(
                small_task(),
                lu.Hogwild(n),
                target=rates.TARGET,
                low=rates.LOW,
                high=rates.HIGH,
                seeds=seeds,
                samples=updates * size,
                batch_size=size,
                steps=steps,
                engine=lesson_04.CLOCK,
            )
            for n in (1, WORKERS)
        )
        relatives = [b / a for a, b in zip(one.rates, many.rates)]
        results[f"b{size}"] = {
            "batch_size": size,
            "one": round_floats(one.mean),
            "one_std": round_floats(one.spread),
            "many": round_floats(many.mean),
            "many_std": round_floats(many.spread),
            "relative": round_floats(statistics.fmean(relatives)),
            "relative_std": round_floats(sample_std(relatives)),
        }
        print(f"04 batches of {size}", results[f"b{size}"], flush=True)

    run = lu.train(
        small_task(),
        lu.Hogwild(WORKERS),
        samples=lesson_04.SAMPLES,
        batch_size=lesson_04.BATCH,
        rule=lu.rules.SGD(lr=0.02),
        engine=lesson_04.CLOCK,
        progress=False,
    )
    tau = run.trace.mean_staleness()
    threshold = rates.interpolate_threshold(tau) / 2
    return {
        "workers": WORKERS,
        "staleness": round_floats(tau),
        "border_relative": round_floats(threshold),
        "updates": updates,
        "seeds": list(seeds),
        "target": rates.TARGET,
        "resolution": round_floats((rates.HIGH / rates.LOW) ** (1 / 2**steps) - 1),
        **results,
    }


def sweep_workers(workers: Sequence[int], seeds: Sequence[int], steps: int) -> Record:
    """Measure the critical learning rate at additional worker counts that students may try."""
    one, *others = (
        critical_rate(
            small_task(),
            lu.Hogwild(n),
            target=rates.TARGET,
            low=rates.LOW,
            high=rates.HIGH,
            seeds=seeds,
            samples=lesson_04.SAMPLES,
            batch_size=lesson_04.BATCH,
            steps=steps,
            engine=lesson_04.CLOCK,
        )
        for n in (1, *workers)
    )
    results: Record = {}
    for n, many in zip(workers, others):
        run = rates.record_events(small_task(), lu.Hogwild(n), many.samples // lesson_04.BATCH, seeds[0])
        tau = run.trace.mean_staleness()
        relatives = [b / a for a, b in zip(one.rates, many.rates)]
        results[f"w{n}"] = {
            "workers": n,
            "rate": round_floats(many.mean),
            "relative": round_floats(many.mean / one.mean),
            "relative_std": round_floats(sample_std(relatives)),
            "staleness": round_floats(tau),
            "border_relative": round_floats(rates.interpolate_threshold(tau) / 2),
        }
    print("04 between", results, flush=True)
    return results


def compare_with_limit(rows: Record) -> Record:
    """Compare critical learning rates with the stability limit at staleness n - 1, both relative to one worker."""
    results: Record = {}
    for name, row in rows.items():
        limit = theory.delay_border(row["workers"] - 1) / theory.delay_border(0)
        results[name] = {"relative": round_floats(limit), "ratio": round_floats(row["relative"] / limit)}
    ratios = [results[name]["ratio"] for name, row in rows.items() if row["workers"] > 1]
    return {**results, "lowest": min(ratios), "highest": max(ratios)}


def measure_quadratic(seeds: Sequence[int]) -> Record:
    """Measure Hogwild's critical learning rate on a quadratic, relative to the stability threshold at staleness N - 1.

    The curvature is 1. Weights are stashed, so the entire gradient uses the weights of the forward pass. The "constant"
    runs have no jitter, and the "varying" runs have the lesson's usual jitter.
    """
    task = lu.tasks.quadratic(eigenvalues=(1.0,))
    start = task.loss(task.model(), task.test.batch(torch.tensor([0]))).item()
    results: Record = {}
    for name, workers, clock, run_seeds, high in (
        ("constant", (2, 4, 8, 16), lu.Virtual(jitter=0), [0], 1.1),
        ("varying", (4, 8), lesson_04.CLOCK, seeds, 1.5),
    ):
        for n in workers:
            threshold = theory.delay_border(n - 1)
            critical_rates = critical_rate(
                task,
                lu.Hogwild(n, weights="stashed"),
                target=start,
                samples=3_000,
                batch_size=1,
                low=0.9 * threshold,
                high=high * threshold,
                steps=5,
                seeds=run_seeds,
                engine=clock,
            ).rates
            ratios = [rate / threshold for rate in critical_rates]
            results[f"{name}{n}"] = {
                "over_border": round_floats(statistics.fmean(ratios)),
                "std": round_floats(sample_std(ratios)),
            }
    print("04 bowl", results, flush=True)
    return results


def measure_exercise() -> Record:
    """Measure accuracy over three seeds at settings that fail exercise 04.2. Divergence scores 0."""
    rows = {}
    for name, lr, size in (
        ("same", 0.2, 32),
        ("same_big_batch", 0.2, 256),
        ("root", 0.2 / 8**0.5, 32),
        ("over_64", 0.2 / 64, 32),
    ):
        scores = lesson_04.scores(lr, size)
        rows[name] = {
            "lr": round_floats(lr),
            "batch_size": size,
            "scores": [round(score, 4) for score in scores],
            "mean": round(statistics.fmean(scores), 4),
            "std": round(statistics.stdev(scores), 4),
        }
        print("04 design", name, rows[name], flush=True)

    baseline = lesson_04.scores(lesson_04.ONE_WORKER, workers=1)
    rows["one_worker"] = {
        "lr": lesson_04.ONE_WORKER,
        "scores": [round(score, 4) for score in baseline],
        "mean": round(statistics.fmean(baseline), 4),
        "std": round(statistics.stdev(baseline), 4),
    }
    return rows


def measure_introduction() -> Record:
    """Train one and eight workers at the same learning rate, as in the lesson's first example. Divergence scores 0."""
    results: Record = {"lr": 0.3, "samples": 6_400}
    for name, workers in (("one", 1), ("eight", WORKERS)):
        try:
            run = lu.train(
                small_task(),
                lu.Hogwild(workers),
                samples=results["samples"],
                batch_size=lesson_04.BATCH,
                rule=lu.rules.SGD(lr=results["lr"]),
                engine=lesson_04.CLOCK,
                progress=False,
            )
            results[name] = round(run.score, 4)
        except lu.Diverged:
            results[name] = 0.0
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="Smoke test: few runs and one seed.")
    parser.add_argument("--keep", action="store_true", help="Reuse the stored critical learning rates.")
    args = parser.parse_args()
    torch.set_num_threads(1)
    seeds = [0] if args.quick else list(range(8))
    steps = 4 if args.quick else 7
    if args.keep:
        output = stored("lesson04")
    else:
        output = rates.measure_hogwild_scaling(small_task(), seeds, steps)
    output["between"] = sweep_workers((6,) if args.quick else (3, 6, 12), seeds[:3], min(steps, 6))
    output["limit"] = compare_with_limit(output["critical"] | output["between"])
    output["batches"] = sweep_batch_sizes([32] if args.quick else [32, 64, 128], seeds[:3], min(steps, 6))
    output["bowl"] = measure_quadratic(seeds[:3])
    output["design"] = measure_exercise()
    output["opening"] = measure_introduction()
    output["machine"] = machine_info()
    write("04", output, args.quick)


if __name__ == "__main__":
    main()
