"""The support matrix of docs/methods.md, and the short training run that checks one of its cells."""

from functools import partial
from pathlib import Path

import torch

import minilayup as lu

PAGE = Path(__file__).parents[2] / "docs" / "methods.md"


def read_matrix():
    """Return ``{method name: {column: is supported}}``."""
    section = PAGE.read_text(encoding="utf-8").split("## Engines and devices")[1].split("\n## ")[0]
    lines = [line.strip("|") for line in section.splitlines() if line.startswith("|")]
    header, _, *rows = ([cell.strip() for cell in line.replace("`", "").split("|")] for line in lines)
    return {
        name: {column: {"yes": True, "no": False}[cell] for column, cell in zip(header[1:], cells, strict=True)}
        for names, *cells in rows
        for name in names.split(", ")
    }


def can_train(name, engine, devices=None):
    """Return True if the method trains with its default arguments, and False if it is rejected before training."""
    inputs = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
    data = (inputs, (inputs[:, 0] > 0).long())
    task = lu.Task(
        model=partial(lu.models.mlp, 8, 3, 8, 2),
        train=data,
        test=tuple(tensor[:8] for tensor in data),
        loss=lu.tasks.classification_loss,
        accuracy=lu.tasks.classification_accuracy,
    )
    method = getattr(lu, name)()
    try:
        result = lu.train(
            task, method, samples=64, batch_size=8, evaluate_every=32, engine=engine, devices=devices, progress=False
        )
    except lu.ArgumentError:
        return False
    assert result.samples >= 64  # Asynchronous ranks learn of each other's progress late, and may overshoot.
    return True
