"""The ``minilayup`` command-line interface. The commands are implemented in `minilayup.commands`."""

from typing import Annotated

import typer

from ._version import __version__
from .commands.bench import bench
from .commands.compare import compare, exchanges
from .commands.course import export, grade, numbers, override, site
from .commands.gpu_doctor.command import doctor
from .commands.lab import lab
from .commands.race import race
from .commands.train import resume, train


def _show_version(is_requested: bool) -> None:
    if is_requested:
        typer.echo(f"minilayup {__version__}")
        raise typer.Exit


def _declare_options(
    version: Annotated[bool, typer.Option("--version", callback=_show_version, help="Show the version.")] = False,
) -> None:
    """Declare the options that precede a command."""


app = typer.Typer(
    callback=_declare_options,
    help="Train and compare synchronous and asynchronous SGD methods, and open the lessons that explain them.",
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)
app.command(epilog="Example: minilayup doctor")(doctor)
app.command(epilog="Example: minilayup race --engine virtual --seeds 3")(race)
app.command(epilog="Example: minilayup train layup --probability 1.0 --model cnn --workers 2")(train)
app.command(epilog="Example: minilayup resume run.pt --samples 400000")(resume)
app.command(epilog="Example: minilayup compare sync-sgd hogwild layup --probability 1.0")(compare)
app.command(epilog="Example: minilayup exchanges --seeds 1")(exchanges)
app.command(epilog="Example: minilayup bench --only import")(bench)
app.command(epilog="Example: minilayup lab my-lessons")(lab)

course = typer.Typer(help="Export the lessons as handouts or a website, and grade submissions.", no_args_is_help=True)
course.command(epilog="Example: minilayup course export handout 04 05")(export)
course.command(epilog="Example: minilayup course numbers --write numbers.json")(numbers)
course.command(epilog="Example: minilayup course grade submissions --out grades")(grade)
course.command(epilog="Example: minilayup course override 7001 04.2 --points 1 --reason 'It is right.'")(override)
course.command(epilog="Example: minilayup course site site")(site)
app.add_typer(course, name="course")
