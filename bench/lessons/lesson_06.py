"""Measure how the numbers of forward and backward threads and the size of the view pool affect training.

    python bench/lessons/lesson_06.py [--quick]

Writes data/results/lesson06.json in several minutes.
``--quick`` writes a reduced run to the current directory.

Real threads are timed in short windows, each followed by a single-threaded window, and the ratio is stored. Windows in
which other processes use more than 0.1 cores are discarded. Press Ctrl-C to stop waiting for an idle machine.
"""

import argparse
import statistics
import time
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch
from rates import count_saved
from steady_state import ideal
from store import round_floats, write

import minilayup as lu
from minilayup import course
from minilayup.course.figures.forward_backward import virtual_run
from minilayup.display.json_output import machine_info
from minilayup.experiments.footprint import Saved
from minilayup.runtime.costs import measure
from minilayup.trainer.results.result import Result

BATCH = 64
IDLE_CORES = 0.1  # Maximum load from other processes during a timing window.
WINDOW_SECONDS = 0.5

# Each configuration is (forward threads, backward threads, slack).
REAL_CONFIGS = [(1, b, 1) for b in range(1, 7)] + [(2, b, 1) for b in (1, 2, 3, 4, 6)]
REAL_CONFIGS += [(1, 1, slack) for slack in (0, 4, 8)] + [(1, 2, slack) for slack in (0, 4, 8)]
VIRTUAL_CONFIGS = [(1, 1, 1), (1, 2, 0), (1, 2, 1), (1, 2, 4), (1, 2, 8), (1, 3, 1), (1, 3, 8), (2, 1, 1), (2, 3, 1)]
CHANCE_LEVEL = 0.15  # Random guessing among ten classes scores 0.1.
RATES = [0.01, 0.05]  # Learning rates for measuring how slack affects accuracy.


class Load(NamedTuple):
    """The mean number of cores used by other processes and by this process."""

    background: float
    process: float


def make_method(forward: int, backward: int, slack: int) -> lu.PDASGD:
    """Create decoupled asynchronous SGD with block updates."""
    return lu.PDASGD(forward, backward, slack, update="block")


def format_key(forward: int, backward: int, slack: int) -> str:
    """Return the JSON key of a thread configuration."""
    return f"f{forward}b{backward}s{slack}"


def measure_passes(task: lu.Task, rounds: int) -> dict[str, Any]:
    """Measure the single-threaded forward and backward time in milliseconds, and the activation memory per batch."""
    model = task.model()
    data = task.train.batch(torch.arange(BATCH))
    results = []
    for _ in range(rounds):
        wait_until_idle()
        results.append(measure(task, model, data, repeats=50))

    forward, backward = ([1000 * sum(times[direction]) for times in results] for direction in ("forward", "backward"))
    saved = Saved()
    loss = count_saved(saved, task.loss, model, data)
    mb = saved.live / 1e6
    del loss
    return {
        "batch": BATCH,
        "forward_ms": statistics.median(forward),
        "backward_ms": statistics.median(backward),
        "beta": statistics.median(b / f for f, b in zip(forward, backward)),
        "beta_low": min(b / f for f, b in zip(forward, backward)),
        "beta_high": max(b / f for f, b in zip(forward, backward)),
        "batch_mb": mb,
    }


def read_clocks() -> tuple[float, float, float]:
    """Return the machine's CPU time, this process's CPU time and the wall-clock time, in seconds."""
    with open("/proc/stat") as file:
        fields = [int(field) for field in file.readline().split()[1:9]]
    idle, iowait = fields[3:5]
    return (sum(fields) - idle - iowait) / 100, time.process_time(), time.perf_counter()


def measure_load(before: tuple[float, float, float]) -> Load:
    """Return the mean number of busy cores since ``before``, a result of `read_clocks`."""
    machine_busy, process_busy, elapsed = (now - then for now, then in zip(read_clocks(), before))
    return Load(background=(machine_busy - process_busy) / elapsed, process=process_busy / elapsed)


def is_idle() -> bool:
    """Return whether other processes currently use fewer than `IDLE_CORES` cores."""
    before = read_clocks()
    time.sleep(0.2)
    return measure_load(before).background < IDLE_CORES


def wait_until_idle() -> None:
    """Wait up to ten seconds for the machine to become idle."""
    deadline = time.monotonic() + 10
    while not is_idle() and time.monotonic() < deadline:
        time.sleep(0.3)


def time_window(task: lu.Task, contestant: lu.Method) -> tuple[Result, float, float]:
    """Train briefly and return the result, the cores used by other processes and the cores used by this one."""
    before = read_clocks()
    result = lu.train(
        task,
        contestant,
        seconds=WINDOW_SECONDS,
        batch_size=BATCH,
        evaluate_every=10**9,
        progress=False,
        rule=lu.rules.SGD(lr=1e-5),
    )
    return result, *measure_load(before)


def measure_pipeline(task: lu.Task, cell: tuple[int, int, int], tries: int) -> tuple[float, float, float]:
    """Return mean staleness and batches in flight over batches 60 to 180 of a real run, and background load.

    Use the run with the lowest background load among at most ``tries`` runs.
    """
    runs = []
    for _ in range(tries):
        wait_until_idle()
        before = read_clocks()
        result = lu.train(
            task,
            make_method(*cell),
            samples=200 * BATCH,
            batch_size=BATCH,
            evaluate_every=10**9,
            progress=False,
            rule=lu.rules.SGD(lr=1e-5),
        )
        noise = measure_load(before).background
        runs.append((noise, result))
        if noise < IDLE_CORES:
            break

    noise, result = min(runs, key=lambda run: run[0])
    start_times: dict[int, float] = {}
    end_times: dict[int, float] = {}
    for event in result.trace.events():
        if event.kind == "forward":
            start_times.setdefault(event.batch, event.start)
        elif event.kind == "write":
            end_times[event.batch] = event.end

    steady_batches = range(60, 180)
    first = end_times[60]
    last = start_times[179]
    batch_seconds = sum(max(0.0, min(end_times[k], last) - max(start_times[k], first)) for k in end_times)
    stale = statistics.fmean(event.staleness for event in result.trace.events("write") if event.batch in steady_batches)
    return stale, batch_seconds / (last - first), noise


def measure_real_threads(task: lu.Task, minutes: float, windows: int, tries: int, batch_mb: float) -> dict[str, Any]:
    """Measure speedup over one thread, staleness and batches in flight on real threads, with Hogwild as reference."""
    contestants: dict[str, lu.Method] = {format_key(*cell): make_method(*cell) for cell in REAL_CONFIGS}
    contestants |= {"hogwild2": lu.Hogwild(2), "hogwild3": lu.Hogwild(3)}
    cells: dict[str, Any] = {}
    for cell in REAL_CONFIGS:
        forward, backward, slack = cell
        stale, in_flight, loads = zip(*(measure_pipeline(task, cell, tries) for _ in range(tries)))
        cells[format_key(*cell)] = {
            "forward": forward,
            "backward": backward,
            "slack": slack,
            "staleness": statistics.median(stale),
            "staleness_spread": max(stale) - min(stale),
            "in_flight": statistics.median(in_flight),
            "mb": statistics.median(in_flight) * batch_mb,
            "others": max(loads),
        }
        print(cell, cells[format_key(*cell)], flush=True)

    results: dict[str, list[tuple[float, float, float]]] = {key: [] for key in contestants}
    discarded = 0
    try:
        deadline = time.monotonic() + 60 * minutes
        while time.monotonic() < deadline and min(map(len, results.values())) < windows:
            if not is_idle():
                time.sleep(0.3)
                continue
            key = min(results, key=lambda candidate: len(results[candidate]))
            result, noise, busy_cores = time_window(task, contestants[key])
            baseline, baseline_noise, _ = time_window(task, lu.SGD())
            if max(noise, baseline_noise) > IDLE_CORES:
                discarded += 1
                continue
            rate = baseline.samples_per_second / BATCH
            results[key].append((result.samples_per_second / BATCH / rate, busy_cores, rate))
            print(key, len(results[key]), results[key][-1], flush=True)
    except KeyboardInterrupt:
        print("Interrupted. Saving the windows timed so far.")

    speeds = {key: summarize_windows(runs) for key, runs in results.items() if runs}
    for key, cell in cells.items():
        cell |= speeds.pop(key, {})

    rates = [rate for runs in results.values() for _, _, rate in runs]
    return {
        "window_s": WINDOW_SECONDS,
        "quiet_cores": IDLE_CORES,
        "thrown_away": discarded,
        "one_thread_rate": statistics.median(rates) if rates else None,
        **speeds,
        "cells": cells,
    }


def summarize_windows(runs: list[tuple[float, float, float]]) -> dict[str, Any]:
    """Return the quartiles of the speedup and the median number of busy cores."""
    ratios, busy_cores, _ = zip(*runs)
    low, median, high = statistics.quantiles(ratios * 2 if len(ratios) == 1 else ratios, n=4, method="inclusive")
    median_cores = statistics.median(busy_cores)
    return {"windows": len(runs), "speed_up": median, "low": low, "high": high, "busy_cores": median_cores}


def measure_virtual(task: lu.Task, beta: float, batch_mb: float, batches: int, seeds: list[int]) -> dict[str, Any]:
    """Measure throughput, staleness and peak activation memory on the virtual clock, with real gradients."""
    stored: dict[str, Any] = {}
    for cell in VIRTUAL_CONFIGS:
        forward, backward, slack = cell
        runs = []
        for seed in seeds:
            saved = Saved()
            counted = replace(task, loss=partial(count_saved, saved, task.loss))
            result = lu.train(
                counted,
                make_method(*cell),
                samples=batches * BATCH,
                batch_size=BATCH,
                engine=lu.Virtual(1.0, beta),
                rule=lu.rules.SGD(lr=1e-4),
                seed=seed,
                evaluate_every=10**9,
                progress=False,
            )
            runs.append((*measure_steady_state(result, batches), saved.peak / 1e6))
        rates, stale, peaks = zip(*runs)
        predicted = ideal(forward, backward, 1.0, beta, slack, 99)
        simulated = virtual_run(*cell, 1.0, beta)
        stored[format_key(*cell)] = {
            "speed_up": statistics.fmean(rates) * (1 + beta),
            "rate": statistics.fmean(rates),
            "rate_spread": max(rates) - min(rates),
            "staleness": statistics.fmean(stale),
            "staleness_spread": max(stale) - min(stale),
            "peak_mb": max(peaks),
            "pool_mb": sum(cell) * batch_mb,
            "closed_rate": predicted.rate,
            "closed_staleness": predicted.staleness,
            "timer_rate": simulated.rate,
            "timer_staleness": simulated.staleness,
        }
    return stored


def measure_steady_state(result: Result, batches: int) -> tuple[float, float]:
    """Return batches per virtual second and mean staleness, excluding the first 60 and last 20 batches.

    A forward pass takes one virtual second.
    """
    writes = [event for event in result.trace.events("write") if 60 <= event.batch < batches - 20]
    ends = sorted({event.end for event in writes if event.layer == 0})
    return (len(ends) - 1) / (ends[-1] - ends[0]), statistics.fmean(event.staleness for event in writes)


def measure_slack_accuracy(task: lu.Task, beta: float, samples: int, seeds: list[int]) -> dict[str, Any]:
    """Measure accuracy at three slack values with one forward and two backward threads, on a fixed sample budget.

    Diverged runs have no accuracy. They count as failed, as do runs that end at chance level.
    """
    stored: dict[str, Any] = {}
    for lr in RATES:
        for slack in (0, 4, 12):
            scores = []
            for seed in seeds:
                try:
                    result = lu.train(
                        task,
                        make_method(1, 2, slack),
                        samples=samples,
                        batch_size=BATCH,
                        engine=lu.Virtual(1.0, beta),
                        rule=lu.rules.SGD(lr=lr),
                        seed=seed,
                        trace=False,
                        evaluate_every=10**9,
                        progress=False,
                    )
                    scores.append(result.score)
                except lu.Diverged:
                    pass
            stored[f"lr{str(lr)[2:]}s{slack}"] = {
                "mean": statistics.fmean(scores) if scores else None,
                "low": min(scores, default=None),
                "high": max(scores, default=None),
                "failed": len(seeds) - sum(score > CHANCE_LEVEL for score in scores),
                "seeds": len(seeds),
            }
            print(lr, slack, scores, flush=True)
    return {"samples": samples, **stored}


def main() -> None:
    """Run all measurements and save them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="Smoke test: fewer rounds and seeds.")
    parser.add_argument("--keep-real", action="store_true", help="Reuse the stored timings of real threads.")
    parser.add_argument("--minutes", type=float, default=15, help="Time limit for collecting idle windows.")
    args = parser.parse_args()
    torch.set_num_threads(1)
    task = lu.tasks.fashion_mnist(model="cnn")
    seeds = [0] if args.quick else [0, 1, 2]
    cnn = measure_passes(task, 3 if args.quick else 9)
    if args.keep_real:
        threads = course.stored("lesson06")["real"]
    else:
        minutes = 1.5 if args.quick else args.minutes
        windows = 1 if args.quick else 5
        tries = 1 if args.quick else 3
        threads = measure_real_threads(task, minutes, windows, tries, cnn["batch_mb"])
    beta = round(cnn["beta"], 2)
    for cell in threads["cells"].values():
        predicted = ideal(cell["forward"], cell["backward"], 1.0, beta, cell["slack"], 2)
        cell |= {"closed_speed_up": predicted.rate * (1 + beta), "closed_staleness": predicted.staleness}

    six = threads["cells"]["f1b6s1"]
    one = threads["cells"]["f1b1s1"]  # The comparison that the figure asks students to predict.
    if "speed_up" in six and "speed_up" in one:
        sources = {"measured": "speed_up", "formula": "closed_speed_up"}
        threads["six_for_one"] = {source: six[key] / one[key] for source, key in sources.items()}
    runs = measure_virtual(task, beta, cnn["batch_mb"], 100 if args.quick else 160, seeds)
    output = {
        "machine": machine_info(),
        "settings": {
            "task": task.name,
            "batch": BATCH,
            "beta": beta,
            "update": "block",
            "seeds": seeds,
            "quick": args.quick,
            "virtual": f"Virtual(1.0, {beta}), jitter 0.1",
            "spread": "real: quartiles; virtual: range",
        },
        "cnn": cnn,
        "real": threads,
        "virtual": runs,
        "directions": {"gain": runs["f1b2s1"]["rate"] / runs["f2b1s1"]["rate"]},
        "price": measure_slack_accuracy(task, beta, 3_200 if args.quick else 9_600, seeds),
    }
    write("06", round_floats(output), args.quick)


if __name__ == "__main__":
    main()
