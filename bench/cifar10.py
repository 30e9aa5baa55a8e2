"""Train a ResNet on CIFAR-10 with one method. Copy this file as a recipe for your own experiments.

    python bench/cifar10.py layup --download          # ResNet-20 on the CPU and the virtual clock
    python bench/cifar10.py layup --download --gpu --model resnet20    # The same on all GPUs, in wall-clock time
    python bench/cifar10.py layup --download --gpu --model resnet20 --workers 8    # A row of docs/comparisons.md

A checkpoint is saved after every epoch and on Ctrl-C. Repeat the command to continue an interrupted run.

``--data FOLDER`` reads torchvision's files, or images in ``train/CLASS/`` and ``test/CLASS/``. To reproduce the
published accuracies, use a lossless format such as PNG, because JPEG changes the pixels. On Windows, or if workers
share a GPU, ``--gpu`` uses threads, with `SyncSGD` in place of DDP. It replays the passes from CUDA graphs, which
repeat no Python code, so remove ``cuda_graphs`` if your model or loss keeps state in Python.
"""

import argparse
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torchvision.datasets import ImageFolder

import minilayup as lu
from minilayup.data import load_torchvision
from minilayup.data.augment import flip_and_crop
from minilayup.errors import DataError

Images = tuple[Tensor, Tensor]  # Normalized images [N, 3, H, W] and their labels [N].

WORKERS = 3
EPOCHS = 20
BATCH_SIZE = 128  # Per worker.
WEIGHT_DECAY = 5e-4
WARM_UP = 0.15  # The fraction of the run in which the learning rate rises. A cosine decay to zero follows.
MAX_BLOCK_GRAD_NORM = 0.2  # For more than `WORKERS` replicas.


class Recipe(NamedTuple):
    """A method, as a function of the number of workers, and its optimizer's settings for `WORKERS` workers."""

    method: Callable[[int], lu.Method]
    lr: float
    momentum: float
    gpu_engine: str = "threads"


# These are the best settings of bench/cifar10_study.py. docs/recipes.md explains why they differ.
RECIPES = {
    "sgd": Recipe(lambda workers: lu.SGD(), lr=0.8, momentum=0.6),
    "ddp": Recipe(lu.DDP, lr=1.2, momentum=0.6, gpu_engine="processes"),
    "hogwild": Recipe(lu.Hogwild, lr=0.2, momentum=0.6),
    "pd-asgd": Recipe(lambda workers: lu.PDASGD(forward=1, backward=2), lr=0.4, momentum=0.6),
    "layup": Recipe(partial(lu.LayUp, probability=1.0), lr=2.4, momentum=0.6, gpu_engine="processes"),
    "layup-one-way": Recipe(partial(lu.LayUp, probability=1.0, exchange="push-sum"), lr=0.3, momentum=0.9),
}


def scale_recipe(recipe: Recipe, workers: int, batch_size: int | None = None) -> tuple[float, dict[str, Any]]:
    """Return the learning rate and the options of `lu.train` for a number of workers and a batch size per worker.

    The rate is proportional to the global batch, the samples in one step of all replicas, but it at most doubles.
    Beyond `WORKERS` replicas, each block's gradient is clipped. Otherwise LayUp can explode, because gossip changes the
    weights between a forward and a backward pass. bench/cifar10_scaling.py measures this rule.
    """
    replicas, tuned = recipe.method(workers).replicas, recipe.method(WORKERS).replicas
    batch_ratio = (batch_size or BATCH_SIZE) / BATCH_SIZE
    max_norm = round(MAX_BLOCK_GRAD_NORM / batch_ratio**0.5, 2)  # The noise of a smaller batch has a larger norm.
    clipping = {"layers": "block", "max_layer_grad_norm": max_norm} if replicas > tuned else {}
    return recipe.lr * min(replicas * batch_ratio, 2 * tuned) / tuned, clipping


def convolution(inputs: int, outputs: int, size: int, stride: int = 1) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False), nn.BatchNorm2d(outputs))


class Block(nn.Module):
    """A residual block. If it doubles the channels, it halves the height and width."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.body = nn.Sequential(convolution(inputs, outputs, 3, stride), nn.ReLU(), convolution(outputs, outputs, 3))
        self.shortcut = nn.Identity() if stride == 1 else convolution(inputs, outputs, 1, stride)

    def forward(self, x: Tensor) -> Tensor:
        return F.relu(self.body(x) + self.shortcut(x))


def resnet20() -> nn.Module:
    """Build the ResNet-20 of He et al. 2016 (arXiv 1512.03385, section 4.2), with projections in two shortcuts."""
    widths = [16] + 3 * [16] + 3 * [32] + 3 * [64]
    head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10)
    return nn.Sequential(convolution(3, 16, 3), nn.ReLU(), *map(Block, widths, widths[1:]), *head)


def get_model(name: str) -> Callable[[], nn.Module]:
    return resnet20 if name == "resnet20" else partial(lu.models.resnet18, channels=3)


def load(folder: Path | None, download: bool = False) -> tuple[Images, Images]:
    """Return the training and test sets, from torchvision's files or from ``train/CLASS/`` and ``test/CLASS/``."""
    if folder is None or not (folder / "train").is_dir():
        try:
            return load_torchvision("CIFAR10", folder, download)
        except DataError as error:
            raise DataError(str(error).replace("download=True", "--download")) from None

    try:
        train, test = ImageFolder(folder / "train"), ImageFolder(folder / "test")
    except FileNotFoundError as error:
        raise DataError(f"{folder} must have images in train/CLASS/ and test/CLASS/. {error}") from None
    if train.classes != test.classes or len(train.classes) != 10:
        raise DataError(f"train/ and test/ must have the same ten classes, not {train.classes} and {test.classes}.")
    train_images, test_images = (
        torch.from_numpy(np.stack([image for image, _ in dataset])).permute(0, 3, 1, 2).float().contiguous()
        for dataset in (train, test)
    )
    std, mean = torch.std_mean(train_images, dim=(0, 2, 3), keepdim=True)
    return (
        (train_images.sub_(mean).div_(std), torch.tensor(train.targets)),
        (test_images.sub_(mean).div_(std), torch.tensor(test.targets)),
    )


def make_task(model: Callable[[], nn.Module], train: Images, test: Images) -> lu.Task:
    """Create the task, whose training images are flipped and shifted by up to an eighth of their size."""
    augment = partial(flip_and_crop, padding=train[0].shape[-1] // 8)
    metrics = lu.tasks.classification_loss, lu.tasks.classification_accuracy
    return lu.Task(model, train, test, *metrics, name="CIFAR-10", augment=augment)


def make_schedule(samples: int, warm_up: float = WARM_UP) -> lu.rules.Schedule:
    """Return the learning rate multiplier of a run of ``samples`` samples, as a function of the samples seen."""
    rising = round(warm_up * samples)
    decay = lu.rules.Cosine(samples - rising)
    return lu.rules.WarmUp(rising, then=decay) if rising else decay


def train(
    task: lu.Task,
    method: lu.Method,
    lr: float,
    momentum: float,
    epochs: int,
    checkpoint: Path,
    warm_up: float = WARM_UP,
    score_worker0: bool = False,
    batch_size: int | None = None,
    **options: Any,
) -> lu.Result:
    """Train for some epochs, or continue from the checkpoint if it exists. ``options`` go to `lu.train`."""
    epoch = len(task.train)
    checkpoint.parent.mkdir(parents=True, exist_ok=True)
    return lu.train(
        task,
        method,
        epochs=epochs,
        batch_size=batch_size or BATCH_SIZE,
        rule=lu.rules.SGD(lr, momentum, WEIGHT_DECAY),
        schedule=make_schedule(epochs * epoch, warm_up),
        channels_last=True,
        evaluate_every=epoch,
        score_worker0=score_worker0,
        save=checkpoint,
        save_every=epoch,
        resume=True,
        **options,
    )


def parse_arguments(words: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("method", choices=RECIPES)
    parser.add_argument("--data", type=Path, help="torchvision's folder, or one with train/CLASS/ and test/CLASS/")
    parser.add_argument(
        "--download", action="store_true", help="download the data with torchvision if they are missing"
    )
    parser.add_argument("--gpu", action="store_true", help="train on the GPUs, in wall-clock time")
    parser.add_argument("--model", choices=("resnet20", "resnet18"), help="default: resnet20, or resnet18 with --gpu")
    parser.add_argument(
        "--workers", type=int, help=f"default: {WORKERS}; with --gpu, DDP and LayUp have one per GPU, and at least 2"
    )
    parser.add_argument("--epochs", type=int, default=EPOCHS)
    parser.add_argument("--batch-size", type=int, default=BATCH_SIZE, help=f"samples per worker; default: {BATCH_SIZE}")
    parser.add_argument("--lr", type=float, help="default: the recipe's for the number of replicas and the batch size")
    parser.add_argument("--momentum", type=float, help="default: the recipe's")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--out", type=Path, default=Path("runs/cifar10"), help="folder for the checkpoints")
    arguments = parser.parse_args(words)
    if arguments.epochs < 1:
        parser.error(f"--epochs {arguments.epochs} is not allowed. Train for at least one epoch.")
    if arguments.batch_size < 1:
        parser.error(f"--batch-size {arguments.batch_size} is not allowed. A batch needs at least one sample.")
    if arguments.workers is not None:
        if arguments.workers < 1:
            parser.error(f"--workers {arguments.workers} is not allowed. Train with at least one worker.")
        if (fixed := RECIPES[arguments.method].method(arguments.workers).threads) != arguments.workers:
            parser.error(
                f"--workers {arguments.workers} is not allowed, because {arguments.method} always has {fixed}."
            )
    if arguments.gpu and not lu.gpus():
        parser.error("--gpu needs a GPU, but PyTorch finds none. Omit it to train on the CPU.")
    return arguments


def main(words: list[str] | None = None) -> lu.Result:
    """Train the method that a command line names, and print the test accuracy after each epoch."""
    arguments = parse_arguments(words)
    recipe = RECIPES[arguments.method]
    tuned = recipe.method(WORKERS)
    default_model = "resnet18" if arguments.gpu else "resnet20"
    default_workers = max(2, len(lu.gpus())) if arguments.gpu and tuned.replicas > 1 else tuned.threads
    name, workers = arguments.model or default_model, arguments.workers or default_workers
    method = recipe.method(workers)
    if method.replicas == 1 and workers > WORKERS and arguments.lr is None:
        print(f"The learning rate was tuned for {WORKERS} workers. With more on one replica, pass a smaller --lr.")

    lr, clipping = scale_recipe(recipe, workers, arguments.batch_size)
    lr = lr if arguments.lr is None else arguments.lr
    momentum = recipe.momentum if arguments.momentum is None else arguments.momentum
    settings = f"epochs{arguments.epochs}_lr{lr:g}_momentum{momentum:g}_seed{arguments.seed}"
    stem = f"{name}_{arguments.method}_{settings}"
    if arguments.batch_size != BATCH_SIZE:  # Existing checkpoints have the default size, and do not name it.
        stem += f"_batch{arguments.batch_size}"

    engine, options = "virtual", dict(clipping)
    if arguments.gpu:
        # Fewer, larger layers and no trace leave the host the most time to launch kernels.
        options |= {"devices": lu.gpus()[: method.replicas], "layers": "block", "trace": False}
        options["cuda_graphs"] = "auto"  # If the model cannot be captured, the run warns and is eager.
        # Processes would take turns on a shared GPU, and do not run on Windows.
        engine = recipe.gpu_engine if 1 < workers <= len(lu.gpus()) and sys.platform != "win32" else "threads"
    checkpoint = arguments.out / f"{stem}_workers{workers}_{engine}.pt"

    # Up to version 0.7.1, runs had shorter names, the default model and workers, and no clipping.
    earlier = arguments.out / f"{stem}.pt"
    if earlier.exists() and (name, workers) == (default_model, default_workers):
        checkpoint, engine = earlier, recipe.gpu_engine if arguments.gpu else engine
        options.pop("max_layer_grad_norm", None)
    if method.needs_processes and engine == "threads":
        method = lu.SyncSGD(workers)  # It makes the same updates as DDP.
    task = make_task(get_model(name), *load(arguments.data, arguments.download))

    def print_epoch(point: lu.Point, model: nn.Module) -> None:
        print(f"Epoch {point.samples / len(task.train):.0f}: test accuracy {point.score:.1%}", flush=True)

    print(f"Training {name} with {method}. The checkpoint is {checkpoint}.", flush=True)
    options |= {"engine": engine, "seed": arguments.seed, "on_evaluation": print_epoch}
    result = train(task, method, lr, momentum, arguments.epochs, checkpoint, batch_size=arguments.batch_size, **options)
    print(result.summary())
    return result


if __name__ == "__main__":
    try:
        main()
    except (lu.ArgumentError, lu.Diverged, DataError) as error:
        sys.exit(f"Error: {error}")
    except KeyboardInterrupt:
        sys.exit("Interrupted. Repeat the command to continue.")
