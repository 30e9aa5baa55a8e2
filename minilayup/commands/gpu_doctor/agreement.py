"""Checks that training on GPUs gives the same weights as training on the CPU, with and without CUDA graphs.

The runs use PyTorch's defaults, so cuDNN may use TF32 and nondeterministic algorithms. The models use tanh, because
rounding can switch a ReLU and with it a whole gradient. Errors are relative to the *change* of a tensor in training.
Relative to the tensor itself, a run that trained nothing would pass.
"""

import math
import tempfile
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ... import rules
from ...methods import DDP, SGD, LayUp, Method, SyncSGD
from ...tasks import Task, classification_loss
from ...trainer.results.result import Result
from ...trainer.resume import resume
from ...trainer.train import Engine, train
from .outcome import Outcome, WrongResult, check_complete

BATCH_SIZE = 16
SIDE = 8  # A sample is an image of 8 × 8 pixels, or a sequence of its rows.
CLASSES = 4

# TF32 and float16 round to about 5e-4. One lost update in 16 causes an error of about 6e-2.
ROUNDING = 0.02
SHORT_RUN: dict[str, Any] = {"samples": 16 * BATCH_SIZE, "rule": rules.SGD(lr=0.05, momentum=0.5)}

# Asynchronous runs differ in the order of their updates. At a small learning rate the gradients barely depend on that
# order, so their sum is nearly the same. The tolerance also allows for the few updates that lock-free writes lose.
REORDERING = 0.1
SMALL_STEPS: dict[str, Any] = {"samples": 64 * BATCH_SIZE, "rule": rules.SGD(lr=0.002)}

# In some methods, timing also decides how much a gradient counts or which layers it updates. That scales the change
# of a tensor by up to `MAX_SCALE` either way, so only its direction is compared.
REWEIGHTING = 0.5
MAX_SCALE = 5.0


def make_mlp(dropout: float = 0.0) -> nn.Module:
    """Build an MLP that the block-wise methods can split."""
    first = [nn.Flatten(), nn.Linear(SIDE * SIDE, 32), nn.Tanh(), nn.Dropout(dropout)]
    return nn.Sequential(*first, nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, CLASSES))


def make_cnn() -> nn.Module:
    """Build a CNN with BatchNorm. A bias before BatchNorm would have a gradient of pure rounding error."""
    first = [nn.Conv2d(1, 8, 3, bias=False), nn.BatchNorm2d(8), nn.Tanh()]
    return nn.Sequential(*first, nn.Conv2d(8, 8, 3), nn.Tanh(), nn.Flatten(), nn.Linear(8 * 4 * 4, CLASSES))


class Recurrent(nn.Module):
    """An LSTM classifier that calls ``flatten_parameters``, which moves the weights to a new buffer on cuDNN."""

    def __init__(self) -> None:
        super().__init__()
        self.lstm = nn.LSTM(SIDE, 10, batch_first=True)
        self.head = nn.Linear(10, CLASSES)

    def forward(self, images: Tensor) -> Any:
        self.lstm.flatten_parameters()
        outputs, _ = self.lstm(images.squeeze(1))
        return self.head(outputs.mean(1))


def make_task(model: Callable[[], nn.Module]) -> Task:
    """Create a classification task whose runs all start from the same weights."""
    torch.manual_seed(0)
    # With classes of equal size, the gradients of the biases would cancel and leave mostly noise.
    labels = torch.multinomial(2.0 ** torch.arange(CLASSES), 256, replacement=True)
    images = 0.5 * (torch.randn(CLASSES, 1, SIDE, SIDE)[labels] + torch.randn(256, 1, SIDE, SIDE))
    return Task(model(), (images, labels), (images[:32], labels[:32]), classification_loss)


def check_method(
    devices: list[str],
    *,
    method: Method,
    tolerance: float = ROUNDING,
    model: Callable[[], nn.Module] = make_mlp,
    engine: str | Engine = "threads",
    autocast: str | None = None,
    **overrides: Any,
) -> Outcome:
    """Compare a run on ``devices`` with a float32 run on the CPU and the virtual clock.

    ``overrides`` are arguments of `train` for both runs.
    """
    task = make_task(model)
    options = (SHORT_RUN if tolerance == ROUNDING else SMALL_STEPS) | overrides
    reference = SyncSGD(method.workers) if isinstance(method, DDP) else method
    expected = _train(task, reference, engine="virtual", **options)
    actual = _train(task, method, devices=devices, engine=engine, autocast=autocast, **options)
    outcome = compare_runs(task, actual, expected, tolerance, "the CPU")

    if isinstance(method, LayUp):  # The averaged model would be the same if no message had arrived.
        isolated = _train(task, replace(method, probability=0.0), engine="virtual", **options)
        drift = actual.points[-1].drift / isolated.points[-1].drift
        if not drift < 0.5:
            raise WrongResult(f"gossip leaves {drift:.0%} of the drift that the replicas have without it")
        outcome.values["relative_drift"] = drift
    return outcome


def check_graphs(
    devices: list[str],
    *,
    method: Method,
    tolerance: float = ROUNDING,
    model: Callable[[], nn.Module] = make_cnn,
    **overrides: Any,
) -> Outcome:
    """Compare a run that replays CUDA graphs with an eager run. ``overrides`` are arguments of `train` for both."""
    task = make_task(model)
    options = (SHORT_RUN if tolerance == ROUNDING else SMALL_STEPS) | overrides
    expected = _train(task, method, devices=devices, **options)
    actual = _train(task, method, devices=devices, cuda_graphs=True, **options)
    return compare_runs(task, actual, expected, tolerance, "an eager run")


def check_lstm(devices: list[str], *, method: Method, tolerance: float) -> Outcome:
    """Check that ``flatten_parameters`` loses neither a worker's own updates nor those of other workers."""
    try:
        Recurrent().to(devices[0])(torch.zeros(1, 1, SIDE, SIDE, device=devices[0]))
    except NotImplementedError:
        return Outcome("skipped", "PyTorch has no LSTM kernel for this device")
    return check_method(devices, method=method, tolerance=tolerance, model=Recurrent)


def check_overflow(devices: list[str]) -> Outcome:
    """Check that float16 gradients that overflow are skipped, and that training continues at a lower loss scale."""
    task = replace(make_task(make_mlp), loss=lambda model, batch: 100 * classification_loss(model, batch))
    result = _train(task, SGD(), devices=devices, autocast="float16", samples=16 * BATCH_SIZE, lr=1e-3)
    message = f"{result.overflows} of 16 batches overflowed"
    if not 0 < result.overflows < 16:
        raise WrongResult(f"{message}, but the first few should")
    return Outcome("passed", f"{message} and were skipped")


def check_resume(devices: list[str]) -> Outcome:
    """Check that dropout continues its random sequence after a resume. The CPU's masks differ from a GPU's."""
    cpu_state = torch.get_rng_state()
    nn.functional.dropout(torch.ones(SIDE, device=devices[0]))
    if not torch.equal(cpu_state, torch.get_rng_state()):
        return Outcome("skipped", "these devices have no random number generator of their own")

    task = make_task(partial(make_mlp, dropout=0.5))
    method = SyncSGD(len(devices))  # Threads on one GPU would draw from its generator in an arbitrary order.
    samples = SHORT_RUN["samples"]
    expected = _train(task, method, devices=devices, **SHORT_RUN)
    with tempfile.TemporaryDirectory() as folder:
        path = f"{folder}/run.pt"
        _train(task, method, devices=devices, save=path, **{**SHORT_RUN, "samples": samples // 2})
        actual = check_complete(resume(path, task=task, samples=samples, progress=False))
    return compare_runs(task, actual, expected, ROUNDING, "an uninterrupted run")


def compare_runs(task: Task, actual: Result, expected: Result, tolerance: float, reference: str) -> Outcome:
    """Compare the parameters, buffers and test losses of two runs. ``reference`` names the expected one."""
    errors = {"the test loss": abs(actual.score / expected.score - 1)}
    for name, initial in task.model().state_dict().items():
        ours, theirs = (run.model.state_dict()[name].cpu().double() - initial for run in (actual, expected))
        if tolerance == REWEIGHTING:
            theirs *= (ours.norm() / theirs.norm()).clamp(1 / MAX_SCALE, MAX_SCALE)
        errors[name] = float((ours - theirs).norm() / theirs.norm().clamp(min=1e-12))

    worst = max(errors, key=lambda name: math.inf if math.isnan(errors[name]) else errors[name])
    message = f"differs from {reference} by {errors[worst]:.1e} (tolerance {tolerance:g})"
    if not errors[worst] <= tolerance:
        raise WrongResult(f"{worst} {message}")
    return Outcome("passed", message, {"error": errors[worst], "tolerance": tolerance})


def _train(task: Task, method: Method, *, samples: int, **options: Any) -> Result:
    options.update(samples=samples, batch_size=BATCH_SIZE, evaluate_every=samples // 2, progress=False)
    return check_complete(train(task, method, **options))
