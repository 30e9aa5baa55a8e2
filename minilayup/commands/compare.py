"""The commands ``minilayup compare`` and ``minilayup exchanges``."""

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any

import typer

from ..errors import ArgumentError, warn
from ..experiments.compare import compare as compare_methods
from ..experiments.paper import baselines
from ..experiments.paper.exchange_rules import compare_exchanges, serialize_sweep
from ..experiments.paper.workloads import WORKLOADS
from ..methods import BY_NAME
from ..tasks import fashion_mnist
from .common import (
    ENGINE_HELP,
    FASHION_MNIST_MODELS,
    SKEW_HELP,
    WORKERS_HELP,
    Probability,
    apply_probability,
    format_flag,
    has_one_thread,
    keep_earlier_results,
    make_method,
    output_folder,
    plain_errors,
    print_table,
)
from .presets import print_comparison, run_preset

FILES = ("runs.csv", "results.json")
DEFAULT_CACHE = Path("runs/cache")
DEFAULT_OPTIONS: dict[str, Any] = {"samples": 12_800, "seeds": 3, "batch_size": 32, "target": 0.75, "engine": "virtual"}
Cache = Annotated[Path, typer.Option(help="Folder that caches finished runs, so that an interrupted command resumes.")]


def _describe_presets() -> str:
    included = {type(method) for method in baselines.contestants().values()}
    omitted = [name for name, method_class in BY_NAME.items() if method_class not in included]
    return (
        "Run a predefined experiment. 'paper' tests the published claims about LayUp and PD-ASGD against equally tuned "
        "baselines. 'scale' draws the fastest method by condition, and scaling up to 1,024 workers. 'baselines' "
        f"surveys {len(included)} of the {len(BY_NAME)} methods with only their learning rates tuned, and omits "
        f"{', '.join(omitted)}."
    )


def compare(
    methods: Annotated[list[str] | None, typer.Argument(help=f"Methods to compare: {', '.join(BY_NAME)}.")] = None,
    preset: Annotated[str | None, typer.Option(help=_describe_presets())] = None,
    model: Annotated[
        str | None, typer.Option(help=f"Model to train: {FASHION_MNIST_MODELS}. Default: small-mlp.")
    ] = None,
    workers: Annotated[int | None, typer.Option(help=f"{WORKERS_HELP} Default: 4.")] = None,
    samples: Annotated[int | None, typer.Option(help="Training samples per run. Default: 12,800.")] = None,
    seeds: Annotated[
        int | None, typer.Option(help="Number of seeds per method after learning rate tuning. Default: 3.")
    ] = None,
    target: Annotated[
        float | None, typer.Option(help="Report the time to reach this test accuracy. Default: 0.75.")
    ] = None,
    slow: Annotated[float | None, typer.Option(help="Make the last worker a straggler, slower by this factor.")] = None,
    skew: Annotated[float | None, typer.Option(help=f"{SKEW_HELP} Default: 0.")] = None,
    engine: Annotated[str | None, typer.Option(help=f"{ENGINE_HELP} Default: virtual.")] = None,
    out: Annotated[Path, typer.Option(help="Folder to write the results to, as CSV and JSON.")] = Path("runs/compare"),
    cache: Cache = DEFAULT_CACHE,
    configurations: Annotated[
        int | None,
        typer.Option(
            help="Try this many configurations of learning rate, momentum and main parameters per method. Default: "
            "only the learning rate is tuned, or 8 in the presets 'paper' and 'scale'."
        ),
    ] = None,
    device: Annotated[
        str | None, typer.Option(help="With --preset paper: run the papers' workloads on these devices, such as gpu.")
    ] = None,
    workload: Annotated[
        list[str] | None,
        typer.Option(help=f"With --preset paper: {', '.join(WORKLOADS)}. Repeatable. Default: all whose data exists."),
    ] = None,
    download: Annotated[
        bool | None, typer.Option("--download", help="With --preset paper: download missing data.")
    ] = None,
    probability: Probability = None,
    cuda_graphs: Annotated[
        bool | None, typer.Option("--cuda-graphs", help="With --preset paper: replay the passes from CUDA graphs.")
    ] = None,
) -> None:
    """Compare methods on Fashion-MNIST, with equal tuning and significance tests."""
    # This must be the first statement, so that the options are the only local variables.
    given = {name: value for name, value in locals().items() if value is not None}
    with plain_errors():
        if preset is None:
            _run_comparison(**given)
        else:
            run_preset(**given)


def _run_comparison(
    out: Path,
    cache: Path,
    methods: Sequence[str] = (),
    model: str = "small-mlp",
    workers: int | None = None,
    slow: float | None = None,
    skew: float = 0.0,
    probability: float | None = None,
    **options: Any,
) -> None:
    """Compare methods with the command-line options that were given. ``options`` are passed to `minilayup.compare`."""
    if unused := [format_flag(name) for name in options if name in ("device", "workload", "download", "cuda_graphs")]:
        raise ArgumentError(f"Only --preset paper takes {', '.join(unused)}. Add that preset, or omit them.")
    out = output_folder(out, *FILES)
    if not methods:
        raise ArgumentError("No methods to compare. Name at least one, as in 'minilayup compare sync-sgd layup'.")
    if workers is None:
        workers = 4
    elif all(map(has_one_thread, methods)):
        warn(f"--workers {workers} has no effect, because each of these methods has one worker.")
    contestants = [make_method(name, None if has_one_thread(name) else workers) for name in methods]
    comparison = compare_methods(
        fashion_mnist(model, skew=skew),
        apply_probability(contestants, probability, is_tuned="configurations" in options),
        slow={} if slow is None else {workers - 1: slow},
        cache=cache,
        **DEFAULT_OPTIONS | options,
    )

    typer.echo("\n".join(comparison._describe_methods()))
    print_table(comparison._tabulate())
    keep_earlier_results(out, *FILES)
    csv_path = comparison.to_csv(out / "runs.csv")
    json_path = comparison.to_json(out / "results.json")
    typer.echo(f"Wrote {csv_path}, {json_path}")


def exchanges(
    workers: Annotated[int, typer.Option(help="Number of workers, at least 2.")] = 4,
    samples: Annotated[int, typer.Option(help="Training samples after which a run has missed the target.")] = 12_800,
    seeds: Annotated[int, typer.Option(help="Number of seeds per exchange rule and condition.")] = 10,
    out: Annotated[Path | None, typer.Option(help="Folder to write the results to, as exchanges.json.")] = None,
    cache: Cache = DEFAULT_CACHE,
    model: Annotated[str, typer.Option(help=f"Model to train: {FASHION_MNIST_MODELS}.")] = "small-mlp",
) -> None:
    """Compare LayUp's rules for exchanging weights between workers.

    Trains on non-IID data on the virtual clock, at three latencies, with and without a straggler. Takes 15 minutes.
    """
    with plain_errors():
        folder = output_folder(out, "exchanges.json") if out else None
        sweep = compare_exchanges(
            workers=workers, samples=samples, seeds=seeds, cache=cache, finished=print_comparison, model=model
        )
        typer.echo(f"\n{sweep.table()}")
        if folder:
            keep_earlier_results(folder, "exchanges.json")
            (folder / "exchanges.json").write_text(serialize_sweep(sweep), encoding="utf-8")
