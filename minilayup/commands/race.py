"""The command ``minilayup race``: a timed comparison of methods, with a preview and an HTML report."""

import textwrap
from pathlib import Path
from typing import Annotated, Any

import typer

from ..experiments.race import preview, runner
from ..experiments.race.cpu_headroom import check_cpu_headroom
from ..experiments.race.replay import encode_race
from ..experiments.race.verdict import RULE, STRAGGLER_NOTE, TABLE_NOTE, describe_race, judge_race
from ..experiments.sweep import Sweep
from .common import (
    ENGINE_HELP,
    FASHION_MNIST_MODELS,
    GRAPHS_HELP,
    Device,
    keep_earlier_results,
    output_folder,
    parse_devices,
    plain_errors,
    print_table,
)
lazy from ..course.figures.replay import Replay
lazy from ..experiments.race import report  # It imports matplotlib.
lazy from ..experiments.race.report import render_paragraphs, render_tables

FILES = ("results.json", "opening.json", "report.html")
PREVIEW_NOTE = (
    "The preview is a separate race of three methods on a small MLP, with its own learning rates and sample budget, "
    "so its winner can differ from that of the full race."
)


def race(
    workers: Annotated[
        int | None, typer.Option(help="Workers per method. Default: 4 with at least 4 CPU cores, otherwise 2.")
    ] = None,
    model: Annotated[str, typer.Option(help=f"Model to train: {FASHION_MNIST_MODELS}.")] = "cnn",
    samples: Annotated[int, typer.Option(help="Training samples of a run that does not stop at 80%.")] = 16_000,
    seeds: Annotated[
        int,
        typer.Option(help=f"Number of seeds per method. Runs after the first {runner.WHOLE_SEEDS} seeds stop at 80%."),
    ] = runner.SEEDS,
    engine: Annotated[
        str | None, typer.Option(help=f"{ENGINE_HELP} Default: threads, or processes for MLPs on the CPU.")
    ] = None,
    device: Device = "cpu",
    equal_rate: Annotated[
        float | None, typer.Option(help="Use this learning rate for all methods instead of their tuned rates.")
    ] = None,
    opening: Annotated[
        bool, typer.Option(help="Start with a 20-second preview race with fixed settings on a simulated clock.")
    ] = True,
    out: Annotated[Path, typer.Option(help="Folder to write report.html and results.json to.")] = Path("runs/race"),
    cuda_graphs: Annotated[
        bool | None, typer.Option(help=f"{GRAPHS_HELP} Default: on GPUs, unless a method cannot use them.")
    ] = None,
) -> None:
    """Time five methods to 80% accuracy on Fashion-MNIST, with and without a straggler (a slow worker).

    The methods are single-worker SGD, synchronous SGD, Hogwild!, PD-ASGD and LayUp.
    """
    with plain_errors():
        out = output_folder(out, *FILES)
        if workers is None:
            workers = runner.default_workers()
        if engine is None:
            engine = runner.default_engine(model, device)
        arguments: dict[str, Any] = {
            "workers": workers,
            "model": model,
            "samples": samples,
            "seeds": seeds,
            "engine": engine,
            "devices": parse_devices(device),
            "equal_rate": equal_rate,
            "cuda_graphs": "auto" if cuda_graphs is None else cuda_graphs,
        }
        preview_race = Sweep("opening")
        full_race = Sweep("race", arguments=arguments)

        clock = "virtual clock" if engine == "virtual" else f"wall-clock time ({engine})"
        title = f"Full race: {model} model, {workers} workers, {clock}"

        def on_start() -> None:
            _print_paragraphs([STRAGGLER_NOTE, RULE])
            if opening:
                _run_preview(preview_race)
            typer.echo(title)
            typer.echo("Press Ctrl-C to stop early and get a report on the finished runs.")
            if engine != "virtual" and (warning := check_cpu_headroom(workers)):
                full_race.notes.append(warning)
            _print_paragraphs(full_race.notes)

        interrupted = False
        try:
            runner.run_race(full_race, **arguments, first=on_start, say=typer.echo)
        except KeyboardInterrupt:
            interrupted = True
            full_race.notes.append("The race was interrupted. Only finished runs are included.")
            finished = full_race.finished or preview_race.finished
            if not finished:
                raise
            typer.echo("\nInterrupted. Finished runs:\n  " + "\n  ".join(finished))

        keep_earlier_results(out, *FILES)
        full_race.to_json(out / "results.json")
        if preview_race.finished:
            preview_race.to_json(out / "opening.json")
        page = report.render_page(full_race, title, render_preview(preview_race))
        (out / "report.html").write_text(page, encoding="utf-8")

        print_results(full_race)
        typer.echo(f"Plots and full tables: {out / 'report.html'} (raw results: {out / 'results.json'})")
        if interrupted:
            raise typer.Exit(130)


def _run_preview(preview_race: Sweep) -> None:
    """Run the simulated preview of `minilayup race` and print its findings, even if it is interrupted."""
    try:
        preview.run_preview(preview_race, echo=lambda text: typer.echo(text, nl=False))
    finally:
        if preview_race.finished:
            typer.echo()
            _print_paragraphs([*describe_race(judge_race(preview_race)), PREVIEW_NOTE])


def render_preview(preview_race: Sweep) -> str:
    """Render the `minilayup race` preview as HTML for the report: an animated replay and the findings."""
    if not preview_race.finished:
        return ""
    conditions = judge_race(preview_race)
    parts = [
        f"<h1>Simulated preview: {preview.WORKERS} workers</h1>",
        f"<p>{PREVIEW_NOTE} It uses a virtual clock: each worker has a simulated processor of its own, and "
        "communication is free. Real workers share this machine, so a single worker is harder to beat.</p>",
        render_paragraphs(describe_race(conditions)),
        render_tables(conditions),
        "<p>The replay shows only the first seed, so its order can differ from the tables, which use all seeds.</p>",
        Replay(data=encode_race(preview_race)).page(),
    ]
    return "\n".join(parts)


def print_results(full_race: Sweep) -> None:
    """Print each condition's table, and then who won."""
    conditions = judge_race(full_race)
    for standings in conditions:
        if standings.contest.completed:
            print_table(standings.tabulate())
    typer.echo()
    if full_race.finished:
        _print_paragraphs([TABLE_NOTE])
    _print_paragraphs(describe_race(conditions))


def _print_paragraphs(texts: list[str]) -> None:
    for text in texts:
        typer.echo(textwrap.fill(text, 100, break_on_hyphens=False) + "\n")
