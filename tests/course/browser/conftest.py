"""Fixtures for ``make test-browser``. The tests are skipped without Playwright or Chromium.

Each pytest process has its own JupyterLab, Chromium and copy of the notebooks. Tests that share a notebook form an
``xdist_group``, so with ``--dist loadgroup`` they run in order on one worker and the notebook runs once.
"""

import os
import shutil
from collections.abc import Iterator
from typing import Any

import pytest

from tests.course.browser.lab import Lab
from tests.course.browser.page import Notebook

# The headless shell is Chromium without its user interface, which the full browser renders for every new context.
EXECUTABLES = ["chromium-headless-shell", "chromium", "chromium-browser", "google-chrome"]


@pytest.fixture(scope="session")
def preloaded_forkserver() -> None:
    """Start no fork server, because these tests do not use one."""


@pytest.fixture(scope="session")
def chromium() -> Iterator[Any]:
    """Launch the system's Chromium in headless mode."""
    playwright = pytest.importorskip(
        "playwright.sync_api", reason="Playwright is not installed: pip install playwright"
    )
    executable = next(filter(None, map(shutil.which, EXECUTABLES)), None)
    if executable is None:
        pytest.skip("Chromium is not installed. On Debian: apt install chromium")

    flags = ["--disable-background-networking", "--disable-component-update", "--disable-sync"]
    flags.append("--disable-gpu")  # Avoid emulating a GPU on the CPU.
    if os.geteuid() == 0:
        flags.append("--no-sandbox")
    with playwright.sync_playwright() as engine:
        browser = engine.chromium.launch(executable_path=executable, args=flags)
        yield browser
        browser.close()


@pytest.fixture(scope="session")
def context(chromium: Any) -> Iterator[Any]:
    """Create one browser context for all notebooks, so that JupyterLab's scripts stay cached."""
    shared = chromium.new_context()
    yield shared
    shared.close()


@pytest.fixture(scope="session")
def lab(chromium: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """Start JupyterLab on a copy of the notebooks."""
    server = Lab(tmp_path_factory.mktemp("lab"))
    try:
        yield server
    finally:
        server.close()


@pytest.fixture(scope="module")
def notebook(request: pytest.FixtureRequest, context: Any, lab: Lab) -> Iterator[Notebook]:
    """Open the notebook named by the parameter and run all cells."""
    with Notebook(context, lab, request.param) as opened:
        opened.run()
        yield opened
