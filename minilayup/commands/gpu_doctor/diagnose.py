"""The sequence of `minilayup doctor --gpu`. This process never uses a GPU, so that it survives any check."""

import tempfile
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import typer

from ...errors import ArgumentError, choose, number
from ...runtime.gpu.simulated import is_simulated
from ..common import print_table
from .checks import Check, list_checks
from .isolation import CheckProcess
from .outcome import Outcome
from .report import Report
from .system import describe_system, find_devices, query_driver

MAX_GPUS = 2


def diagnose(out: Path, *, only: str | None, timeout: float) -> Report:
    """Run the GPU checks, print their outcomes and write the report.

    Args:
        out: The report file. It is rewritten before each check, in case this process is killed.
        only: Run only the checks whose name contains this text.
        timeout: Seconds after which a check counts as hung.

    Raises:
        ArgumentError: If an argument is invalid, the report cannot be written or there is no GPU.
        KeyboardInterrupt: After Ctrl-C, once the report is written.
    """
    number("timeout", timeout, 0, open_low=True)
    checks = [check for check in list_checks() if only is None or only in check.name]
    if not checks:
        choose("only", only, [check.name for check in list_checks()])  # Raises an error that suggests valid names.
    checks.insert(0, Check("system", describe_system))

    names = ["driver", "devices", *(check.name for check in checks)]
    report = Report({name: Outcome("skipped", "the command ended before this check") for name in names})
    _write(report, out)
    typer.echo("Testing the GPUs. All checks take about two minutes. Ctrl-C stops early and keeps the results.")
    try:
        with (
            tempfile.TemporaryDirectory(prefix="lu-", ignore_cleanup_errors=True) as folder,
            closing(CheckProcess(Path(folder), timeout)) as process,
        ):
            _run_checks(checks, process, report, out)
    finally:
        try:
            _write(report, out)
        finally:
            _print_summary(report)
        typer.echo(f"To report a problem or share the results, attach {out}")

    if report.outcomes["devices"].status == "skipped":
        raise ArgumentError("--gpu found no GPU to test. Run `minilayup doctor` to see what PyTorch finds.")
    return report


def _run_checks(checks: list[Check], process: CheckProcess, report: Report, out: Path) -> None:
    width = max(map(len, report.outcomes))

    def run(name: str, function: Callable[[], Outcome]) -> Outcome:
        report.outcomes[name] = Outcome("unfinished", "the command ended during this check")
        with suppress(OSError):  # The checks are still worth running. The final write reports the error.
            report.write(out)
        typer.echo(f"{name:<{width}}  ", nl=False)
        outcome = process.run(function)
        if is_simulated(report.devices):
            outcome.message = f"[simulated] {outcome.message}"
        report.outcomes[name] = outcome
        typer.echo(f"{outcome.status:<9} {outcome.message}".splitlines()[0])
        if outcome.status == "unfinished":
            raise KeyboardInterrupt
        return outcome

    run("driver", query_driver)
    report.devices = run("devices", find_devices).values.get("usable", [])[:MAX_GPUS]
    for check in checks:
        if obstacle := check.find_obstacle(report.devices):
            report.outcomes[check.name] = Outcome("skipped", obstacle)
        else:
            run(check.name, partial(check.function, report.devices[: check.gpus]))


def _print_summary(report: Report) -> None:
    table = report.tabulate_speed()
    if table.rows:
        print_table(table)
    typer.echo()
    skipped: dict[str, list[str]] = {}
    for name, outcome in report.select("skipped").items():
        skipped.setdefault(outcome.message, []).append(name)
    for reason, names in skipped.items():
        subject = ", ".join(names) if len(names) <= 3 else f"{len(names)} checks"
        typer.echo(f"Skipped {subject}: {reason}")
    if failed := report.select("failed"):
        typer.echo(f"Failed: {', '.join(failed)}")
    typer.echo(report.summarize())


def _write(report: Report, out: Path) -> None:
    try:
        report.write(out)
    except OSError as error:
        raise ArgumentError(
            f"out={str(out)!r} cannot be written to ({error.strerror}). Pass --out with a file in a writable folder."
        ) from None
