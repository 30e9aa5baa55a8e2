"""The options of the `minilayup doctor` command."""

from pathlib import Path
from typing import Annotated

import typer

from ...errors import ArgumentError
from ..common import plain_errors
from ..doctor import findings, report
lazy from .diagnose import diagnose  # It imports the benchmarks.

DEFAULT_OUT = Path("minilayup-gpu-report.json")
DEFAULT_TIMEOUT = 90.0


def doctor(
    gpu: Annotated[
        bool, typer.Option("--gpu", help="Test and measure the GPUs for about two minutes, and write a report.")
    ] = False,
    out: Annotated[Path | None, typer.Option(help=f"With --gpu: the report file. Default: {DEFAULT_OUT}.")] = None,
    only: Annotated[str | None, typer.Option(help="With --gpu: run the checks whose name contains this text.")] = None,
    timeout: Annotated[
        float | None, typer.Option(help=f"With --gpu: seconds allowed per check. Default: {DEFAULT_TIMEOUT:g}.")
    ] = None,
) -> None:
    """Check the hardware and the installation, and report anything that is missing or will be slow."""
    with plain_errors():
        if not gpu:
            if (out, only, timeout) != (None, None, None):
                raise ArgumentError("--out, --only and --timeout apply to the GPU checks. Add --gpu.")
            typer.echo(report(findings()))
            return

        outcome = diagnose(out or DEFAULT_OUT, only=only, timeout=DEFAULT_TIMEOUT if timeout is None else timeout)
        if outcome.select("failed"):
            raise typer.Exit(1)
