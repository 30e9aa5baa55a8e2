"""Options, error handling and argument parsing that several CLI commands share."""

import itertools
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import torch
import typer

from ..display.table import Table
from ..errors import ArgumentError, DataError, WorkerLost, choose, number, positive_int, warn
from ..methods import BY_NAME, PDASGD, GoSGD, LayUp, Method
from ..runtime.run import Diverged
from ..trainer.checkpoint.file import DISK_FULL_ERRNOS
from ..trainer.config.devices import gpus

MAX_WIDTH = 120  # Characters per line of a table. Also the width when output is redirected to a file.

FASHION_MNIST_MODELS = "small-mlp, mlp, cnn or resnet18"
ENGINE_HELP = (
    "How to run the workers: threads (in one process), processes (one per worker) or virtual (reproducibly, on a "
    "simulated clock)."
)
DEVICE_HELP = (
    "Devices to train on: cpu, one GPU (cuda:0), a list assigned to workers round-robin (cuda:0,cuda:1), or gpu for "
    "all available GPUs."
)
WORKERS_HELP = (
    "Number of workers N. pd-asgd uses 1 forward and N-1 backward threads. Pipeline and local learning methods split "
    "the model into N blocks."
)
GRAPHS_HELP = "Replay the forward and backward passes from CUDA graphs, which saves Python time on GPUs."
SKEW_HELP = "Label skew between the workers' data shards, from 0 (IID) to 1 (sorted by label)."

Device = Annotated[str, typer.Option(help=DEVICE_HELP)]
Probability = Annotated[
    float | None,
    typer.Option(
        help="Probability that a step of layup or gosgd gossips. Use 1.0 for layup unless bandwidth is scarce. "
        "Default: 0.5 for layup and 0.01 for gosgd."
    ),
]


@contextmanager
def plain_errors() -> Iterator[None]:
    """Turn expected errors into a one-line message and an exit code instead of a traceback.

    The exit code is 2 for invalid arguments, unusable data or divergence, 1 for a lost worker or a full disk, and 130
    for Ctrl-C.
    """
    try:
        yield
    except (ArgumentError, DataError, Diverged, WorkerLost) as error:
        typer.echo(f"minilayup: {error}", err=True)
        raise typer.Exit(1 if isinstance(error, WorkerLost) else 2) from None
    except OSError as error:
        if error.errno not in DISK_FULL_ERRNOS:
            raise
        typer.echo(f"minilayup: Cannot write the output: {error}. Free some space or choose another folder.", err=True)
        raise typer.Exit(1) from None
    except KeyboardInterrupt as error:
        typer.echo(f"\nInterrupted. {error}".rstrip(), err=True)
        raise typer.Exit(130) from None


def output_folder(path: Path, *files: str) -> Path:
    """Create an output folder and check that it and ``files`` in it are writable, before a command does any work."""
    path = Path(os.path.expanduser(path))
    target = path
    try:
        path.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=path).close()
        for target in (path / name for name in files):
            if os.path.lexists(target) and not target.is_fifo():
                target.open("ab").close()
    except OSError as error:
        raise ArgumentError(
            f"out={str(target)!r} cannot be written to ({error.strerror}). Choose another folder."
        ) from None
    return path


def keep_earlier_results(folder: Path, *files: str) -> dict[str, str]:
    """Rename the ``files`` of an earlier command, such as ``report.html`` to ``report.1.html``.

    They all get the first number that none of them has, so that the files of one command stay together.

    Returns:
        The new name of each file that existed.
    """
    paths = [folder / name for name in files]
    for count in itertools.count(1):
        kept = {path: path.with_stem(f"{path.stem}.{count}") for path in paths}
        if not any(map(os.path.lexists, kept.values())):
            break
    renamed = {path.name: path.rename(kept[path]).name for path in paths if path.is_file()}
    if renamed:
        typer.echo(f"Kept the earlier results in {folder} as {', '.join(renamed.values())}", err=True)
    return renamed


def format_flag(name: str) -> str:
    """Return the command-line flag of a parameter, such as "--cuda-graphs" for "cuda_graphs"."""
    return f"--{name.replace('_', '-')}"


def print_table(table: Table) -> None:
    """Print a blank line and a table that is fitted to the width of the terminal."""
    width = min(MAX_WIDTH, shutil.get_terminal_size(fallback=(MAX_WIDTH, 0)).columns)
    typer.echo("\n" + table.fitted(width))


def parse_devices(text: str, replicas: int | None = None) -> list[str]:
    """Parse ``--device`` into device names. "gpu" selects all available GPUs, but at most ``replicas``."""
    if text != "gpu":
        return text.split(",")
    available = gpus()
    if not available and torch.backends.mps.is_available():
        raise ArgumentError(
            "Device 'gpu' does not select Apple's GPU, which runs only single-threaded methods such as sgd. "
            "Pass --device mps for those, or --device cpu."
        )
    if not available:
        raise ArgumentError(
            "Device 'gpu' cannot be used on this machine: PyTorch finds no usable GPU. Pass --device cpu, or run "
            "'minilayup doctor' to look for the cause."
        )
    return available[:replicas]


def parse_interval(text: str | None) -> int | str | None:
    """Parse an option that is a number of samples or a word, such as "epoch". The library checks the value."""
    try:
        return None if text is None else int(text)
    except ValueError:
        return text


def has_one_thread(name: str) -> bool:
    """Return whether the method with this CLI name is single-threaded and therefore takes no ``--workers``."""
    method_class = BY_NAME[choose("method", name, BY_NAME)]
    return method_class().threads == 1


def make_method(name: str, workers: int | None, exchange: str | None = None) -> Method:
    """Create a method from its CLI name and the ``--workers`` (default 2) and ``--exchange`` options."""
    if exchange is not None and (choose("method", name, BY_NAME) != "layup" or workers == 1):
        warn(f"--exchange {exchange} has no effect, because it applies only to layup with several workers.")
    if has_one_thread(name):
        if workers is not None:
            raise ArgumentError(
                f"workers={workers} is not allowed because {name} has one worker. Omit --workers, or use sync-sgd."
            )
        return BY_NAME[name]()

    method_class = BY_NAME[name]
    if workers is None:
        workers = 2
    if method_class is PDASGD:
        return PDASGD(forward=1, backward=positive_int("workers", workers, at_least=2) - 1)
    if method_class is LayUp and exchange is not None:
        return LayUp(workers, exchange=exchange)
    return method_class(workers)  # type: ignore[call-arg]


def apply_probability(methods: list[Method], probability: float | None, is_tuned: bool = False) -> list[Method]:
    """Return the methods with the ``--probability`` option applied, or warn if it has no effect on any of them."""
    if probability is None:
        return methods
    number("probability", probability, 0, 1)
    if not any(isinstance(each, (LayUp, GoSGD)) and each.workers > 1 for each in methods):
        warn(f"--probability {probability} has no effect. It applies only to layup and gosgd with several workers.")
    elif is_tuned and probability > 0:  # The search keeps a control without gossip.
        warn(f"--probability {probability} has no effect, because --configurations tunes it. Omit one of them.")
        return methods
    return [replace(each, probability=probability) if isinstance(each, (LayUp, GoSGD)) else each for each in methods]
