"""What several commands share: options, errors in one sentence, and names for methods and devices."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ..errors import ArgumentError, DataError, WorkerLost
from ..methods import BY_NAME

if TYPE_CHECKING:
    from ..methods import Method
    from ..runtime.results.table import Table

Workers = Annotated[int, typer.Option(help="Workers (threads of each method).")]
Model = Annotated[str, typer.Option(help="mlp, cnn or resnet18.")]
CACHE = Path("runs/cache")
Cache = Annotated[Path, typer.Option(help="Folder that keeps each run, so that an interrupted command goes on.")]
Engine = Annotated[str, typer.Option(help="threads, processes (one a worker), virtual (replayable) or torchrun.")]

Device = Annotated[str, typer.Option(help="cpu; cuda:0; cuda:0,cuda:1 (the workers in turn); or gpu: all there are.")]


@contextmanager
def plain_errors() -> Iterator[None]:
    """What a person can put right is one sentence and exit code 2, not a traceback; Ctrl-C is exit code 130."""
    from ..run import Diverged

    try:
        yield
    except (ArgumentError, DataError, Diverged) as error:
        typer.echo(f"minilayup: {error}", err=True)
        raise typer.Exit(2) from None
    except WorkerLost as error:
        typer.echo(f"minilayup: {error}", err=True)
        raise typer.Exit(1) from None
    except KeyboardInterrupt:
        typer.echo("\nInterrupted.", err=True)
        raise typer.Exit(130) from None


def output_folder(path: Path) -> Path:
    """An output folder, made and tried before anything starts."""
    try:
        path.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=path).close()
    except OSError as error:
        raise ArgumentError(
            f"out={str(path)!r} cannot be written to ({error.strerror}): choose another folder"
        ) from None
    return path


def tell(table: Table) -> None:
    """Print a table, after an empty line, in the terminal's width; 120 at most, as where output goes to a file."""
    typer.echo("\n" + table.fitted(min(120, shutil.get_terminal_size((120, 0)).columns)))


def devices(text: str, replicas: int | None = None) -> list[str]:
    """The names in ``--device``; "gpu" stands for all GPUs that there are, one for each replica at most."""
    from ..runtime.engines.devices import gpus

    if text != "gpu":
        return text.split(",")
    if not (found := gpus()):
        raise ArgumentError(
            "devices: 'gpu' cannot be used on this machine: PyTorch finds none that it can compute on, and minilayup "
            "doctor may say why; 'cpu' can"
        )
    return found[:replicas]


def has_one_thread(name: str) -> bool:
    """Whether a method has one thread, whatever is asked for."""
    from ..errors import choose

    return BY_NAME[choose("method", name, BY_NAME)]().threads == 1


def method_of(name: str, workers: int | None, exchange: str = "average") -> Method:
    """A method by its name on the command line, with so many threads; some have one."""
    from ..errors import positive_int
    from ..methods import PDASGD, LayUp

    if has_one_thread(name):
        if workers is not None:
            raise ArgumentError(f"workers={workers}: {name} has one worker; leave --workers out, or choose sync-sgd")
        return BY_NAME[name]()
    kind = BY_NAME[name]
    workers = 2 if workers is None else workers
    if kind is PDASGD:
        return PDASGD(forward=1, backward=positive_int("workers", workers, at_least=2) - 1)
    return LayUp(workers, exchange=exchange) if kind is LayUp else kind(workers)  # type: ignore[call-arg]
