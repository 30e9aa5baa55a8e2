"""Tasks that are ready-made, and the losses and measures that one's own can use.

task = fashion_mnist(model="cnn")                                  # ships with the library
task = Task(lambda: mlp(64), (x, y), (x2, y2), classification_loss)  # your own
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from functools import partial, wraps
from pathlib import Path
from typing import Any, ParamSpec

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from . import models
from .data import datasets as sets
from .data.augment import flip_and_crop
from .data.datasets import load_fashion_mnist, load_python_source, load_shakespeare, load_torchvision
from .errors import ArgumentError, choose, number, positive_int
from .task import ModelMaker, Task

__all__ = [
    "ModelMaker",
    "Quadratic",
    "Task",
    "by_name",
    "cifar10",
    "cifar100",
    "classification_accuracy",
    "classification_loss",
    "fashion_mnist",
    "language_model_loss",
    "make",
    "python_source",
    "quadratic",
    "quadratic_loss",
    "shakespeare",
]


P = ParamSpec("P")
EIGENVALUES = tuple(torch.linspace(0.1, 1.0, 20, dtype=torch.float64).tolist())
"""The default curvatures of `quadratic`: 20 of them, evenly from 0.1 to 1."""


def _recorded(name: str) -> Callable[[Callable[P, Task]], Callable[P, Task]]:
    """The task remembers what it was made with, so that a saved run can make it again."""

    def decorate(maker: Callable[P, Task]) -> Callable[P, Task]:
        @wraps(maker)
        def make(*given: P.args, **named: P.kwargs) -> Task:
            task = maker(*given, **named)
            arguments = inspect.signature(maker).bind(*given, **named).arguments
            plain = {k: list(v) if k == "eigenvalues" else v for k, v in arguments.items()}
            task.recipe = {"task": name, **{k: str(v) if isinstance(v, Path) else v for k, v in plain.items()}}
            return task

        return make

    return decorate


def classification_loss(module: nn.Module, batch: Any) -> Tensor:
    """Mean cross-entropy of a batch (x, y): y int64 [B], module(x) the logits [B, classes], or an object with them as
    ``.logits``. 0-d, in nats."""
    x, y = batch
    return F.cross_entropy(_logits(module(x)), y)


def _logits(output: Any) -> Tensor:
    """The models of transformers return an object."""
    return output if isinstance(output, Tensor) else output.logits


def classification_accuracy(module: nn.Module, batch: Any) -> Tensor:
    """The fraction of a batch (x, y) whose largest logit is the label's. 0-d, 0 to 1.

    Raises: `ArgumentError` unless there is a logit for each of several classes, and one label for these.
    """
    x, y = batch
    logits = _logits(module(x))
    if logits.dim() < 2 or logits.shape[1] < 2 or logits[:, 0].shape != y.shape:
        raise ArgumentError(
            f"classification_accuracy compares logits [B, classes] with labels [B]; the model returned "
            f"{list(logits.shape)} for labels {list(y.shape)}. With one output for two classes write, for example: "
            "accuracy=lambda module, batch: ((module(batch[0]).squeeze(1) > 0) == batch[1]).float().mean()"
        )
    right: Tensor = logits.argmax(dim=1) == y
    return right.float().mean()


def language_model_loss(module: nn.Module, batch: Any) -> Tensor:
    """Mean cross-entropy of each next token, 0-d, in nats. The batch is tokens, whole numbers [B, T + 1], or a
    tuple that begins with them.

    The module sees the first T, as int64, and its logits [B, T, vocabulary] are held against the last T.
    """
    tokens = (batch if isinstance(batch, Tensor) else batch[0]).long()
    return F.cross_entropy(module(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten())


@_recorded("fashion-mnist")
def fashion_mnist(
    model: str = "mlp", full: bool = False, skew: float = 0.0, folder: str | Path | None = None, download: bool = False
) -> Task:
    """Clothes in 10 classes, 1x28x28: 10,000 training and 2,000 test pictures, shipped with the library.

    `model` is "small-mlp", "mlp", "cnn" or "resnet18". `full=True`: all 60,000 and 10,000, through torchvision, fetched
    only if `download`. `folder`: where the data lies, if not in the usual place (`datasets.data_folder`).
    """
    small = partial(models.mlp, width=64, hidden=2)  # an epoch takes a quarter of a second
    kinds: dict[str, Callable[..., nn.Module]] = {
        "small-mlp": small, "mlp": models.mlp, "cnn": models.cnn, "resnet18": models.resnet18,
    }  # fmt: skip
    make = kinds[choose("model", model, kinds)]
    if download and not full:
        raise ArgumentError("download=True goes with full=True: the subset ships with the library.")
    train, test = load_torchvision("FashionMNIST", folder, download) if full else load_fashion_mnist(folder)
    name = f"Fashion-MNIST{'' if full else ' subset'}, {model}"
    return Task(make, train, test, classification_loss, classification_accuracy, name, skew)


@_recorded("cifar10")
def cifar10(
    model: str = "resnet18",
    skew: float = 0.0,
    folder: str | Path | None = None,
    download: bool = False,
    augment: bool = False,
) -> Task:
    """CIFAR-10: 3x32x32, 10 classes, 50,000 training and 10,000 test pictures, read through torchvision.

    `model` is "resnet18" or "cnn". Fetched only if `download`. `augment`: training pictures are flipped and cut out at
    random (`minilayup.data.augment.flip_and_crop`). Source: Krizhevsky 2009.
    """
    return _cifar("CIFAR10", 10, model, skew, folder, download, augment)


@_recorded("cifar100")
def cifar100(
    model: str = "resnet18",
    skew: float = 0.0,
    folder: str | Path | None = None,
    download: bool = False,
    augment: bool = False,
) -> Task:
    """CIFAR-100: as `cifar10`, with 100 classes."""
    return _cifar("CIFAR100", 100, model, skew, folder, download, augment)


def _cifar(
    name: str, classes: int, model: str, skew: float, folder: str | Path | None, download: bool, augment: bool
) -> Task:
    kinds: dict[str, Callable[..., nn.Module]] = {"resnet18": models.resnet18, "cnn": models.cnn}
    make = partial(kinds[choose("model", model, kinds)], classes=classes, channels=3)
    train, test = load_torchvision(name, folder, download)
    change = flip_and_crop if augment else None
    title = f"{name}{' augmented' if augment else ''}, {model}"
    return Task(make, train, test, classification_loss, classification_accuracy, title, skew, change)


@_recorded("python-source")
def python_source(model: str = "gpt", skew: float = 0.0) -> Task:
    """A language model, character by character, on source files of Python's own standard library: nothing to download.

    A row is 64 characters and the next one; 4,375 for training and, from other files, 571 for testing. `model` is "gpt"
    (4 blocks, width 128) or "small-gpt" (2 blocks, width 32). `skew`: each worker has files of its own. A result's
    `perplexity` is exp(loss).

    The text is the same on all machines with the same version of Python, and in 3.10 to 3.13 altogether; it will change
    where a later Python changes these files, and losses on it then are not comparable.
    """
    train, test = load_python_source()
    return Task(_gpt(model), train, test, language_model_loss, name=f"Python source, {model}", skew=skew)


@_recorded("shakespeare")
def shakespeare(model: str = "gpt", folder: str | Path | None = None, download: bool = False) -> Task:
    """The same on Shakespeare's plays: 15,685 rows and 1,742. The 1.1 MB are fetched only if `download`."""
    train, test = load_shakespeare(folder, download)
    return Task(_gpt(model), train, test, language_model_loss, name=f"tiny Shakespeare, {model}")


def _gpt(model: str) -> Callable[[], nn.Module]:
    full = partial(models.gpt, vocabulary=sets.CHARACTERS, context=sets.WINDOW)
    kinds = {"gpt": full, "small-gpt": partial(full, layers=2, width=32, heads=2)}
    return kinds[choose("model", model, kinds)]


class Quadratic(nn.Module):
    """Loss of a batch xi [B, d]: 1/2 theta' H theta + noise * theta . mean(xi), 0-d. theta [d] is the one parameter.

    So the gradient is H theta + noise * mean(xi) and the curvature is H, the buffer `hessian` [d, d], everywhere.
    """

    def __init__(self, hessian: Tensor, start: Tensor, noise: float) -> None:
        super().__init__()
        self.theta = nn.Parameter(start.clone())
        self.register_buffer("hessian", hessian.clone())
        self.hessian: Tensor
        self.noise = noise

    def forward(self, xi: Tensor) -> Tensor:
        return 0.5 * self.theta @ self.hessian @ self.theta + self.noise * (self.theta @ xi.mean(dim=0))


def quadratic_loss(module: nn.Module, batch: Any) -> Tensor:
    """The loss that the module itself returns for the batch, 0-d."""
    loss: Tensor = module(batch)
    return loss


@_recorded("quadratic")
def quadratic(
    eigenvalues: Iterable[float] = EIGENVALUES,
    noise: float = 0.0,
    rows: int = 512,
    seed: int = 0,
) -> Task:
    """A quadratic bowl whose gradients and curvature are known exactly, to hold theory against.

    `eigenvalues` (d of them, >= 0) are H's, in an orthogonal basis drawn with `seed`, as are the start theta ~ N(0, I)
    and the training rows xi ~ N(0, I), float32 [rows, d], centred: over all rows the noise cancels. `noise` >= 0 is the
    standard deviation of one row's gradient, per coordinate. The test row is 0: the test loss is 1/2 theta' H theta.
    """
    values = [number("eigenvalues", value, low=0) for value in eigenvalues]
    noise, d = number("noise", noise, low=0), positive_int("the number of eigenvalues", len(values))
    positive_int("rows", rows)
    random = torch.Generator().manual_seed(positive_int("seed", seed, at_least=0))
    basis = torch.linalg.qr(torch.randn(d, d, dtype=torch.float64, generator=random)).Q
    half = basis * torch.tensor(values, dtype=torch.float64).sqrt()
    hessian = (half @ half.T).float()
    start, xi = torch.randn(d, generator=random), torch.randn(rows, d, generator=random)
    make = partial(Quadratic, hessian, start, noise)
    return Task(make, xi - xi.mean(dim=0), torch.zeros(1, d), quadratic_loss, name=f"quadratic, d = {d}")


def make(name: str, model: str | None = None, skew: float = 0.0, download: bool = False, augment: bool = False) -> Task:
    """A ready-made task by the name it has on the command line; ``model=None`` is the task's own default."""
    maker = by_name[choose("task", name, by_name)]
    given = {"model": model, "skew": skew or None, "download": download or None, "augment": augment or None}
    options = {key: value for key, value in given.items() if value is not None}
    unknown = options.keys() - inspect.signature(maker).parameters.keys()
    if unknown:
        raise ArgumentError(f"task {name!r} has no {' and no '.join(sorted(unknown))} to choose.")
    return maker(**options)


by_name: dict[str, Callable[..., Task]] = {
    "fashion-mnist": fashion_mnist,
    "cifar10": cifar10,
    "cifar100": cifar100,
    "quadratic": quadratic,
    "python-source": python_source,
    "shakespeare": shakespeare,
}
"""The tasks as the command line names them."""
