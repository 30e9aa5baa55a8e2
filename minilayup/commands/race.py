"""`minilayup race`."""

from __future__ import annotations

from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from .common import Device, Model, devices, output_folder, plain_errors, tell

if TYPE_CHECKING:
    from ..experiments.sweep import Sweep

Engine = Annotated[
    str | None,
    typer.Option(
        help="threads, processes (one a worker) or virtual (replayable); default threads, for MLPs processes."
    ),
]


def race(
    workers: Annotated[int | None, typer.Option(help="Threads of each method; default 2, or 4 on 4 cores.")] = None,
    model: Model = "cnn",
    samples: Annotated[int, typer.Option(help="Training samples of each run.")] = 16_000,
    seeds: Annotated[int, typer.Option(help="Runs of each method, from different initial weights.")] = 3,
    engine: Engine = None,
    device: Device = "cpu",
    equal_rate: Annotated[
        float | None, typer.Option(help="One learning rate for all, instead of each method's tuned one.")
    ] = None,
    opening: Annotated[
        bool, typer.Option(help="Begin with the same race for everybody: half a minute, on the virtual clock.")
    ] = True,
    out: Annotated[Path, typer.Option(help="Folder for report.html and results.json.")] = Path("runs/race"),
) -> None:
    """Who has learned first if one worker is slow? On the virtual clock, then on this machine's own cores."""
    from ..experiments.findings import told
    from ..experiments.race.cpu_headroom import what_is_missing
    from ..experiments.race.preview import run_opening
    from ..experiments.race.report import write
    from ..experiments.race.runner import default_workers, run_race, suiting_engine
    from ..experiments.sweep import Sweep

    with plain_errors():
        out = output_folder(out)
        workers = default_workers() if workers is None else workers
        engine = suiting_engine(model, device) if engine is None else engine
        arguments = {"workers": workers, "model": model, "samples": samples, "seeds": seeds, "engine": engine,
                     "devices": devices(device), "equal_rate": equal_rate}  # fmt: skip
        opened, entered = Sweep("opening"), Sweep("race", arguments=arguments)

        def first() -> None:
            if opening:
                run_opening(opened, say=lambda text: typer.echo(text, nl=False))
                typer.echo("\n".join(told(opened)) + "\n")
            typer.echo(f"Next: {title(entered)}. Ctrl-C ends it, and what is finished is kept.")
            if engine != "virtual" and (missing := what_is_missing(workers)):
                entered.notes.append(missing)
                typer.echo(missing)

        interrupted = False
        try:
            run_race(
                entered, workers=workers, model=model, samples=samples, seeds=seeds, engine=engine,
                devices=devices(device), equal_rate=equal_rate, first=first, say=typer.echo,
            )  # fmt: skip
        except KeyboardInterrupt:
            interrupted = True
            entered.notes.append("Interrupted: what follows is what was finished.")
            typer.echo("\nInterrupted. Finished: " + ("; ".join(entered.finished or opened.finished) or "no run") + ".")
        entered.to_json(out / "results.json")
        if opened.finished:
            opened.to_json(out / "opening.json")
        write(entered, out / "report.html", replayed(opened))
        conclude(opened, entered)
        inside = "The race replayed, curves" if opened.finished else "Curves"
        typer.echo(f"\n{inside} and all numbers: {out / 'report.html'}; raw: {out / 'results.json'}")
        if interrupted:
            raise typer.Exit(130)


def replayed(opened: Sweep) -> str:
    """What the report begins with: the opening race as a figure that replays it, and what it has shown."""
    from ..course.figures.replay import Replay
    from ..experiments.findings import told
    from ..experiments.race.replay import replay

    if not opened.finished:
        return ""
    sentences = "\n".join(f"<p>{escape(sentence)}</p>" for sentence in told(opened))
    return f"<h1>Who has learned first if one worker is slow?</h1>\n{Replay(data=replay(opened)).page()}\n{sentences}"


def title(entered: Sweep) -> str:
    """Where the main race was run."""
    workers, engine = entered.arguments["workers"], entered.arguments["engine"]
    where = "on the virtual clock" if engine == "virtual" else f"in {engine} of this machine"
    return f"{workers} workers {where}"


def conclude(opened: Sweep, entered: Sweep) -> None:
    """The last words: a sentence a finding, then a table; report.html has the rest."""
    from ..experiments.findings import summary, told

    if opened.finished:
        typer.echo("\n" + "\n".join(["On the virtual clock, the same for everybody:", *told(opened)]))
    if entered.finished:
        typer.echo("\n" + "\n".join([f"{title(entered)}:", *entered.notes, *told(entered)]))
        tell(summary(entered))
