"""`minilayup compare` and `minilayup exchanges`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from ..errors import ArgumentError
from .common import CACHE, Cache, Workers, has_one_thread, method_of, output_folder, plain_errors, tell


def compare(
    methods: Annotated[list[str] | None, typer.Argument(help="Those that `minilayup train` knows.")] = None,
    preset: Annotated[
        str | None, typer.Option(help="baselines: every method, on like and unlike data, with a slow worker.")
    ] = None,
    model: Annotated[str | None, typer.Option(help="On Fashion-MNIST; default small-mlp.")] = None,
    workers: Annotated[int | None, typer.Option(help="Threads of each method, or its blocks; default 4.")] = None,
    samples: Annotated[int | None, typer.Option(help="Training samples of each run; default 12,800.")] = None,
    seeds: Annotated[int | None, typer.Option(help="Runs of each method at its learning rate; default 3.")] = None,
    target: Annotated[float | None, typer.Option(help="Test accuracy to be reached; default 0.75.")] = None,
    slow: Annotated[float | None, typer.Option(help="The last worker computes so many times slower.")] = None,
    skew: Annotated[float | None, typer.Option(help="How different the workers' labels are, 0 to 1.")] = None,
    engine: Annotated[str | None, typer.Option(help="virtual (the default), threads or processes.")] = None,
    out: Annotated[Path, typer.Option(help="Folder for the table's numbers.")] = Path("runs/compare"),
    cache: Cache = CACHE,
) -> None:
    """Compare methods fairly: the learning rate of each is chosen from one grid, and noise is called noise."""
    from ..errors import choose
    from ..experiments.compare import compare as run
    from ..tasks import fashion_mnist

    own = {"methods": methods, "model": model, "workers": workers, "samples": samples, "seeds": seeds, "target": target,
           "slow": slow, "skew": skew, "engine": engine}  # fmt: skip
    with plain_errors():
        where = output_folder(out)
        if preset is not None:
            from ..experiments.baselines import compare_baselines, write

            choose("preset", preset, ["baselines"])
            if given := [name for name, value in own.items() if value]:
                raise ArgumentError(f"preset={preset!r} has settings of its own: leave out {', '.join(given)}")
            found = compare_baselines(cache, finished=lambda comparison: tell(comparison.table()))
            typer.echo("".join(f"\n{one.table()}\n" for one in found.values()))
            typer.echo(f"Written: {', '.join(map(str, write(found, where)))}")
            return
        threads = 4 if workers is None else workers
        comparison = run(
            fashion_mnist(model or "small-mlp", skew=skew or 0.0),
            [method_of(name, None if has_one_thread(name) else threads) for name in methods or []],
            samples=12_800 if samples is None else samples, seeds=3 if seeds is None else seeds, batch_size=32,
            target=0.75 if target is None else target, slow={} if slow is None else {threads - 1: slow},
            engine=engine or "virtual", cache=cache,
        )  # fmt: skip
        tell(comparison.table())
        typer.echo(f"Written: {comparison.to_csv(where / 'runs.csv')}, {comparison.to_json(where / 'results.json')}")


def exchanges(
    workers: Workers = 4,
    samples: Annotated[int, typer.Option(help="Training samples of each run.")] = 20_000,
    seeds: Annotated[int, typer.Option(help="Runs of each rule.")] = 2,
    out: Annotated[Path | None, typer.Option(help="Folder for exchanges.json.")] = None,
    cache: Cache = CACHE,
) -> None:
    """Compare LayUp's exchange rules on the CNN, on the virtual clock, in about 20 minutes: which should be default?"""
    from ..experiments.exchange_rules import compare_exchanges, stored

    with plain_errors():
        where = output_folder(out) if out else None
        found = compare_exchanges(workers, samples, seeds, cache, lambda own: tell(own.table()))
        typer.echo(f"\n{found.table()}")
        if where:
            (where / "exchanges.json").write_text(stored(found), encoding="utf-8")
