"""Measure layer-wise updates: bitwise equality, gradient memory, step time, staleness and weight age.

    python bench/lessons/lesson_05.py [--quick]

Writes data/results/lesson05.json in about one minute of CPU time.
``--quick`` writes a reduced run to the current directory.

Layers are numbered from the input side.
"""

import statistics
import sys
import time
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from gradient_peak import gradient_memory
from store import round_floats, write
from torch import Tensor, nn

import minilayup as lu
from minilayup import models, tasks, theory
from minilayup.display.json_output import machine_info
from minilayup.experiments.benchmarks import suite, timing
from minilayup.experiments.measure import ages
from minilayup.host.process_state import seeded
from minilayup.methods import SGD, Hogwild, Method
from minilayup.weights.hooks import Gradients
from minilayup.weights.replica import trainable

UPDATES = ("block", "layer")
BITS_BATCHES = 20
LAYERS = 8
JITTER = 0.3
ENGINE = lu.Virtual(forward=1.0, backward=2.0, jitter=JITTER)
RULE = lu.rules.SGD(lr=0.05, momentum=0.9, weight_decay=1e-4)


def summarize(values: Sequence[float]) -> dict[str, Any]:
    """Return the rounded mean and standard deviation."""
    return {"mean": round_floats(statistics.fmean(values)), "sd": round_floats(statistics.stdev(values))}


def make_random_task(model: str) -> lu.Task:
    """Create a task with random data for "mlp", "cnn", "gpt" or "gpt_tied"."""
    task = timing.make_task(model.removesuffix("_tied"))
    if model == "gpt_tied":
        task = lu.Task(partial(models.gpt, tied=True), task.train, task.test, tasks.language_model_loss)
    return task


def is_bitwise_equal(task: lu.Task, update: str, batch_size: int) -> bool:
    """Return whether minilayup and a plain loop with `torch.optim.SGD` produce identical weights."""
    run = lu.train(
        task,
        SGD(update),
        samples=BITS_BATCHES * batch_size,
        batch_size=batch_size,
        rule=RULE,
        shuffle=False,
        evaluate_every=10**9,
        progress=False,
    )
    with seeded(0):
        model = task.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, weight_decay=1e-4)
    for batch in suite.make_batches(task, batch_size, BITS_BATCHES):
        optimizer.zero_grad()
        task.loss(model, batch.data).backward()
        optimizer.step()
    return all(torch.equal(a, b) for a, b in zip(run.model.parameters(), model.parameters(), strict=True))


def measure_memory(task: lu.Task) -> dict[str, Any]:
    """Measure the peak bytes of completed gradients, and find the largest layer and the first and last to be ready."""
    batch = task.train.batch(torch.arange(4))
    peaks = {}
    for update in UPDATES:
        model = task.model()
        peaks[update] = gradient_memory(model, task.loss(model, batch), update)

    model = task.model()
    names, _, leaves = map(list, zip(*trainable(model)))
    order = []
    gradients = Gradients(leaves, names, lambda index: order.append(names[index]), lambda index, grads: None)
    task.loss(model, batch).backward()
    gradients.finish()

    sizes = {name: sum(p.nbytes for p in parameters) for name, _, parameters in trainable(task.model())}
    return {
        **peaks,
        **{f"{update}_kb": round_floats(peak / 1000) for update, peak in peaks.items()},
        "ratio": round_floats(peaks["block"] / peaks["layer"]),
        "largest": max(sizes, key=lambda name: sizes[name]),
        "largest_share": round_floats(max(sizes.values()) / sum(sizes.values())),
        "layers": len(sizes),
        "first_ready": order[0],
        "last_ready": order[-1],
    }


def measure_tied_memory(task: lu.Task) -> dict[str, Any]:
    """Measure peak gradient bytes under layer-wise updates, including the tied weight's partial gradient.

    Each use of the weight goes through a separate alias, whose hook fires when that part of the gradient arrives.
    """
    model = task.model()
    partial_bytes = 0
    live_bytes = 0
    peak = 0
    parts = 0
    weight = model.tokens.weight

    def on_partial_gradient(_: Tensor) -> None:
        nonlocal partial_bytes, peak, parts
        parts += 1
        partial_bytes = weight.nbytes if parts == 1 else 0  # After the second part, the bytes count as .grad.
        peak = max(peak, partial_bytes + live_bytes)

    def on_gradient(parameter: Tensor) -> None:
        nonlocal live_bytes, peak
        live_bytes += parameter.grad.nbytes
        peak = max(peak, partial_bytes + live_bytes)

    layers = [parameters for _, _, parameters in trainable(model)]
    missing = [len(parameters) for parameters in layers]

    def release_if_complete(index: int, _: Tensor) -> None:
        nonlocal live_bytes
        missing[index] -= 1
        if missing[index] == 0:
            live_bytes -= sum(p.grad.nbytes for p in layers[index])

    for index, parameters in enumerate(layers):
        for parameter in parameters:
            parameter.register_post_accumulate_grad_hook(on_gradient)
            parameter.register_post_accumulate_grad_hook(partial(release_if_complete, index))

    def make_alias() -> Tensor:
        alias = weight.view_as(weight)
        alias.register_hook(on_partial_gradient)
        return alias

    model.head.forward = lambda x: nn.functional.linear(x, make_alias())
    model.tokens.forward = lambda tokens: nn.functional.embedding(tokens, make_alias())
    task.loss(model, task.train.batch(torch.arange(4))).backward()
    assert parts == 2
    assert live_bytes == 0
    return {"bytes": peak, "kb": round_floats(peak / 1000), "weight_kb": round_floats(weight.nbytes / 1000)}


def measure_step_ratio(task: lu.Task, batch_size: int, count: int, pairs: int) -> dict[str, Any]:
    """Measure one worker's CPU time with layer-wise updates relative to block updates, timed alternately."""
    batches = suite.make_batches(task, batch_size, count)

    def make_loop(update: str, clock: Any) -> timing.Timed:
        run = timing.make_run(task, SGD(update), len(batches), 1, clock)
        view = run.view(run.replica(), run.write, update)

        def step(batch: Any) -> None:
            loss = view.forward(batch)
            view.backward(loss)

        return partial(suite.time_steps, step, batches)

    ratios = timing.run_in_thread(
        lambda clock: timing.ratios(make_loop("layer", clock), make_loop("block", clock), pairs)
    )
    low, median, high = (round_floats(value) for value in statistics.quantiles(ratios, n=4, method="inclusive"))
    return {"median": median, "low": low, "high": high, "pairs": pairs, "batches": count, "rows": batch_size}


def measure_arrivals(repeats: int) -> dict[str, Any]:
    """Measure the median fraction of the backward pass at which each of 8 equal layers is ready, last layer first."""
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Sequential(nn.Linear(256, 256), nn.ReLU()) for _ in range(LAYERS)))
    x = torch.randn(256, 256)
    timestamps = []
    results = []
    for linear in (block[0] for block in model):
        linear.weight.register_post_accumulate_grad_hook(lambda _: timestamps.append(time.thread_time()))

    for _ in range(repeats):
        model.zero_grad()
        loss = model(x).square().mean()
        timestamps.clear()
        start = time.thread_time()
        loss.backward()
        end = time.thread_time()
        results.append([(timestamp - start) / (end - start) for timestamp in timestamps])

    shares = [round_floats(statistics.median(column)) for column in zip(*results)]
    means = [statistics.fmean(row) for row in results]
    return {
        "shares": shares,
        "mean": round_floats(statistics.median(means)),
        "sd": round_floats(statistics.stdev(means)),
        "equal": round_floats((LAYERS + 1) / (2 * LAYERS)),
        "repeats": repeats,
    }


def record_events(method: Method, batches: int, seed: int) -> lu.Result:
    """Train a tiny 8-layer MLP only for its trace, which does not depend on the weights."""
    x = torch.zeros(64, 8)
    y = torch.zeros(64, dtype=torch.long)
    task = lu.Task(lambda: models.mlp(4, LAYERS - 1, 8, 2), (x, y), (x, y), tasks.classification_loss)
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


def measure_staleness(workers: int, batches: int, seeds: Sequence[int]) -> dict[str, Any]:
    """Measure mean staleness per layer and overall, and add the theoretical prediction."""
    results: dict[str, Any] = {"workers": workers, "batches": batches}
    for update in UPDATES:
        rows = []
        for seed in seeds:
            writes = [
                event
                for event in record_events(Hogwild(workers, update), batches, seed).trace.events("write")
                if event.batch >= batches // 5
            ]
            rows.append([statistics.fmean(e.staleness for e in writes if e.layer == k) for k in range(LAYERS)])
        means = summarize([statistics.fmean(row) for row in rows])
        predicted = theory.hogwild_staleness(workers, LAYERS, update)
        results[update] = {
            **means,
            "theory": round_floats(predicted),
            "layers": [summarize(column) for column in zip(*rows)],
        }

    reduction = 1 - results["layer"]["mean"] / results["block"]["mean"]
    return {
        **results,
        "less": round_floats(reduction),
        "theory_less": round_floats(1 - results["layer"]["theory"] / results["block"]["theory"]),
    }


def measure_age(batches: int, seeds: Sequence[int]) -> dict[str, Any]:
    """Measure mean weight age per layer with two threads. "saved" summarizes block minus layer-wise age per seed."""
    rows: dict[str, list[list[float]]] = {update: [] for update in UPDATES}
    for update in UPDATES:
        for seed in seeds:
            trace = record_events(Hogwild(2, update), batches, seed).trace
            rows[update].append([statistics.fmean(layer) for layer in ages(trace, batches // 5)])

    saved = [[b - w for b, w in zip(*pair)] for pair in zip(rows["block"], rows["layer"])]
    return {
        "batches": batches,
        **{f"{update}_mean": summarize([statistics.fmean(row) for row in rows[update]]) for update in UPDATES},
        **{update: [summarize(column) for column in zip(*rows[update])] for update in UPDATES},
        "saved": [summarize(column) for column in zip(*saved)],
        "left": [round_floats(2 * k / LAYERS) for k in range(LAYERS)],
    }


def main(quick: bool) -> None:
    """Run all measurements and save them."""
    torch.set_num_threads(1)
    seeds = range(2 if quick else 5)
    batch_sizes = {"mlp": 64, "cnn": 64, "gpt": 8, "gpt_tied": 8}
    timed_batches = {"mlp": 40, "cnn": 25, "gpt": 4}
    results: dict[str, Any] = {
        "machine": machine_info(),
        "settings": {
            "threads": 1,
            "seeds": list(seeds),
            "clock": repr(ENGINE),
            "layers": LAYERS,
            "bits_batches": BITS_BATCHES,
            "bits_rule": repr(RULE),
            "spread": "sd over seeds; low and high: quartiles over pairs",
        },
    }
    model_tasks = {model: make_random_task(model) for model in batch_sizes}
    results["bits_equal"] = {
        model: {update: is_bitwise_equal(task, update, min(batch_sizes[model], 8)) for update in UPDATES}
        for model, task in model_tasks.items()
    }
    results["memory"] = {model: measure_memory(task) for model, task in model_tasks.items()}
    results["memory"]["gpt_tied"]["inside"] = measure_tied_memory(model_tasks["gpt_tied"])
    pairs = 3 if quick else 31
    results["step"] = {
        model: measure_step_ratio(model_tasks[model], batch_sizes[model], timed_batches[model], pairs)
        for model in ("mlp", "cnn", "gpt")
    }
    results["arrivals"] = measure_arrivals(10 if quick else 200)
    batches = 200 if quick else 2_000
    results["staleness"] = measure_staleness(4, batches, seeds)
    results["age"] = measure_age(batches, seeds)
    write("05", results, quick)


if __name__ == "__main__":
    main("--quick" in sys.argv[1:])
