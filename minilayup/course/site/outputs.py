"""What a notebook's cells print and display, run in a kernel and shown on a page that has none."""

from __future__ import annotations

import html
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ...errors import ArgumentError
from ..notebook import begins, source
from .markdown import Link, displayed, prose

Output = Mapping[str, Any]  # as the notebook's format has it

PICTURES = ["image/png", "image/jpeg", "image/gif", "image/webp"]
COLOURS = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")  # a terminal's
ELSEWHERE = '<p class="aside">In the notebook a figure stands here.</p>\n'
QUIET = ["--log-level=ERROR"]  # or each kernel begins with a warning about how it is connected


def run(file: Path, cells: Sequence[dict[str, Any]]) -> list[list[Output]]:
    """Run a notebook from top to bottom, in its folder; returns what each of its cells has put out.

    Raises: `ArgumentError` if there is nothing to run it with, or for the first cell that fails.
    """
    try:
        from jupyter_client.kernelspec import NoSuchKernel
        from nbclient import NotebookClient
        from nbclient.exceptions import CellExecutionError, DeadKernelError
        from nbformat import NotebookNode
    except ImportError as error:
        raise ArgumentError(f"{error.name} is missing, which runs notebooks: pip install jupyterlab") from None
    node: Any = NotebookNode  # which has no types
    book = node(metadata=node(), cells=[])
    for cell in cells:
        kept = node(cell.get("metadata", {}))  # a cell may be marked as one that fails on purpose
        kind = cell["cell_type"]
        book.cells.append(node(cell_type=kind, source=source(cell), metadata=kept, outputs=[]))
    client = NotebookClient(
        book, timeout=None, kernel_name="python3", resources={"metadata": {"path": str(file.parent)}},
        extra_arguments=list(QUIET),
    )  # fmt: skip
    at = 0
    try:
        with client.setup_kernel():
            for at, cell in enumerate(book.cells):
                client.execute_cell(cell, at)
    except NoSuchKernel:
        raise ArgumentError("Jupyter has no kernel for Python: pip install ipykernel") from None
    except (CellExecutionError, DeadKernelError) as error:
        cause = f"{error.ename}: {error.evalue}" if isinstance(error, CellExecutionError) else "its kernel has died"
        first = begins(book.cells[at].source)
        raise ArgumentError(f"its cell {at + 1}, which begins with {first!r}, fails: {cause}") from None
    return [cell.outputs for cell in book.cells]


def shown(outputs: Sequence[Output], link: Link) -> str:
    """Outputs as HTML, without what a cell says on the way (progress and warnings), and without scripts."""
    parts: list[str] = []
    printed = ""
    for output in outputs:
        kind = output["output_type"]
        if kind == "stream":
            printed += output["text"] if output["name"] == "stdout" else ""
            continue
        parts += [_text(printed), _error(output) if kind == "error" else _display(output["data"], link)]
        printed = ""
    found = "".join([*parts, _text(printed)])
    return f'<div class="output">{found}</div>\n' if found else ""


def _text(printed: str) -> str:
    """What a terminal would show at the end: a line that was written over is gone."""
    lines = [line.rstrip("\r").rpartition("\r")[2] for line in COLOURS.sub("", printed).split("\n")]
    text = "\n".join(lines).rstrip()
    return f"<pre>{html.escape(text)}</pre>\n" if text else ""


def _error(output: Output) -> str:
    """An error that the notebook shows on purpose."""
    return _text(f"{output['ename']}: {output['evalue']}")


def _display(data: Mapping[str, Any], link: Link) -> str:
    """The form of a displayed object that JupyterLab would choose, if it lives without a kernel."""
    if "application/javascript" in data:
        return ""
    written = data.get("text/html", "")
    if "application/vnd.jupyter.widget-view+json" in data or "<script" in written.lower():
        return ELSEWHERE
    if written:
        return displayed(written, link)
    if "text/markdown" in data:
        return prose(data["text/markdown"], link)[0]
    if "image/svg+xml" in data:
        return displayed(data["image/svg+xml"], link)
    for kind in PICTURES:
        if kind in data:
            name = html.escape(data.get("text/plain", ""))
            return f'<p><img src="data:{kind};base64,{html.escape("".join(data[kind].split()))}" alt="{name}"></p>\n'
    return _text(data.get("text/plain", ""))
