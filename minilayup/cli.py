"""The command line.  Everything it does is one call of the library."""

from __future__ import annotations

from typing import Annotated

import typer

from .commands import compare as comparing
from .commands import course as lessons
from .commands import train as training
from .commands.common import plain_errors
from .commands.race import race

app = typer.Typer(
    help="Asynchronous SGD that can be touched: races, runs and lessons.",
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)


@app.command(epilog="Example: minilayup doctor")
def doctor() -> None:
    """What this machine has, and what will be slow or missing, in plain words."""
    from .commands.doctor import findings, report

    typer.echo(report(findings()))


app.command(epilog="Example: minilayup race --engine virtual --seeds 3")(race)
app.command(epilog="Example: minilayup train layup --task fashion-mnist --model cnn --workers 2")(training.train)
app.command(epilog="Example: minilayup resume run.pt --samples 400000")(training.resume)
app.command(epilog="Example: minilayup compare sync-sgd hogwild layup --slow 4")(comparing.compare)
app.command(epilog="Example: minilayup exchanges --seeds 1")(comparing.exchanges)


@app.command(epilog="Example: minilayup bench --only import")
def bench(
    only: Annotated[str | None, typer.Option(help="Measure only the figures whose name contains this.")] = None,
    pairs: Annotated[int, typer.Option(help="Pairs timed alternately for each figure.")] = 15,
    json: Annotated[bool, typer.Option("--json", help="Print JSON instead of a table.")] = False,
) -> None:
    """The performance figures, each a ratio of two things timed alternately in one run."""
    from .experiments.benchmarks.suite import as_json, main_table, run_all

    with plain_errors():
        figures = run_all(pairs=pairs, only=only)
        typer.echo(as_json(figures) if json else main_table(figures))


course = typer.Typer(
    help="Hand the lessons out, as notebooks or as web pages, and grade what comes back.", no_args_is_help=True
)
course.command(epilog="Example: minilayup course export handout 04 05")(lessons.export)
course.command(epilog="Example: minilayup course numbers --write numbers.json")(lessons.numbers)
course.command(epilog="Example: minilayup course grade submissions --out grades")(lessons.grade)
course.command(epilog="Example: minilayup course site site")(lessons.site)
app.add_typer(course, name="course")
app.command(epilog="Example: minilayup lab my-lessons")(lessons.lab)
