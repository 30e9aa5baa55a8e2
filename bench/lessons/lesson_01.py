"""Profile one training step of four small models.

    python bench/lessons/lesson_01.py [--quick]

Writes data/results/lesson01.json.
``--quick`` writes a reduced run to the current directory.
"""

import argparse
import time
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from measured_step import measure_step
from store import write
from torch import nn

from minilayup import models, tasks
from minilayup.display.json_output import machine_info
from minilayup.experiments.footprint import live_activations

BATCHES = [16, 64, 256]
CONTEXT = 32
SEED = 0


def make_max_pool_cnn() -> nn.Sequential:
    """Create a variant of `models.cnn` that downsamples with max pooling instead of strides."""
    return nn.Sequential(
        nn.Conv2d(1, 16, kernel_size=5, padding=2),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(16, 32, kernel_size=3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(32, 64, kernel_size=3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2, ceil_mode=True),
        nn.Flatten(),
        nn.Linear(64 * 4 * 4, 10),
    )


def time_fastest(call: Any, repeats: int = 20) -> float:
    """Return the duration of the fastest of ``repeats`` calls, in milliseconds."""
    best = float("inf")
    for _ in range(repeats):
        start = time.perf_counter()
        call()
        best = min(best, time.perf_counter() - start)
    return 1e3 * best


def time_first_pool(batch: int) -> dict[str, float]:
    """Time the forward and backward pass of the first max pooling layer, in milliseconds."""
    x = torch.randn(batch, 16, 28, 28, requires_grad=True)
    y = F.max_pool2d(x, 2)
    grad = torch.ones_like(y)
    forward = time_fastest(lambda: F.max_pool2d(x, 2))
    backward = time_fastest(lambda: torch.autograd.grad(y, x, grad, retain_graph=True))
    return {"forward_ms": round(forward, 3), "backward_ms": round(backward, 3)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="Smoke test: one round of two repeats at batch size 16.")
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(SEED)
    passes = 1 if args.quick else 12
    repeats = 2 if args.quick else 10

    images = tasks.fashion_mnist("mlp")
    tokens = torch.randint(256, (max(BATCHES), CONTEXT + 1))
    blocks = [f"blocks.{k}" for k in range(4)]

    def make_image_task(make_model: Any) -> tasks.Task:
        return tasks.Task(make_model, images.train, images.test, tasks.classification_loss)

    language = tasks.Task(partial(models.gpt, context=CONTEXT), tokens, tokens, tasks.language_model_loss)
    cases: dict[str, tuple[str, tasks.Task, str | list[str]]] = {
        "mlp": ("MLP", make_image_task(models.mlp), "module"),
        "pool": ("CNN, max-pool", make_image_task(make_max_pool_cnn), "module"),
        "cnn": ("CNN, strided", make_image_task(models.cnn), "module"),
        "gpt": ("GPT", language, blocks),
    }
    results: dict[str, Any] = {
        "machine": machine_info(),
        "settings": {
            "threads": 1,
            "passes": passes,
            "kept": (passes + 1) // 2,
            "repeats": repeats,
            "context": CONTEXT,
            "seed": SEED,
            "spread": "lowest and highest β of the faster half of the passes",
        },
    }
    profiles: dict[tuple[str, int], list[dict[str, Any]]] = {}
    for _ in range(passes):  # Interleave the models so that background load affects all of them.
        for key, (name, task, layers) in cases.items():
            for batch in BATCHES[: 1 if args.quick else None]:
                step = measure_step(task, batch, name, layers, rounds=1, repeats=repeats)
                profiles.setdefault((key, batch), []).append(step)
                print(name, batch, "β", step["beta"], "counted", step["counted"], flush=True)

    steps = []
    for (key, batch), repetitions in profiles.items():
        # As in measure_step, discard the slower half as noisy, then report the step with the median β.
        kept = sorted(repetitions, key=lambda step: float(step["update"][0][1]))[: (passes + 1) // 2]
        kept.sort(key=lambda step: float(step["beta"]))
        step = kept[len(kept) // 2]
        step["beta_low"] = kept[0]["beta"]
        step["beta_high"] = kept[-1]["beta"]
        steps.append(step)
        if batch == 64 or args.quick:
            results[key] = summarize_step(step)

    model = images.model()
    batches = {size: images.train.batch(torch.arange(size)) for size in BATCHES}
    peaks = {size: live_activations(images, model, batch).peak for size, batch in batches.items()}
    results["mlp"] |= {
        "weights_bytes": sum(4 * p.numel() for p in model.parameters()),
        "peak_bytes_16": peaks[16],
        "peak_bytes_256": peaks[256],
    }
    results["pool"]["first"] = time_first_pool(64)
    results["steps"] = steps
    write("01", results, args.quick)


def summarize_step(step: dict[str, Any]) -> dict[str, Any]:
    """Extract the values that the lesson quotes from a step's profile."""
    sizes = step["live"]["bytes"]
    ms = step["live"]["ms"]
    edges = [edge for span in step["backward"] for edge in span]
    begin = min(edges)
    end = max(edges)
    midpoint_bytes = [size for size, timestamp in zip(sizes, ms) if timestamp <= (begin + end) / 2][-1]
    step_end = max(e for _, e in step["update"])
    return {
        **{key: step[key] for key in ("beta", "beta_low", "beta_high", "counted")},
        "forward_ms": round(max(e for _, e in step["forward"]), 3),
        "backward_ms": round(end - begin, 3),
        "update_ms": round(step_end - end, 3),
        "peak_bytes": max(sizes),
        "peak_mb": max(sizes) / 1e6,
        "freed_half_way": round(1 - midpoint_bytes / max(sizes), 3),
    }


if __name__ == "__main__":
    main()
