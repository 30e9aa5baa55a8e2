"""Built-in tasks, and loss and accuracy functions for custom tasks.

Example::

    built_in = fashion_mnist(model="cnn")
    custom = Task(lambda: mlp(64), (train_x, train_y), (test_x, test_y), classification_loss)
"""

import hashlib
import inspect
from collections.abc import Callable, Iterable
from functools import partial, wraps
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from . import models
from .data.augment import flip_and_crop
from .data.datasets import (
    CHARACTERS,
    WINDOW,
    load_fashion_mnist,
    load_python_source,
    load_shakespeare,
    load_torchvision,
)
from .data.imdb import VOCABULARY, load_imdb
from .errors import ArgumentError, choose, number, positive_int, warn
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
    "imdb",
    "language_model_loss",
    "make",
    "python_source",
    "quadratic",
    "quadratic_loss",
    "shakespeare",
]


EIGENVALUES = tuple(torch.linspace(0.1, 1.0, 20, dtype=torch.float64).tolist())
"""The default Hessian eigenvalues of `quadratic`: 20 evenly spaced values from 0.1 to 1."""


def _record_recipe[**P](name: str) -> Callable[[Callable[P, Task]], Callable[P, Task]]:
    """Return a decorator that records a task factory's name and arguments in `Task.recipe`, for checkpoints."""

    def decorate(factory: Callable[P, Task]) -> Callable[P, Task]:
        @wraps(factory)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> Task:
            task = factory(*args, **kwargs)
            task.recipe = {"task": name}
            for key, value in inspect.signature(factory).bind(*args, **kwargs).arguments.items():
                # A checkpoint can store only plain values.
                if key == "eigenvalues":
                    value = list(value)
                elif isinstance(value, Path):
                    value = str(value)
                task.recipe[key] = value
            return task

        return wrapper

    return decorate


def classification_loss(module: nn.Module, batch: Any) -> Tensor:
    """Compute the mean cross-entropy of a batch, in nats, as a scalar tensor.

    Args:
        module: A model that returns logits [B, classes], or an object with a ``logits`` attribute.
        batch: Inputs and int64 class labels [B].
    """
    x, y = batch
    return F.cross_entropy(get_logits(module(x)), y)


def get_logits(output: Any) -> Tensor:
    """Return the logits from a model's output, which is a tensor or a Hugging Face Transformers output object."""
    return output if isinstance(output, Tensor) else output.logits


def classification_accuracy(module: nn.Module, batch: Any) -> Tensor:
    """Compute the top-1 accuracy on a batch of inputs and labels, as a scalar tensor between 0 and 1.

    Raises:
        ArgumentError: If the model outputs fewer than two classes, or the shapes of logits and labels do not match.
    """
    x, y = batch
    logits = get_logits(module(x))
    if logits.dim() < 2 or logits.shape[1] < 2 or logits[:, 0].shape != y.shape:
        raise ArgumentError(
            f"classification_accuracy expects logits [B, classes] and labels [B], but the model returned "
            f"{list(logits.shape)} for labels {list(y.shape)}. For binary classification with one logit, pass "
            "accuracy=lambda module, batch: ((module(batch[0]).squeeze(1) > 0) == batch[1]).float().mean()"
        )
    is_correct: Tensor = logits.argmax(dim=1) == y
    return is_correct.float().mean()


def language_model_loss(module: nn.Module, batch: Any) -> Tensor:
    """Compute the mean next-token cross-entropy, in nats, as a scalar tensor.

    Args:
        module: A model that maps int64 tokens [B, T] to logits [B, T, vocabulary].
        batch: Integer tokens [B, T + 1], or a tuple that starts with them. The first T tokens of each sample are the
            inputs, and the last T are the targets.
    """
    tokens = (batch if isinstance(batch, Tensor) else batch[0]).long()
    logits = module(tokens[:, :-1])
    targets = tokens[:, 1:]
    return F.cross_entropy(logits.flatten(0, 1), targets.flatten())


@_record_recipe("fashion-mnist")
def fashion_mnist(
    model: str = "mlp", full: bool = False, skew: float = 0.0, folder: str | Path | None = None, download: bool = False
) -> Task:
    """Create the Fashion-MNIST task: classify 1x28x28 images of clothing into 10 classes.

    Args:
        model: "small-mlp", "mlp", "cnn" or "resnet18".
        full: Whether to load all 60,000 training and 10,000 test images through torchvision, instead of the bundled
            subset of 10,000 and 2,000.
        skew: How non-IID the workers' shards are, from 0 (IID) to 1 (sorted by label).
        folder: Dataset folder. Default: ``$MINILAYUP_DATA``, or else the bundled data folder.
        download: Whether to download the full dataset if it is missing. The subset needs no download.
    """
    factories: dict[str, Callable[..., nn.Module]] = {
        "small-mlp": partial(models.mlp, width=64, hidden=2),  # An epoch takes a quarter of a second.
        "mlp": models.mlp,
        "cnn": models.cnn,
        "resnet18": models.resnet18,
    }
    choose("model", model, factories)
    if download and not full:
        warn("Nothing is downloaded: the Fashion-MNIST subset is bundled. In Python, full=True selects all images.")

    train, test = load_torchvision("FashionMNIST", folder, download) if full else load_fashion_mnist(folder)
    return Task(
        model=factories[model],
        train=train,
        test=test,
        loss=classification_loss,
        accuracy=classification_accuracy,
        name=f"Fashion-MNIST, {model}" if full else f"Fashion-MNIST subset, {model}",
        skew=skew,
    )


@_record_recipe("cifar10")
def cifar10(
    model: str = "resnet18",
    skew: float = 0.0,
    folder: str | Path | None = None,
    download: bool = False,
    augment: bool = False,
) -> Task:
    """Create the CIFAR-10 task: classify 3x32x32 images into 10 classes.

    The 50,000 training and 10,000 test images are loaded through torchvision. Source: Krizhevsky 2009.

    Args:
        model: "resnet18", "resnet50" or "cnn".
        skew: How non-IID the workers' shards are, from 0 (IID) to 1 (sorted by label).
        folder: Dataset folder. Default: ``$MINILAYUP_DATA``, or else the bundled data folder.
        download: Whether to download the dataset if it is missing.
        augment: Whether to randomly flip and crop training images, with `minilayup.data.augment.flip_and_crop`.
    """
    return _make_cifar("CIFAR10", classes=10, model=model, skew=skew, folder=folder, download=download, augment=augment)


@_record_recipe("cifar100")
def cifar100(
    model: str = "resnet18",
    skew: float = 0.0,
    folder: str | Path | None = None,
    download: bool = False,
    augment: bool = False,
) -> Task:
    """Create the CIFAR-100 task: classify 3x32x32 images into 100 classes. See `cifar10` for the arguments."""
    return _make_cifar(
        "CIFAR100", classes=100, model=model, skew=skew, folder=folder, download=download, augment=augment
    )


def _make_cifar(
    name: str, classes: int, model: str, skew: float, folder: str | Path | None, download: bool, augment: bool
) -> Task:
    factories: dict[str, Callable[..., nn.Module]] = {
        "resnet18": models.resnet18,
        "resnet50": models.resnet50,
        "cnn": models.cnn,
    }
    choose("model", model, factories)

    train, test = load_torchvision(name, folder, download)
    return Task(
        model=partial(factories[model], classes=classes, channels=3),
        train=train,
        test=test,
        loss=classification_loss,
        accuracy=classification_accuracy,
        name=f"{name} augmented, {model}" if augment else f"{name}, {model}",
        skew=skew,
        augment=flip_and_crop if augment else None,
    )


@_record_recipe("imdb")
def imdb(model: str = "lstm", skew: float = 0.0, folder: str | Path | None = None, download: bool = False) -> Task:
    """Create the IMDb task: classify movie reviews as negative or positive. See `minilayup.data.imdb.load_imdb`.

    Args:
        model: "lstm" (2 layers, width 128) or "small-lstm" (1 layer, width 16).
        skew: How non-IID the workers' shards are, from 0 (IID) to 1 (sorted by label).
        folder: Dataset folder. Default: ``$MINILAYUP_DATA``, or else the bundled data folder.
        download: Whether to download the dataset (84 MB) if it is missing.
    """
    lstm = partial(models.lstm, VOCABULARY)
    factories = {"lstm": lstm, "small-lstm": partial(lstm, width=16, layers=1)}
    choose("model", model, factories)

    train, test = load_imdb(folder, download)
    return Task(
        model=factories[model],
        train=train,
        test=test,
        loss=classification_loss,
        accuracy=classification_accuracy,
        name=f"IMDb, {model}",
        skew=skew,
    )


@_record_recipe("python-source")
def python_source(model: str = "gpt", skew: float = 0.0) -> Task:
    """Create a character-level language modeling task on Python's standard library. It needs no download.

    A sample is 64 characters plus the next one. Python 3.15.1 gives 4,453 training samples, and 526 test samples from
    other files. `Result.perplexity` gives exp(test loss).

    Any release of Python may change the text, and with it the losses. A run therefore records a hash of the text as
    ``result.settings["data_hash"]``, and is comparable only to runs with the same one.

    Args:
        model: "gpt" (4 blocks, width 128) or "small-gpt" (2 blocks, width 32).
        skew: How non-IID the workers' shards are, from 0 (IID) to 1 (sorted by source file).
    """
    train, test = load_python_source()
    characters = torch.cat([train[0], test[0]])
    return Task(
        model=_get_gpt_factory(model),
        train=train,
        test=test,
        loss=language_model_loss,
        name=f"Python source, {model}",
        skew=skew,
        data_hash=hashlib.sha256(characters.numpy().data).hexdigest()[:12],
    )


@_record_recipe("shakespeare")
def shakespeare(model: str = "gpt", folder: str | Path | None = None, download: bool = False) -> Task:
    """Create a character-level language modeling task on Tiny Shakespeare: 15,685 training and 1,742 test samples.

    Args:
        model: "gpt" (4 blocks, width 128) or "small-gpt" (2 blocks, width 32).
        folder: Dataset folder. Default: ``$MINILAYUP_DATA``, or else the bundled data folder.
        download: Whether to download the text (1.1 MB) if it is missing.
    """
    train, test = load_shakespeare(folder, download)
    return Task(_get_gpt_factory(model), train, test, language_model_loss, name=f"tiny Shakespeare, {model}")


def _get_gpt_factory(model: str) -> Callable[[], nn.Module]:
    gpt = partial(models.gpt, vocabulary=CHARACTERS, context=WINDOW)
    factories = {"gpt": gpt, "small-gpt": partial(gpt, layers=2, width=32, heads=2)}
    return factories[choose("model", model, factories)]


class Quadratic(nn.Module):
    """A quadratic objective with additive gradient noise and a single parameter, ``theta`` [d].

    For a batch of noise vectors ``xi`` [B, d], the forward pass returns the scalar loss
    ``theta @ H @ theta / 2 + noise * theta @ mean(xi)``. Its gradient is ``H @ theta + noise * mean(xi)``.

    Args:
        hessian: The constant Hessian H, [d, d].
        start: Initial value of ``theta``, [d].
        noise: Scale of the gradient noise.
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
    """Return ``module(batch)``, for a module such as `Quadratic` whose forward pass computes the scalar loss."""
    loss: Tensor = module(batch)
    return loss


@_record_recipe("quadratic")
def quadratic(
    eigenvalues: Iterable[float] = EIGENVALUES,
    noise: float = 0.0,
    rows: int = 512,
    seed: int = 0,
) -> Task:
    """Create a quadratic task whose gradients and Hessian H are known exactly, for comparing experiments with theory.

    The training samples are noise vectors drawn from N(0, I), float32 [rows, d]. They are centered, so the noise
    cancels over the training set. The only test sample is zero, so the test loss is ``theta @ H @ theta / 2``.

    Args:
        eigenvalues: The d nonnegative eigenvalues of H.
        noise: Standard deviation of each coordinate of a single sample's gradient.
        rows: Number of training samples.
        seed: Seed for the orthogonal eigenbasis of H, the initial ``theta`` ~ N(0, I) and the training samples.
    """
    values = [number("eigenvalues", value, low=0) for value in eigenvalues]
    noise = number("noise", noise, low=0)
    dim = positive_int("len(eigenvalues)", len(values))
    positive_int("rows", rows)
    rng = torch.Generator().manual_seed(positive_int("seed", seed, at_least=0))

    basis = torch.linalg.qr(torch.randn(dim, dim, dtype=torch.float64, generator=rng)).Q
    factor = basis * torch.tensor(values, dtype=torch.float64).sqrt()
    hessian = (factor @ factor.T).float()
    start = torch.randn(dim, generator=rng)
    samples = torch.randn(rows, dim, generator=rng)

    return Task(
        model=partial(Quadratic, hessian, start, noise),
        train=samples - samples.mean(dim=0),
        test=torch.zeros(1, dim),
        loss=quadratic_loss,
        name=f"quadratic, d = {dim}",
    )


def make(name: str, model: str | None = None, skew: float = 0.0, download: bool = False, augment: bool = False) -> Task:
    """Create a built-in task from its command-line name.

    Args:
        name: A key of `by_name`, such as "fashion-mnist".
        model: Name of the model, or None for the task's default.
        skew: How non-IID the workers' shards are, from 0 (IID) to 1 (sorted by label).
        download: Whether to download the dataset if it is missing.
        augment: Whether to augment the training images.

    Raises:
        ArgumentError: If the task is unknown or does not support one of the options that were set.
    """
    factory = by_name[choose("task", name, by_name)]
    # Tasks take different options, so forward only those that differ from their defaults.
    options = {"model": model, "skew": skew or None, "download": download or None, "augment": augment or None}
    options = {key: value for key, value in options.items() if value is not None}

    unsupported = ", ".join(sorted(options.keys() - inspect.signature(factory).parameters.keys()))
    if unsupported:
        raise ArgumentError(f"Task {name!r} does not support these options: {unsupported}. Remove them.")
    return factory(**options)


#: The functions that create the built-in tasks, by command-line name.
by_name: dict[str, Callable[..., Task]] = {
    "fashion-mnist": fashion_mnist,
    "cifar10": cifar10,
    "cifar100": cifar100,
    "imdb": imdb,
    "quadratic": quadratic,
    "python-source": python_source,
    "shakespeare": shakespeare,
}
"""The factories of the built-in tasks, by command-line name."""
