"""The benchmark of peak gradient memory. It counts tensor bytes instead of querying the allocator."""

from dataclasses import replace
from functools import partial

import torch

from ...methods import PDASGD, SGD
from ...models import gpt
from ...weights.memory import count_bytes
from ...weights.replica import trainable
from ..footprint import footprint
from .timing import BenchmarkResult, make_task

BATCH_SIZE = 4


def measure_gradient_memory(pairs: int) -> BenchmarkResult:
    """Measure the peak gradient memory of layer-wise updates, relative to the size of the largest layer.

    The result's description gives the same ratio for a plain loop, tied weights and two backward threads.
    """
    base = make_task("gpt")
    test = base.test.batch(torch.arange(BATCH_SIZE))  # The score is irrelevant, so keep evaluation cheap.
    untied = replace(base, test=test)
    tied = replace(untied, model=partial(gpt, tied=True))
    largest_layer = max(count_bytes(parameters) for _, _, parameters in trainable(untied.model()))

    measure = partial(footprint, samples=3 * BATCH_SIZE, batch_size=BATCH_SIZE)
    layerwise = measure(untied, SGD("layer"))
    variants = {
        "plain loop": measure(untied, SGD("block")),
        "tied weights": measure(tied, SGD("layer")),
        "2 backward threads": measure(untied, PDASGD(1, 2)),
    }

    details = "; ".join(f"{name}: {peak.gradients / largest_layer:.1f}" for name, peak in variants.items())
    total_ratio = layerwise.together / variants["plain loop"].together
    description = (
        f"peak gradient bytes, GPT: layer-wise run / largest layer ({details}); "
        f"including activations, layer-wise run / plain loop: {total_ratio:.2f}"
    )
    return BenchmarkResult.of(description, [layerwise.gradients / largest_layer], 1.05)
