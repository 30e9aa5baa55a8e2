"""Helpers shared by lessons and figures: stored results, a small training `Task` and a guard for timing cells."""

import json
import threading
from typing import Any

from ..data.datasets import shipped_folder
from ..tasks import Task, fashion_mnist


def stored(name: str) -> dict[str, Any]:
    """Load the stored measurements in ``data/results/<name>.json``.

    Raises:
        FileNotFoundError: If the file does not exist.
    """
    path = shipped_folder() / "results" / f"{name}.json"
    if not path.exists():
        raise FileNotFoundError(
            f"data/results/{name}.json does not exist. Generate it with its script in bench/lessons/."
        )
    loaded: dict[str, Any] = json.loads(path.read_text("utf-8"))
    return loaded


def small_task() -> Task:
    """Return the Fashion-MNIST task with a small MLP of two hidden layers with 64 units each.

    Training on 12,800 samples takes about 0.3 s.
    """
    return fashion_mnist("small-mlp")


def alone() -> None:
    """Check that no training run is active in the background. Call this first in a cell that measures time.

    Raises:
        RuntimeError: If a run is active.
    """
    active = sorted(thread.name for thread in threading.enumerate() if thread.name.startswith("minilayup-"))
    if active:
        raise RuntimeError(
            f"A training run is active in the background ({', '.join(active)}) and would distort this cell's "
            "measurement. Press its Stop button, then run this cell again."
        )
