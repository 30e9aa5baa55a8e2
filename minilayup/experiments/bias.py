"""Gradient bias: the difference between a stale gradient and the gradient at the weights it is applied to.

Just before an update, the batch's gradient is recomputed at the current weights and compared with the stale gradient,
layer by layer. `measure_sharpness` estimates the smoothness constant that `theory.bias_bound` needs.
"""

import math
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from ..errors import ArgumentError, positive_int
from ..runtime.method import Method
from ..runtime.view import View
from ..task import Task
from ..trainer.results.result import Result
from ..trainer.train import train
from ..weights.copying import copy_model
from ..weights.gradients import GradientTransform
from ..weights.hooks import Grads
from ..weights.replica import Layer, trainable
from .measure import instrument

__all__ = ["Bias", "gradient_bias", "measure_sharpness"]


@dataclass(frozen=True)
class GradientComparison:
    """One comparison of a layer's applied gradient with the gradient recomputed at the current weights.

    Attributes:
        batch: Index of the batch.
        layer: Index of the layer.
        cosine: Cosine similarity of the two gradients.
        norm: Norm of the applied gradient divided by that of the recomputed gradient.
    """

    batch: int
    layer: int
    cosine: float
    norm: float

    @property
    def relative_error(self) -> float:
        """The distance between the two gradients, divided by the norm of the recomputed gradient."""
        return math.sqrt(max(0.0, 1 + self.norm**2 - 2 * self.norm * self.cosine))


@dataclass(frozen=True)
class Bias:
    """The gradient bias measurements of a training run.

    Attributes:
        result: The run's result. On the virtual clock, it is bit-identical to that of a run without measurements.
        samples: The measurements in chronological order.
        seconds: Wall-clock time spent measuring, summed over workers. With the threads engine, one worker pauses to
            measure while the others continue, so measuring changes the run.
    """

    result: Result
    samples: list[GradientComparison]
    seconds: float

    def cosine(self, layer: int | None = None) -> float:
        """Return the mean cosine similarity of applied and recomputed gradients, for one layer or for all."""
        return self._average("cosine", layer)

    def norm(self, layer: int | None = None) -> float:
        """Return the mean ratio of applied to recomputed gradient norm, for one layer or for all."""
        return self._average("norm", layer)

    def relative_error(self, layer: int | None = None) -> float:
        """Return the mean norm of the bias relative to that of the recomputed gradient, for one layer or for all."""
        return self._average("relative_error", layer)

    def _average(self, name: str, layer: int | None) -> float:
        return statistics.fmean(getattr(sample, name) for sample in self.samples if layer in (None, sample.layer))


def gradient_bias(task: Task, method: Method, *, every: int = 10, **options: Any) -> Bias:
    """Train a task and measure how far the applied gradients deviate from those at the current weights.

    A batch's gradients are recomputed once, at its first layer update. Updates that other workers make during the rest
    of its backward pass are therefore not reflected. If a method averages gradients, they are measured before that.
    Both gradients are clipped alike, and gradients that overflow in float16 are skipped.

    Args:
        task: The model, data and loss.
        method: The training method.
        every: Measure one in this many batches.
        **options: Arguments for `minilayup.train`. The engine must be "threads" or "virtual".
    """
    positive_int("every", every)
    recomputed: dict[int, dict[int, Grads]] = {}  # Indexed by batch, then by layer.
    samples: list[GradientComparison] = []
    durations: list[float] = []

    def on_gradients(view: View, layer: Layer, grads: Grads) -> None:
        assert view.batch is not None
        batch = view.batch.index
        if batch % every:
            return

        start = time.perf_counter()
        if batch not in recomputed:
            recomputed[batch] = recompute_gradients(task, view)
        applied = flatten_gradients(grads)
        fresh = flatten_gradients(recomputed[batch].pop(layer.index))
        if view.update == "manual":  # The method unscales its gradients later.
            applied /= view.transform.scale

        applied_norm = float(applied.norm())
        fresh_norm = float(fresh.norm())
        if 0 < applied_norm < math.inf and fresh_norm:  # A zero gradient has no direction.
            cosine = float(applied @ fresh) / (applied_norm * fresh_norm)
            samples.append(GradientComparison(batch, layer.index, cosine=cosine, norm=applied_norm / fresh_norm))
        durations.append(time.perf_counter() - start)

    result = train(task, instrument(method, on_gradients), **options)
    return Bias(result, samples, seconds=sum(durations))


def measure_sharpness(task: Task, model: nn.Module, *, samples: int = 1_000, iterations: int = 20) -> float:
    """Return the largest absolute eigenvalue of the training loss's Hessian, estimated by the Lanczos method.

    The smoothness constant must hold for all weights and batches, so it is at least this large.

    Args:
        task: The data and loss.
        model: The weights at which to measure. A copy is evaluated on the CPU, in evaluation mode.
        samples: Size of the random batch of training samples, which is the same in every call.
        iterations: Number of Hessian-vector products. The estimate approaches the eigenvalue from below.

    Raises:
        ArgumentError: If the model has no trainable parameter, or its loss is not finite.
    """
    positive_int("samples", samples)
    positive_int("iterations", iterations)
    model = copy_model(model).cpu()
    model.eval()
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    if not parameters:
        raise ArgumentError("The model has no trainable parameter. Call model.requires_grad_() first.")

    def differentiate(scalar: Tensor, create_graph: bool = False) -> Tensor:
        grads = torch.autograd.grad(
            scalar, parameters, retain_graph=True, create_graph=create_graph, materialize_grads=True
        )
        return torch.cat([grad.flatten() for grad in grads])

    generator = torch.Generator().manual_seed(0)
    batch = task.train.batch(torch.randperm(len(task.train), generator=generator)[:samples])
    with torch.enable_grad(), sdpa_kernel(SDPBackend.MATH):  # Fused attention has no second derivative.
        loss = task.loss(model, batch)
        if not loss.isfinite():
            raise ArgumentError(f"The model's loss is {loss.item()}. Pass weights from before the run diverged.")
        gradient = differentiate(loss, create_graph=True)
        if not gradient.requires_grad:  # The loss is linear.
            return 0.0
        start = torch.randn(len(gradient), generator=generator).to(gradient.dtype)
        return _estimate_spectral_norm(lambda vector: differentiate(gradient @ vector), start, iterations)


def _estimate_spectral_norm(multiply: Callable[[Tensor], Tensor], start: Tensor, iterations: int) -> float:
    """Return the largest absolute eigenvalue of a symmetric linear map, by Lanczos iteration from ``start``."""
    tridiagonal = torch.zeros(iterations + 1, iterations + 1, dtype=torch.float64)
    previous = torch.zeros_like(start)
    vector = start / start.norm()
    length = 0.0
    for k in range(iterations):
        product = multiply(vector)
        projection = float(product @ vector)
        residual = product - projection * vector - length * previous
        length = float(residual.norm())
        tridiagonal[k, k] = projection
        if length <= 1e-6 * float(product.norm()):  # The vectors so far span an invariant subspace.
            break
        tridiagonal[k + 1, k] = length
        previous, vector = vector, residual / length
    return float(torch.linalg.eigvalsh(tridiagonal[:-1, :-1], UPLO="L").abs().max())


def recompute_gradients(task: Task, view: View) -> dict[int, Grads]:
    """Compute the gradients of a `View`'s batch at the replica's current weights, keyed by layer index."""
    assert view.batch is not None
    model = copy_model(view.replica.module)
    layers = [parameters for _, _, parameters in trainable(model, view.replica.layer_spec)]
    with torch.enable_grad(), torch.random.fork_rng(devices=[]):  # Grad mode is off inside a backward hook.
        loss = task.loss(model, view.batch.data)

    inputs = [parameter for parameters in layers for parameter in parameters]
    # Autograd may return one tensor for several inputs, and clipping works in place.
    grads = (None if grad is None else grad.clone() for grad in torch.autograd.grad(loss, inputs, allow_unused=True))
    by_layer: list[Grads] = [[next(grads) for _ in parameters] for parameters in layers]
    if view.update != "manual":
        GradientTransform(max_norm=view.transform.max_norm, max_layer_norm=view.transform.max_layer_norm)(by_layer)
    return dict(enumerate(by_layer))


def flatten_gradients(grads: Grads) -> Tensor:
    """Concatenate a layer's gradients into one float64 vector on the CPU, because MPS has no float64."""
    vectors = [grad.to_dense().cpu().double().flatten() for grad in grads if grad is not None]
    return torch.cat(vectors) if vectors else torch.zeros(0, dtype=torch.float64)
