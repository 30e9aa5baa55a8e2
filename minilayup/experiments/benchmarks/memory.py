"""The performance figure about memory: how many bytes of gradients exist at once.  Counted, not measured."""

from __future__ import annotations

from functools import partial

import torch

from ...methods import PDASGD, SGD
from ...models import gpt
from ...replica import trainable
from ...task import Task
from ..footprint import footprint
from .timing import Figure, task

ROWS = 4


def gradient_memory(pairs: int, tiny: bool = False) -> Figure:
    """Peak gradient bytes of a layer-wise run over its largest layer; ``what`` tells the cases beside it."""
    free = task("gpt")
    free = Task(free.model, free.train, free.test.batch(torch.arange(ROWS)), free.loss)  # how well it does is no matter
    tied = Task(partial(gpt, tied=True), free.train, free.test, free.loss)
    largest = max(sum(p.nbytes for p in own) for _, _, own in trainable(free.model()))
    runs = {
        "layer-wise": (free, SGD("layer")),
        "plain loop": (free, SGD("block")),
        "tied weights": (tied, SGD("layer")),
        "2 backward threads": (free, PDASGD(1, 2)),
    }
    found = {name: footprint(*run, samples=3 * ROWS, batch_size=ROWS) for name, run in runs.items()}
    beside = "; ".join(f"{name}: {most.gradients / largest:.1f}" for name, most in list(found.items())[1:])
    share = found["layer-wise"].together / found["plain loop"].together
    what = (
        f"peak bytes of gradients, GPT: layer-wise run / its largest layer ({beside}); activations included: "
        f"{share:.2f} of the plain loop's"
    )
    return Figure.of("gradient-memory", what, [found["layer-wise"].gradients / largest], 1.05)
