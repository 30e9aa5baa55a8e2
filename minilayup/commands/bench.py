"""The command ``minilayup bench``."""

from typing import Annotated

import typer

from .common import plain_errors
lazy from ..experiments.benchmarks.suite import as_json, main_table, run_all


def bench(
    only: Annotated[str | None, typer.Option(help="Run only the benchmarks whose name contains this text.")] = None,
    pairs: Annotated[int, typer.Option(help="Number of times to time each benchmark and its reference.")] = 15,
    json: Annotated[bool, typer.Option("--json", help="Print the results as JSON instead of a table.")] = False,
) -> None:
    """Run the performance benchmarks.

    Each workload is timed alternately with a reference workload, and the result is their ratio.
    """
    with plain_errors():
        results = run_all(pairs=pairs, only=only or "")
        typer.echo(as_json(results) if json else main_table(results))
