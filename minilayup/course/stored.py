"""What lessons and figures are about: stored measurements, a small task, and a machine of one's own."""

from __future__ import annotations

import json
import threading
from pathlib import Path
from typing import Any

from ..tasks import Task, fashion_mnist


def stored(name: str) -> dict[str, Any]:
    """A file of ``data/results/``, by its name without ".json".

    Raises: FileNotFoundError where there is none.
    """
    package = Path(__file__).parents[1]
    for folder in (package.parent / "data", package / "_data"):  # in a checkout; in an installed wheel
        path = folder / "results" / f"{name}.json"
        if path.exists():
            loaded: dict[str, Any] = json.loads(path.read_text("utf-8"))
            return loaded
    raise FileNotFoundError(f"data/results/{name}.json is not there; scripts in bench/lessons/ write such files")


def small_task() -> Task:
    """Fashion-MNIST and a perceptron with two hidden layers of 64: a run of 12,800 samples takes about 0.3 s."""
    return fashion_mnist("small-mlp")


def alone() -> None:
    """Call it first in a cell that measures: refuses while a training run goes on in the background.

    Raises: `RuntimeError` that says what to stop.
    """
    others = sorted(t.name for t in threading.enumerate() if t.name.startswith("minilayup-"))
    if others:
        raise RuntimeError(
            f"A run is going on in the background ({', '.join(others)}) and would take part of the machine that this "
            "cell measures. Press its Stop button, then run this cell again."
        )
