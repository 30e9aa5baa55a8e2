"""The predefined experiments of ``minilayup compare --preset``."""

import functools
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import typer

from ..display.json_output import format_json
from ..errors import ArgumentError, DataError, choose, positive_int
from ..experiments.comparison import Comparison
from ..experiments.paper import baselines, regimes, report, scaling
from ..experiments.paper.protocol import Protocol, Study
from ..experiments.paper.rows import PROTOCOL, make_simulated_rows
from ..experiments.paper.workloads import WORKLOADS, make_workload_rows
from .common import format_flag, keep_earlier_results, output_folder, parse_devices, print_table
lazy from ..display import plotting

# The options that each preset accepts. Its other settings are fixed.
PRESET_OPTIONS = {
    "paper": (
        "seeds",
        "samples",
        "target",
        "configurations",
        "device",
        "workload",
        "workers",
        "download",
        "cuda_graphs",
    ),
    "scale": ("seeds", "samples", "target", "configurations", "workers"),
    "baselines": (),
}
SCALE_FILES = ("scale.json", "regimes.svg", "scaling.svg")
BASELINES_FILES = ("baselines.md", "baselines.json", "baselines.csv")


def run_preset(preset: str, out: Path, cache: Path, **given: Any) -> None:
    """Run a preset with the command-line options that were given, and write its results to ``out``."""
    accepted = PRESET_OPTIONS[choose("preset", preset, PRESET_OPTIONS)]
    if conflicts := [name for name in given if name not in accepted]:
        names = ["the method names" if name == "methods" else format_flag(name) for name in conflicts]
        raise ArgumentError(f"preset={preset!r} has fixed settings. Omit {', '.join(names)}.")
    if "seeds" in given:
        positive_int("seeds", given["seeds"], at_least=2)  # An interval needs two.

    run = {"paper": _run_paper, "scale": _run_scale, "baselines": _run_baselines}[preset]
    paths = run(out, cache, **given)  # type: ignore[operator]
    typer.echo(f"\nWrote {', '.join(map(str, paths))}")


def _run_paper(
    out: Path,
    cache: Path,
    device: str = "cpu",
    workload: Sequence[str] = (),
    workers: int | None = None,
    download: bool = False,
    cuda_graphs: bool = False,
    **changes: Any,
) -> list[Path]:
    """Run the simulated rows of the claims table, or on GPUs the papers' workloads."""
    for name in workload:
        choose("workload", name, WORKLOADS)
    is_simulated = device == "cpu" and not workload
    if is_simulated and (workers is not None or download):
        raise ArgumentError("--workers and --download apply to the papers' workloads. Add --device gpu, or omit them.")
    if cuda_graphs and device == "cpu":
        raise ArgumentError("--cuda-graphs needs GPUs. Add --device gpu, or omit it.")
    if not is_simulated and "target" in changes and len(workload) != 1:
        raise ArgumentError("--target applies to one workload. Select it with --workload.")

    out = output_folder(out, *report.FILES)
    parts = report.read_parts(out)
    keep_earlier = functools.cache(lambda: keep_earlier_results(out, *report.FILES))  # Only before the first write.
    if is_simulated:
        study = Study(replace(PROTOCOL, **changes), cache)
        typer.echo("Testing the claims on the virtual clock. If interrupted, the same command resumes.")
        parts[report.SIMULATED] = report.make_part(study, make_simulated_rows(study))
    else:
        devices = parse_devices(device, workers)
        workers = max(2, len(devices)) if workers is None else positive_int("workers", workers, at_least=2)
        for name in workload or WORKLOADS:
            study = Study(replace(WORKLOADS[name].protocol, **changes), cache)
            try:
                task = WORKLOADS[name].load(download=download)
            except DataError as error:
                if workload or download:
                    raise
                typer.echo(f"Skipping {name}, which needs --download or a copy of its data: {error}", err=True)
                continue
            rows = make_workload_rows(study, WORKLOADS[name], task, devices, workers, cuda_graphs)
            parts[name] = report.make_part(study, rows)
            keep_earlier()
            report.write_parts(parts, out)

    typer.echo(report.render_text(parts))
    keep_earlier()
    return report.write_parts(parts, out)


def _run_scale(out: Path, cache: Path, workers: int = max(scaling.WORKERS), **changes: Any) -> list[Path]:
    """Measure and draw the fastest method by condition, and the scaling up to ``workers`` workers."""
    positive_int("workers", workers, at_least=2)
    study = Study(Protocol(**changes), cache)
    out = output_folder(out, *SCALE_FILES)
    cells = regimes.measure_regimes(study)
    points = scaling.measure_scaling(study, [*(count for count in scaling.WORKERS if count < workers), workers])

    keep_earlier_results(out, *SCALE_FILES)
    (out / "scale.json").write_text(format_json(study.to_dict(regimes=cells, scaling=points)), encoding="utf-8")
    with plotting.use_style():
        figures = {
            "regimes.svg": (regimes.plot_regimes(cells), "The fastest method by straggler and communication cost"),
            "scaling.svg": (scaling.plot_scaling(points), "Throughput and drift by number of workers"),
        }
        for name, (figure, description) in figures.items():
            (out / name).write_text(plotting.to_standalone(plotting.render(figure, description)), encoding="utf-8")

    for cell in cells:
        ties = f", with no clear lead over {', '.join(cell['ties'])}" if cell["ties"] else ""
        typer.echo(
            f"Slowdown {cell['slowdown']:g}, all-reduce {cell['all_reduce_steps']:g} steps: {cell['fastest']}{ties}"
        )
    return [out / name for name in (*figures, "scale.json")]


def print_comparison(comparison: Comparison) -> None:
    """Print the table of a condition that has just finished."""
    print_table(comparison.table())


def _run_baselines(out: Path, cache: Path) -> list[Path]:
    out = output_folder(out, *BASELINES_FILES)
    sweeps = baselines.compare_baselines(cache, finished=print_comparison)
    for sweep in sweeps.values():
        typer.echo(f"\n{sweep.table()}")
    _keep_earlier_baselines(out)
    return baselines.write(sweeps, out)


def _keep_earlier_baselines(out: Path) -> None:
    """Keep an earlier report of the baselines, with links to its own plots."""
    plots = [path.name for path in out.glob("baselines_*[a-z].svg")]
    kept = keep_earlier_results(out, *BASELINES_FILES, *plots)
    if "baselines.md" in kept:
        path = out / kept["baselines.md"]
        text = path.read_bytes()
        for name in plots:
            text = text.replace(f"({name})".encode(), f"({kept[name]})".encode())
        path.write_bytes(text)
