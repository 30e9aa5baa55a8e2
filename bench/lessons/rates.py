"""Critical learning rates, staleness, throughput and memory on the virtual clock, for lesson_04.py and lesson_07.py.

The critical learning rate is the largest one that still reaches the target (see `minilayup.experiments.critical`).

Workers start in phase. A jitter of 0.3 per pass desynchronizes them within five batches each. The default of 0.1 needs
twenty, which is most of a run with 16 workers. The model is an MLP because its stability threshold is sharp: its
critical learning rate varies by 10% between seeds, less than the CNN's.
"""

import statistics
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from store import round_floats, sample_std

import minilayup as lu
from minilayup import theory
from minilayup.display.json_output import machine_info
from minilayup.experiments.critical import critical_rate
from minilayup.experiments.footprint import Saved
from minilayup.experiments.measure import in_flight

ENGINE = lu.Virtual(forward=1.0, backward=2.0, jitter=0.3)
BATCH = 32
SAMPLES = 12_800
TARGET = 0.5
LOW = 0.005
HIGH = 1.28
WORKERS = [1, 2, 4, 8, 16]
COMMON_LR = 0.03  # For the learning curves of lesson 07.
EVALUATIONS = 20  # Per learning curve.
STEADY_BATCHES = 1_600  # Length of the runs that measure throughput and memory.

Record = dict[str, Any]


def measure_critical_rate(task: lu.Task, method: lu.Method, seeds: Sequence[int], steps: int) -> Record:
    """Measure the mean and standard deviation of the critical learning rate, and each seed's bisection bracket."""
    search = critical_rate(
        task,
        method,
        target=TARGET,
        samples=SAMPLES,
        low=LOW,
        high=HIGH,
        seeds=seeds,
        steps=steps,
        batch_size=BATCH,
        engine=ENGINE,
        cache="runs/cache",
    )
    return {
        "rate": round_floats(search.mean),
        "std": round_floats(search.spread),
        "rates": [round_floats(reached) for reached, _ in search.brackets],
        "failed": [round_floats(failed) for _, failed in search.brackets],
    }


def record_events(task: lu.Task, method: lu.Method, batches: int, seed: int) -> lu.Result:
    """Train only to record a trace. On the virtual clock, events depend on neither the batch size nor the weights."""
    return lu.train(
        task,
        method,
        samples=batches,
        batch_size=1,
        rule=lu.rules.SGD(lr=1e-6),
        engine=ENGINE,
        seed=seed,
        evaluate_every=10**9,
        progress=False,
    )


def describe_settings(seeds: Sequence[int], steps: int, **extra: Any) -> Record:
    """Return the experiment settings that are stored with the results."""
    return {
        "task": "Fashion-MNIST subset",
        "model": "mlp, 2 hidden layers of 64",
        "batch": BATCH,
        "samples": SAMPLES,
        "target": TARGET,
        "rule": "SGD without momentum, constant rate",
        "low": LOW,
        "high": HIGH,
        "steps": steps,
        "resolution": round_floats((HIGH / LOW) ** (1 / 2**steps) - 1),
        "clock": repr(ENGINE),
        "seeds": list(seeds),
        **extra,
        "machine": machine_info(),
    }


def interpolate_threshold(tau: float) -> float:
    """Return the theoretical stability threshold at a fractional staleness, by linear interpolation."""
    below = int(tau)
    fraction = tau - below
    return (1 - fraction) * theory.delay_border(below) + fraction * theory.delay_border(below + 1)


def measure_hogwild_scaling(task: lu.Task, seeds: Sequence[int], steps: int) -> Record:
    """Measure Hogwild's critical learning rate and staleness for each worker count, for lesson 04."""
    layers = len(record_events(task, lu.SGD(), 1, 0).trace.layers)
    results: dict[str, Record] = {}
    for n in WORKERS:
        measured = measure_critical_rate(task, lu.Hogwild(n), seeds, steps)
        traces = [record_events(task, lu.Hogwild(n), SAMPLES // BATCH, seed).trace for seed in seeds]
        taus = [trace.mean_staleness() for trace in traces]
        tau = statistics.fmean(taus)
        baseline = results.get("w1", measured)
        relatives = [rate / first for rate, first in zip(measured["rates"], baseline["rates"])]
        results[f"w{n}"] = {
            "workers": n,
            **measured,
            "relative": round_floats(measured["rate"] / baseline["rate"]),
            "relative_std": round_floats(sample_std(relatives)),
            "relatives": [round_floats(value) for value in relatives],
            "staleness": round_floats(tau),
            "staleness_max": max(trace.max_staleness() for trace in traces),
            "stalenesses": [round_floats(value) for value in taus],
            "staleness_theory": round_floats(theory.hogwild_staleness(n, layers)),
            "border": round_floats(interpolate_threshold(tau)),
            "border_relative": round_floats(interpolate_threshold(tau) / interpolate_threshold(0)),
        }
        row = results[f"w{n}"]
        columns = ("rate", "std", "rates", "relative", "staleness", "staleness_theory", "border_relative")
        print(f"04 w{n}", *(f"{key} {row[key]}" for key in columns), flush=True)

    return {
        "about": "Critical learning rate of Hogwild!, block writing, by workers. relative: over one worker's rate. "
        "staleness: mean over all layers' writes of runs of this length. border: theory.delay_border at that mean "
        "staleness, linear between whole numbers; border_relative: over the one at 0.",
        "settings": describe_settings(seeds, steps, layers=layers),
        "critical": results,
    }


def make_ablation_methods(threads: int) -> dict[str, lu.Method]:
    """Create the four methods of the 2x2 ablation and their variants.

    Decoupled methods use forward and backward threads in the ratio 1:2, which keeps both busy.
    """
    forward = threads // 3
    backward = threads - threads // 3
    methods: dict[str, lu.Method] = {
        "hogwild_block": lu.Hogwild(threads),
        "hogwild_layer": lu.Hogwild(threads, update="layer"),
        "hogwild_block_stashed": lu.Hogwild(threads, weights="stashed"),
        "hogwild_layer_stashed": lu.Hogwild(threads, update="layer", weights="stashed"),
    }
    for name, slack, weights in (("", 0, "live"), ("_slack1", 1, "live"), ("_stashed", 0, "stashed")):
        methods[f"dasgd{name}"] = lu.PDASGD(forward, backward, slack, weights, "block")
        methods[f"pdasgd{name}"] = lu.PDASGD(forward, backward, slack, weights, "layer")
    return methods


def measure_costs(task: lu.Task, method: lu.Method, seeds: Iterable[int]) -> Record:
    """Measure batches per virtual second, staleness and batches in flight.

    Throughput and mean batches in flight exclude the first and last 10% of the run's time.
    """
    throughputs = []
    mean_in_flight = []
    taus = []
    max_in_flight = 0
    max_staleness = 0
    for seed in seeds:
        run = record_events(task, method, STEADY_BATCHES, seed)
        start = 0.1 * run.seconds
        end = 0.9 * run.seconds
        end_times = {event.batch: event.end for event in run.trace.events("write")}
        throughputs.append(sum(start < time <= end for time in end_times.values()) / (end - start))
        assert not run.trace.dropped
        mean_in_flight.append(sum(count * share for count, share in in_flight(run.trace, start, end).items()))
        taus.append(run.trace.mean_staleness())
        max_in_flight = max(max_in_flight, *in_flight(run.trace, 0.0, run.seconds))
        max_staleness = max(max_staleness, run.trace.max_staleness())

    return {
        "paces": throughputs,
        "in_flight": round_floats(statistics.fmean(mean_in_flight)),
        "in_flight_max": max_in_flight,
        "staleness": round_floats(statistics.fmean(taus)),
        "staleness_max": max_staleness,
    }


def count_saved(saved: Saved, loss: Any, module: torch.nn.Module, batch: Any) -> torch.Tensor:
    """Compute a loss while ``saved`` counts the tensors that it saves, including the batch but not the weights."""
    with saved.outside((*module.parameters(), *module.buffers())):
        return loss(module, batch)


def count_activation_bytes(task: lu.Task) -> int:
    """Count the bytes that autograd saves for one batch's backward pass, excluding the weights."""
    saved = Saved()
    loss = count_saved(saved, task.loss, task.model(), task.train.batch(torch.arange(BATCH)))  # Keeps the graph alive.
    assert loss.requires_grad
    return saved.live


def measure_memory(task: lu.Task) -> Record:
    """Measure the size of one batch's activations (including its images) and of the weights, in kB."""
    images = task.train.batch(torch.arange(BATCH))[0]
    return {
        "kB_per_batch": round_floats(count_activation_bytes(task) / 1e3),
        "of_which_pictures_kB": round_floats(images.numel() * images.element_size() / 1e3),
        "weights_kB": round_floats(sum(p.numel() * p.element_size() for p in task.model().parameters()) / 1e3),
    }


def record_curve(task: lu.Task, method: lu.Method, seed: int) -> Record:
    """Train at `COMMON_LR` and return the samples, updates, time and score at each evaluation."""
    run = lu.train(
        task,
        method,
        samples=SAMPLES,
        batch_size=BATCH,
        rule=lu.rules.SGD(lr=COMMON_LR),
        engine=ENGINE,
        seed=seed,
        trace=False,
        evaluate_every=SAMPLES // EVALUATIONS,
        progress=False,
    )
    return {
        "samples": [point.samples for point in run.points],
        "updates": [point.updates for point in run.points],
        "seconds": [round(point.seconds, 1) for point in run.points],
        "score": [round(point.score, 4) for point in run.points],
    }


def run_ablation(task: lu.Task, seeds: Sequence[int], steps: int, threads: Sequence[int] = (3, 12)) -> Record:
    """Compare block and layer-wise updates with coupled and decoupled passes, for lesson 07."""
    size = count_activation_bytes(task)
    baseline = {**measure_costs(task, lu.SGD(), seeds[:3]), **measure_critical_rate(task, lu.SGD(), seeds, steps)}
    baseline_throughput = statistics.fmean(baseline.pop("paces"))
    curves: Record = {"lr": COMMON_LR, "one": [record_curve(task, lu.SGD(), seed) for seed in seeds[:3]]}
    stored: Record = {}
    for n in threads:
        stored[f"t{n}"] = {}
        curves[f"t{n}"] = {}
        for name, method in make_ablation_methods(n).items():
            measured = {**measure_costs(task, method, seeds[:3]), **measure_critical_rate(task, method, seeds, steps)}
            ratios = [value / baseline_throughput for value in measured.pop("paces")]
            stored[f"t{n}"][name] = {
                "method": str(method),
                "speed_up": round_floats(statistics.fmean(ratios)),
                "speed_up_std": round_floats(sample_std(ratios)),
                **measured,
                "relative": round_floats(measured["rate"] / baseline["rate"]),
                "activation_kB": round_floats(measured["in_flight"] * size / 1e3),
                "activation_kB_max": round_floats(measured["in_flight_max"] * size / 1e3),
            }
            if not name.endswith("_slack1"):
                curves[f"t{n}"][name] = [record_curve(task, method, seed) for seed in seeds[:3]]
            row = stored[f"t{n}"][name]
            columns = ("speed_up", "staleness", "staleness_max", "in_flight", "in_flight_max", "rate", "std", "rates")
            print(f"07 t{n} {name}", *(f"{key} {row[key]}" for key in columns), flush=True)

    return {
        "about": "The 2x2 ablation at equal threads: hogwild (coupled) or D-ASGD/PD-ASGD (decoupled, F:B = 1:2), block "
        "or layer writing. speed_up: batches a virtual second over one thread's. in_flight: batches between the start "
        "of their forward and the end of their backward pass. rate: critical learning rate; relative: over one "
        "thread's. dasgd, pdasgd: slack 0, live weights; _slack1: one waiting place; _stashed: backward with the "
        "forward's weights.",
        "settings": describe_settings(
            seeds, steps, steady_batches=STEADY_BATCHES, steady_and_curve_seeds=list(seeds[:3])
        ),
        "activation": measure_memory(task),
        "one": baseline,
        "threads": stored,
        "curves": curves,
    }
