"""Learning curves: how a training function's is measured, and a chart of several."""

import copy
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import nn

from ..display import plotting
from ..host.process_state import preserve_torch_state, seeded
from ..tasks import fashion_mnist
from .chart import Chart, open_canvas

Curve = tuple[Sequence[float], Sequence[float]]  # Seconds and test accuracies, as from `Result.curve`.


def measure_curve(train: Callable[[nn.Module, list[Any]], nn.Module], batches: int = 400) -> Curve:
    """Train an MLP on Fashion-MNIST in ten parts, and return its test accuracy against the wall-clock time.

    This does not suit gossip, because each part returns one model, which averages the replicas in between.

    Args:
        train: Function that trains a model on a list of ``(x, y)`` batches and returns the trained model. Every
            function gets the same initial weights and batches, and one intra-op thread.
        batches: Number of batches of 64 images in all parts together.
    """
    task = fashion_mnist("mlp")
    assert task.accuracy is not None
    test = task.test.batch(torch.arange(len(task.test)))
    with seeded(0):
        model = task.model()
        parts = torch.randint(len(task.train), (10, batches // 10, 64))

    seconds, scores = [0.0], [float(task.accuracy(model, test))]
    with preserve_torch_state():
        torch.set_num_threads(1)
        train(copy.deepcopy(model), list(map(task.train.batch, parts[0])))  # The first call imports and allocates.
        for part in parts:
            data = list(map(task.train.batch, part))
            start = time.perf_counter()
            model = train(model, data)
            seconds.append(seconds[-1] + time.perf_counter() - start)
            scores.append(float(task.accuracy(model, test)))
    return seconds, scores


class Curves(Chart):
    """A chart of test accuracy against time.

    Args:
        curves: The curves by name.
        unit: Unit of the time.
        note: A sentence to put before the final accuracies in the caption.
    """

    def __init__(self, curves: Mapping[str, Curve], unit: str = "s", note: str = "") -> None:
        finals = []
        with open_canvas(3.0) as canvas:
            axes = canvas.subplots()
            for k, (name, (seconds, scores)) in enumerate(curves.items()):
                plotting.draw_curve(axes, k, seconds, [100 * score for score in scores], label=name)
                finals.append(f"{name}: {scores[-1]:.0%} after {seconds[-1]:.3g} {unit}.")
            axes.set(xlabel=f"Time ({unit})", ylabel="Test accuracy (%)", xlim=0, ylim=(0, 100))
            canvas.legend(loc="outside right upper")
        super().__init__(canvas, "Test accuracy against time.", " ".join([note, *finals]).strip())
