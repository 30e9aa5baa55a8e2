"""`minilayup train` and `minilayup resume`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ..gossip import EXCHANGES
from ..methods import BY_NAME
from .common import Device, Engine, devices, has_one_thread, method_of, output_folder, plain_errors

if TYPE_CHECKING:
    from ..runtime.results.result import Result


def train(
    method: Annotated[
        str,
        typer.Argument(help=f"{', '.join(BY_NAME)}."),
    ],
    task: Annotated[
        str, typer.Option(help="fashion-mnist, cifar10, cifar100, quadratic, python-source or shakespeare.")
    ] = "fashion-mnist",
    model: Annotated[str | None, typer.Option(help="The task's model: mlp, cnn, resnet18 or gpt.")] = None,
    workers: Annotated[
        int | None,
        typer.Option(help="Default 2, or torchrun's ranks; pd-asgd: 1 goes forward; of a method in blocks the blocks."),
    ] = None,
    samples: Annotated[int | None, typer.Option(help="Training samples; default 200,000 without --seconds.")] = None,
    seconds: Annotated[float | None, typer.Option(help="Seconds of the engine's clock.")] = None,
    target: Annotated[float | None, typer.Option(help="End at this test accuracy, such as 0.85.")] = None,
    batch_size: Annotated[int, typer.Option(help="Rows of one worker's batch.")] = 64,
    lr: Annotated[float, typer.Option(help="Learning rate.")] = 0.05,
    momentum: Annotated[float, typer.Option(help="Momentum.")] = 0.0,
    exchange: Annotated[str, typer.Option(help=f"layup: {', '.join(EXCHANGES)}.")] = "average",
    skew: Annotated[float, typer.Option(help="How different the workers' labels are, 0 to 1.")] = 0.0,
    engine: Engine = "threads",
    device: Device = "cpu",
    seed: Annotated[int, typer.Option(help="Of everything random.")] = 0,
    download: Annotated[bool, typer.Option(help="Download the data set if it is not there.")] = False,
    save: Annotated[Path | None, typer.Option(help="File for `minilayup resume`; one Ctrl-C saves, too.")] = None,
    save_every: Annotated[int | None, typer.Option(help="Samples between two saves on the way.")] = None,
    out: Annotated[Path | None, typer.Option(help="Folder for result.json and trace.json (Perfetto).")] = None,
) -> None:
    """Train one method and print its curve."""
    from .. import tasks
    from ..rules import SGD as SGDRule
    from ..runtime.multinode.rendezvous import Ranks
    from ..train import train as run

    with plain_errors():
        if workers is None and engine == "torchrun" and not has_one_thread(method):
            workers = Ranks.from_environment().ranks
        chosen = method_of(method, workers, exchange)
        where = output_folder(out) if out else None
        made = tasks.make(task, model, skew, download)
        if samples is None and seconds is None:
            samples = 200_000
        result = run(
            made, chosen, samples=samples, seconds=seconds, target=target, batch_size=batch_size,
            rule=SGDRule(lr=lr, momentum=momentum), engine=engine,
            devices=devices(device, chosen.replicas), seed=seed, save=save, save_every=save_every,
        )  # fmt: skip
        show(result, where)


def show(result: Result, where: Path | None) -> None:
    """Print a run's curve and summary, and write it into a folder if there is one; of several ranks only one does."""
    if result.settings.get("rank") != result.settings.get("leader"):
        return
    for point in result.points:
        typer.echo(
            f"{point.samples:>9,} samples  {point.seconds:8.2f} {result.unit}  {result.metric} {point.score:.4g}"
        )
    typer.echo("\n" + result.summary())
    if where:
        typer.echo(f"Written: {result.to_json(where / 'result.json')}, {result.trace.to_json(where / 'trace.json')}")


def resume(
    path: Annotated[Path, typer.Argument(help="What `minilayup train --save` has written.")],
    samples: Annotated[int | None, typer.Option(help="A new budget, counted from the very beginning.")] = None,
    seconds: Annotated[float | None, typer.Option(help="The same, in seconds of the engine's clock.")] = None,
    device: Annotated[
        str | None, typer.Option(help="As for `minilayup train`; default what the run was trained on.")
    ] = None,
    save: Annotated[Path | None, typer.Option(help="File to save in; it may be the same.")] = None,
    save_every: Annotated[int | None, typer.Option(help="Samples between two saves on the way.")] = None,
    out: Annotated[Path | None, typer.Option(help="Folder for result.json and trace.json (Perfetto).")] = None,
) -> None:
    """Let a saved run go on."""
    from ..resume import resume as go_on

    with plain_errors():
        where = output_folder(out) if out else None
        there = None if device is None else devices(device)
        show(go_on(path, samples=samples, seconds=seconds, devices=there, save=save, save_every=save_every), where)
