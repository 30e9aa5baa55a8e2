"""Execution of notebooks and rendering of their cell outputs as static HTML."""

import html
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ...errors import ArgumentError
from ..figures.saved import WIDGET_TYPE
from ..notebook import first_line, source
from .markdown import render_markdown
from .sanitizer import LinkResolver, sanitize_html

Output = Mapping[str, Any]  # One cell output in nbformat's schema.

IMAGE_TYPES = ["image/png", "image/jpeg", "image/gif", "image/webp"]
ANSI_ESCAPE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
FIGURE_PLACEHOLDER = '<p class="aside">The notebook shows an interactive figure here.</p>\n'


def run_notebook(file: Path, cells: Sequence[dict[str, Any]]) -> list[list[Output]]:
    """Run a notebook's cells in the folder of ``file`` and return the outputs of each cell.

    Raises:
        ArgumentError: If Jupyter or its Python kernel is not installed, or a cell fails.
    """
    try:
        from jupyter_client.kernelspec import NoSuchKernel
        from nbclient import NotebookClient
        from nbclient.exceptions import CellExecutionError, DeadKernelError
        from nbformat import from_dict
    except ImportError as error:
        raise ArgumentError(f"The package {error.name} is missing. Run: pip install jupyterlab") from None

    fresh = [{"metadata": {}, **cell, "source": source(cell), "outputs": []} for cell in cells]
    notebook = from_dict({"metadata": {}, "cells": fresh})
    client = NotebookClient(
        notebook,
        timeout=None,
        kernel_name="python3",
        resources={"metadata": {"path": str(file.parent)}},
        extra_arguments=["--log-level=ERROR"],  # Suppresses each kernel's startup warning about its connection.
    )
    index = 0
    try:
        with client.setup_kernel():
            for index, cell in enumerate(notebook.cells):
                client.execute_cell(cell, index)
    except NoSuchKernel:
        raise ArgumentError("Jupyter has no Python kernel. Run: pip install ipykernel") from None
    except (CellExecutionError, DeadKernelError) as error:
        cause = f"{error.ename}: {error.evalue}" if isinstance(error, CellExecutionError) else "the kernel died"
        line = first_line(notebook.cells[index].source)
        raise ArgumentError(f"Notebook cell {index + 1}, starting with {line!r}, failed: {cause}") from None
    return [cell.outputs for cell in notebook.cells]


def render_outputs(outputs: Sequence[Output], resolve: LinkResolver) -> str:
    """Render a cell's outputs as HTML, omitting scripts and stderr (progress and warnings)."""
    parts = []
    stdout = ""
    for output in outputs:
        if output.get("name") == "stdout":
            stdout += "".join(output["text"])  # A stored output is a list of lines.
        elif "data" in output or "ename" in output:  # A notebook may demonstrate an error on purpose.
            data = output["data"] if "data" in output else {"text/plain": f"{output['ename']}: {output['evalue']}"}
            parts += [_render_text(stdout), _render_mime_bundle(data, resolve)]
            stdout = ""
    parts.append(_render_text(stdout))

    markup = "".join(parts)
    return f'<div class="output">{markup}</div>\n' if markup else ""


def _render_text(printed: str) -> str:
    """Render terminal output as HTML, without ANSI escapes and without text overwritten after a carriage return."""
    lines = [line.rstrip("\r").split("\r")[-1] for line in ANSI_ESCAPE.sub("", printed).split("\n")]
    text = "\n".join(lines).rstrip()
    return f"<pre>{html.escape(text)}</pre>\n" if text else ""


def _render_mime_bundle(data: Mapping[str, Any], resolve: LinkResolver) -> str:
    """Render the representation of a displayed object that JupyterLab prefers. Interactive ones become images."""
    if "application/javascript" in data:
        return ""
    texts = {kind: "".join(content) for kind, content in data.items() if kind.startswith(("text/", "image/"))}
    markup = texts.get("text/html", "")
    is_interactive = WIDGET_TYPE in data or "<script" in markup.lower()
    if is_interactive and "image/png" not in texts:
        return FIGURE_PLACEHOLDER

    if markup and not is_interactive:
        return sanitize_html(markup, resolve)
    if "text/markdown" in texts:
        rendered, _ = render_markdown(texts["text/markdown"], resolve)
        return rendered
    if "image/svg+xml" in texts:
        return sanitize_html(texts["image/svg+xml"], resolve)
    for mime_type in IMAGE_TYPES:
        if mime_type in texts:
            alt = html.escape(texts.get("text/plain", ""))
            encoded = html.escape("".join(texts[mime_type].split()))
            return f'<p><img src="data:{mime_type};base64,{encoded}" alt="{alt}"></p>\n'
    return _render_text(texts.get("text/plain", ""))
