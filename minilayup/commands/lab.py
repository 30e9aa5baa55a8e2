"""The `minilayup lab` command."""

import os
import signal
import subprocess
import sys
import sysconfig
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

import typer

from ..errors import ArgumentError
from .common import plain_errors
lazy from ..course.bundled import lesson_folder, shipped_notebooks


def lab(
    folder: Annotated[
        Path | None,
        typer.Argument(help="Folder for your copy of the lessons. Default: minilayup-lessons. Authors pass notebooks."),
    ] = None,
    allow_root: Annotated[
        bool, typer.Option("--allow-root", help="Allow JupyterLab to run as root, for example in a container.")
    ] = False,
    port: Annotated[
        int | None, typer.Option(min=1, max=65535, help="Port to listen on. Default: 8888, or a free one.")
    ] = None,
    no_browser: Annotated[
        bool, typer.Option("--no-browser", help="Only print the address, for example over SSH or in a container.")
    ] = False,
) -> None:
    """Open your own copy of the lessons in JupyterLab."""
    notes: list[str] = []

    def on_note(note: str) -> None:
        typer.echo(note)
        notes.append(note)

    with plain_errors():
        if find_spec("jupyterlab") is None:
            raise ArgumentError("JupyterLab is not installed. Run: pip install jupyterlab ipywidgets")
        folder = lesson_folder(folder, on_note)

    typer.echo(f"The notebooks are in {folder}. Press Ctrl-C to stop JupyterLab.")
    root = folder.parent if folder == shipped_notebooks() else folder  # Lessons link to a checkout's docs and source.
    command = [sys.executable, "-m", "jupyterlab", f"--notebook-dir={root}"]
    first = (folder / "00_start_here.ipynb").relative_to(root).as_posix()
    command.append(f"--LabApp.default_url=/lab/tree/{first}")  # Unlike a file argument, this is in the printed address.
    if port is not None:
        command += [f"--port={port}", "--ServerApp.port_retries=0"]  # A tunnel would not lead to another port.
    if no_browser:
        command.append("--no-browser")
    if notes:
        command.append("--log-level=ERROR")  # The log would push them off the screen. The URL is still printed.
    if allow_root:
        command.append("--allow-root")
    # `make lab` does not activate its environment, but cells and terminals need its commands, such as torchrun.
    path = os.pathsep.join([sysconfig.get_path("scripts"), *os.get_exec_path()])

    # JupyterLab gets Ctrl-C too, and asks before it stops. Its kernels would inherit SIG_IGN, but not a handler.
    handler = signal.signal(signal.SIGINT, lambda *_: None)
    try:
        status = subprocess.call(command, env=os.environ | {"PATH": path})
    finally:
        signal.signal(signal.SIGINT, handler)
    for note in notes:
        typer.echo(note)
    raise typer.Exit(status)
