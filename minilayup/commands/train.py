"""The commands ``minilayup train`` and ``minilayup resume``."""

from pathlib import Path
from typing import Annotated

import typer

from .. import rules, tasks
from ..gossip import EXCHANGES
from ..methods import BY_NAME
from ..trainer.results.result import Result
from ..trainer.resume import resume as resume_training
from ..trainer.train import train as run_training
from .common import (
    DEVICE_HELP,
    ENGINE_HELP,
    FASHION_MNIST_MODELS,
    GRAPHS_HELP,
    SKEW_HELP,
    WORKERS_HELP,
    Device,
    Probability,
    apply_probability,
    has_one_thread,
    keep_earlier_results,
    make_method,
    output_folder,
    parse_devices,
    parse_interval,
    plain_errors,
)
lazy from ..runtime.network.rendezvous import Ranks

FILES = ("result.json", "trace.json")
DEFAULT_SAMPLES = 200_000
MODEL_HELP = (
    f"Model to train. For fashion-mnist: {FASHION_MNIST_MODELS} (default: mlp). For cifar10 and cifar100: resnet18 "
    "(default), resnet50 or cnn. For imdb: lstm (default) or small-lstm. For python-source and shakespeare: gpt "
    "(default) or small-gpt."
)

SaveEvery = Annotated[
    str | None, typer.Option(metavar="SAMPLES|epoch", help="Training samples between checkpoints, or epoch.")
]
Out = Annotated[Path | None, typer.Option(help="Folder to write result.json and trace.json (a Perfetto timeline) to.")]


def train(
    method: Annotated[str, typer.Argument(help=f"Training method: {', '.join(BY_NAME)}.")],
    task: Annotated[str, typer.Option(help=f"Dataset and loss: {', '.join(tasks.by_name)}.")] = "fashion-mnist",
    model: Annotated[str | None, typer.Option(help=MODEL_HELP)] = None,
    workers: Annotated[
        int | None, typer.Option(help=f"{WORKERS_HELP} Default: 2, or the world size under torchrun.")
    ] = None,
    samples: Annotated[
        int | None,
        typer.Option(help=f"Stop after this many samples. Default: {DEFAULT_SAMPLES:,} unless --seconds is set."),
    ] = None,
    seconds: Annotated[
        float | None, typer.Option(help="Stop after this many seconds (simulated seconds with --engine virtual).")
    ] = None,
    target: Annotated[
        float | None,
        typer.Option(help="Stop at this test accuracy, such as 0.85, or test loss for tasks without accuracy."),
    ] = None,
    batch_size: Annotated[int, typer.Option(help="Samples per batch on each worker.")] = 64,
    lr: Annotated[float, typer.Option(help="Learning rate of the SGD optimizer.")] = 0.05,
    momentum: Annotated[float, typer.Option(help="Momentum of the SGD optimizer.")] = 0.0,
    exchange: Annotated[
        str | None,
        typer.Option(help=f"Rule by which layup workers exchange weights: {', '.join(EXCHANGES)}. Default: average."),
    ] = None,
    skew: Annotated[float, typer.Option(help=SKEW_HELP)] = 0.0,
    engine: Annotated[str, typer.Option(help=f"{ENGINE_HELP} Pass torchrun when launching with torchrun.")] = "threads",
    device: Device = "cpu",
    seed: Annotated[int, typer.Option(help="Seed for initialization, data order, peer selection and dropout.")] = 0,
    download: Annotated[bool, typer.Option(help="Download the dataset if it is missing.")] = False,
    save: Annotated[
        Path | None, typer.Option(help="Checkpoint file to write at the end, and on Ctrl-C or SIGTERM.")
    ] = None,
    save_every: SaveEvery = None,
    out: Out = None,
    fused: Annotated[
        bool | None, typer.Option(help="Use PyTorch's fused optimizer kernel. Default: only on GPUs.")
    ] = None,
    autocast: Annotated[
        str | None, typer.Option(help="Compute in mixed precision: bfloat16, or float16 with loss scaling.")
    ] = None,
    max_grad_norm: Annotated[
        float | None,
        typer.Option(help="Clip the global gradient norm. Needs a method that updates after the backward pass."),
    ] = None,
    max_layer_grad_norm: Annotated[float | None, typer.Option(help="Clip the gradient norm of each layer.")] = None,
    resume: Annotated[
        bool, typer.Option("--resume", help="Continue from --save if that file exists, as a requeued job should.")
    ] = False,
    probability: Probability = None,
    cuda_graphs: Annotated[bool, typer.Option(help=GRAPHS_HELP)] = False,
) -> None:
    """Train a model with one method and print its learning curve."""
    with plain_errors():
        if workers is None and engine == "torchrun" and not has_one_thread(method):
            workers = Ranks.from_environment().ranks
        if samples is None and seconds is None:
            samples = DEFAULT_SAMPLES
        (training_method,) = apply_probability([make_method(method, workers, exchange)], probability)
        folder = output_folder(out, *FILES) if out else None

        result = run_training(
            tasks.make(task, model=model, skew=skew, download=download),
            training_method,
            samples=samples,
            seconds=seconds,
            target=target,
            batch_size=batch_size,
            rule=rules.SGD(lr=lr, momentum=momentum, fused=fused),
            autocast=autocast,
            cuda_graphs=cuda_graphs,
            max_grad_norm=max_grad_norm,
            max_layer_grad_norm=max_layer_grad_norm,
            engine=engine,
            devices=parse_devices(device, training_method.max_devices),
            seed=seed,
            save=save,
            save_every=parse_interval(save_every),
            resume=resume,
        )
        report_result(result, folder)


def resume(
    path: Annotated[Path, typer.Argument(help="Checkpoint file written by 'minilayup train --save'.")],
    samples: Annotated[
        int | None, typer.Option(help="Stop after this many samples in total, including those before the checkpoint.")
    ] = None,
    seconds: Annotated[
        float | None, typer.Option(help="Stop after this many seconds in total, including those before the checkpoint.")
    ] = None,
    device: Annotated[str | None, typer.Option(help=f"{DEVICE_HELP} Default: those in the checkpoint.")] = None,
    save: Annotated[
        Path | None, typer.Option(help="Checkpoint file to write. Default: the file being resumed.")
    ] = None,
    save_every: SaveEvery = None,
    out: Out = None,
    cuda_graphs: Annotated[bool | None, typer.Option(help=f"{GRAPHS_HELP} Default: as in the checkpoint.")] = None,
) -> None:
    """Resume training from a checkpoint, and update it.

    Without --samples or --seconds, the original stopping condition applies. With --samples 0, or if the run has
    finished, this prints the checkpoint's result without training.
    """
    with plain_errors():
        folder = output_folder(out, *FILES) if out else None
        devices = None if device is None else parse_devices(device)
        result = resume_training(
            path,
            samples=samples,
            seconds=seconds,
            devices=devices,
            cuda_graphs=cuda_graphs,
            save=save or path,
            save_every=parse_interval(save_every),
        )
        report_result(result, folder)


def report_result(result: Result, folder: Path | None) -> None:
    """Print a run's learning curve and summary, and write its result and trace to ``folder`` unless that is None.

    Under torchrun, only the lowest live rank reports. It exits with status 1 if the checkpoint was not written.
    """
    if result.settings.get("rank") != result.settings.get("leader"):
        return

    for point in result.points:
        typer.echo(
            f"{point.samples:>9,} samples  {point.seconds:8.2f} {result.unit_label}  {result.metric} {point.score:.4g}"
        )
    typer.echo("\n" + result.summary())

    if folder:
        keep_earlier_results(folder, *FILES)
        result_path = result.to_json(folder / "result.json")
        trace_path = result.trace.to_json(folder / "trace.json")
        typer.echo(f"Wrote {result_path}, {trace_path}")
    if result.unsaved:
        raise typer.Exit(1)
