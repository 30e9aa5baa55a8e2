"""Tests for the structure, links and execution of every lesson notebook."""

import html
import json
import os
import re

import pytest
from figures import teaser

from minilayup.course import notebook
from tests.course.lessons.lessons import NOTEBOOKS, ROOT
from tests.course.lessons.lint import lint_notebook

nbformat = pytest.importorskip("nbformat")

NETWORK_GUARD = """
import socket as _socket
_connect = _socket.socket.connect
def _connect_locally(self, address):
    if self.family in (_socket.AF_INET, _socket.AF_INET6) and address[0] not in ("127.0.0.1", "::1", "localhost"):
        raise PermissionError(f"A lesson must not access the network: {address}")
    return _connect(self, address)
_socket.socket.connect = _connect_locally
"""
RESOURCE_CHECK = """
import threading as _threading, multiprocessing as _processes
_leaked = [t.name for t in _threading.enumerate() if t.name.startswith("minilayup")]
assert not _leaked, f"Leaked threads: {_leaked}"
assert not _processes.active_children()
import os as _os, resource as _resource, sys as _sys
if _sys.platform == "linux":  # Peak RSS of the kernel. Here, getrusage includes the parent's peak.
    _peak = int(open("/proc/self/status").read().split("VmHWM:")[1].split()[0]) / 2**20
    # A new interpreter would also have touched the pages of shared libraries that the fork server touched.
    _peak += int(open(f"/proc/{_os.getppid()}/status").read().split("RssFile:")[1].split()[0]) / 2**20
else:
    _peak = _resource.getrusage(_resource.RUSAGE_SELF).ru_maxrss / 2**30  # Bytes on macOS.
assert _peak < 2, f"{_peak:.2f} GiB"
import time as _time  # CPU time does not depend on the machine's load. Allow two passes of 15 s on two cores.
_seconds = _sys.modules["preload"].CPU_SECONDS + _time.process_time()
assert _seconds < 60, f"{_seconds:.0f} s of CPU time"
"""

each_notebook = pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)


@each_notebook
def test_notebook_passes_lint(path):
    assert lint_notebook(path) == []


@each_notebook
def test_notebook_matches_nbformat_schema(path):
    nbformat.validate(nbformat.read(path, as_version=4))


@each_notebook
def test_title_image_exists_and_is_accessible(path):
    text = json.loads(path.read_text("utf-8"))
    title = notebook.source(text["cells"][0])
    image = re.search(r"!\[([^\]]+)\]\((figures/[\w.]+)\)", title)
    assert image, "The image needs alt text that states the finding."
    assert len(image[1]) > 40, "The image needs alt text that states the finding."
    svg = (path.parent / image[2]).read_text("utf-8")
    assert 'role="img"' in svg
    assert "aria-label" in svg


@each_notebook
def test_relative_links_resolve(path):
    text = path.read_text("utf-8")
    for target in re.findall(r"\]\(((?!http)[^)#]+)\)", text):
        assert (path.parent / target.replace("\\", "")).exists(), target


@pytest.mark.slow
@each_notebook
def test_notebook_runs_twice_in_one_kernel_without_leaks(path, forked_kernels, is_subset):
    """The subset of .ci/run runs every lesson, but only the one on threads a second time."""
    passes = 1 if is_subset and path.stem != "03_threads" else 2
    nbclient = pytest.importorskip("nbclient")
    document = nbformat.read(path, as_version=4)
    code = [cell for cell in document.cells if cell.cell_type == "code"]
    env = {**os.environ, "MINILAYUP_FAST": "1"}
    client = nbclient.NotebookClient(document, timeout=120, resources={"metadata": {"path": str(ROOT / "notebooks")}})
    with client.setup_kernel(env=env):
        run_cell(client, nbformat.v4.new_code_cell(NETWORK_GUARD))
        for _ in range(passes):
            for cell in code:
                run_cell(client, cell)
            run_cell(client, nbformat.v4.new_code_cell(RESOURCE_CHECK))
        if passes == 1:  # The first pass includes all imports, so it gets more than half of the time.
            run_cell(client, nbformat.v4.new_code_cell("assert _seconds < 45, _seconds"))

    outputs = [output.get("text", "") for cell in code for output in cell.outputs]
    stubs = sum(cell.get("id", "").startswith("stub-") for cell in code)
    assert stubs >= 3
    assert sum("not tried yet" in text for text in outputs) == stubs


def run_cell(client, cell):
    """Execute a cell in the client's kernel, and fail if it raises or prints a traceback."""
    client.nb.cells.append(cell)
    try:
        client.execute_cell(cell, len(client.nb.cells) - 1)
    finally:
        client.nb.cells.pop()
    for output in cell.outputs:
        assert output.get("name") != "stderr" or "Traceback" not in output.text, output.text


@pytest.mark.slow
@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
@pytest.mark.node
def test_notebook_preview_is_up_to_date(path):
    """Compare the alt text with the figure's description. Run ``make figures`` if they differ."""
    description = teaser(path.name[:2])[1]
    title = notebook.source(json.loads(path.read_text("utf-8"))["cells"][0])
    assert f"![{description}](figures/{path.stem}.svg)" in title
    assert description in html.unescape((path.parent / "figures" / f"{path.stem}.svg").read_text("utf-8"))
