"""Settings for all tests: cheap processes and garbage collections, and markers for suites with extra requirements."""

import gc
import os
import shutil
import signal
from copy import deepcopy
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path

import pytest
import typer.main

# Tests already use every core, so intra-op threads would only compete. Subprocesses inherit the variable.
os.environ.setdefault("OMP_NUM_THREADS", "1")

# The sitecustomize.py in this folder speeds up the import of PyTorch in subprocesses, including pytest's own workers.
STARTUP = str(Path(__file__).with_name("support") / "startup")
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), STARTUP]))

OPT_IN_MARKERS = ("browser", "grading", "hosts")
SAMPLE_EVERY = 4


@pytest.fixture(scope="session", autouse=True)
def preloaded_forkserver(request):
    """Start the fork server before the library starts one that preloads less."""
    from forked import NOTEBOOK_MODULES, start_forkserver  # PyTorch must be imported after OMP_NUM_THREADS is set.

    has_notebooks = any("forked_kernels" in item.fixturenames for item in request.session.items)
    start_forkserver(NOTEBOOK_MODULES if has_notebooks else [])


@pytest.fixture(scope="session", autouse=True)
def cached_cli():
    """Build the command line's parser once. Typer's `CliRunner` would rebuild it for each of a thousand calls."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("typer.testing._get_command", cache(typer.main.get_command))
        yield


@pytest.fixture(scope="session", autouse=True)
def cached_fashion_mnist():
    """Unpack and verify the bundled images once for all tasks. Each task gets its own copy of them."""
    from minilayup.data.datasets import data_folder, load_fashion_mnist, shipped_folder

    load_once = cache(load_fashion_mnist)
    bundled = shipped_folder()

    def load(folder):
        return deepcopy(load_once()) if data_folder(folder) == data_folder() == bundled else load_fashion_mnist(folder)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("minilayup.tasks.load_fashion_mnist", load)
        yield


@pytest.fixture(scope="module", autouse=True)
def frozen_heap():
    """Exempt existing objects from garbage collection, or the collections in many runs would scan all modules."""
    gc.collect()
    gc.freeze()


@pytest.fixture
def is_subset(pytestconfig):
    """Whether the run leaves out the exhaustive tests, for a test whose exhaustive part is not a case of its own."""
    return "not exhaustive" in pytestconfig.option.markexpr


@pytest.fixture
def forked_kernels(monkeypatch):
    """Fork the test's Jupyter kernels from the fork server, which saves seconds per kernel."""
    from forked_kernel import ForkedKernel

    monkeypatch.setattr("jupyter_client.provisioning.local_provisioner.launch_kernel", ForkedKernel)


@pytest.fixture
def default_sigint_handler():
    """Make SIGINT raise KeyboardInterrupt in a test and its subprocesses. A shell's background jobs ignore it."""
    previous_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, previous_handler)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    gc.disable()  # Imports create many objects and little garbage.
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    """Mark the cases of one test function. This hook sees all of them, whatever the command line selects."""
    collected = yield
    if isinstance(collected, list) and collected:
        mark_exhaustive_cases(collected)
        mark_slow_cases(collected)
    return collected


def mark_exhaustive_cases(cases):
    """Apply the marker ``ci_cases``. A pattern without a match is an error, because .ci/run would lose its cases."""
    if marker := cases[0].get_closest_marker("ci_cases"):
        kept = set()
        for pattern in marker.args:
            matches = {case for case in cases if fnmatchcase(case.callspec.id, pattern)}
            if not matches:
                pytest.fail(f"No case of {cases[0].originalname} matches {pattern!r}. Update its ci_cases marker.")
            kept |= matches
        for case in set(cases) - kept:
            case.add_marker(pytest.mark.exhaustive)


def mark_slow_cases(cases):
    """Leave out of ``make test`` the cases that are exhaustive or need Node.js, and three of four sampled ones."""
    sampled = 0
    for case in cases:
        markers = {marker.name for marker in case.iter_markers()}
        if "slow" in markers or not markers.isdisjoint(OPT_IN_MARKERS):
            continue
        if "exhaustive" in markers or "node" in markers:
            case.add_marker(pytest.mark.slow)
        elif "sampled" in markers:
            if sampled % SAMPLE_EVERY:
                case.add_marker(pytest.mark.slow)
            sampled += 1


def pytest_collection_modifyitems(config, items):
    # Start the tests that need an extended timeout first. At the end of a run, they would leave the other workers idle.
    # Browser tests share open notebooks, so they keep their order.
    items.sort(key=lambda item: not item.get_closest_marker("timeout") or bool(item.get_closest_marker("browser")))

    for marker in OPT_IN_MARKERS:
        if marker not in config.option.markexpr:
            for item in items:
                if item.get_closest_marker(marker):
                    item.add_marker(pytest.mark.skip(reason=f"run by make test-{marker}"))


def pytest_runtest_setup(item):
    if item.get_closest_marker("node") and not shutil.which("node"):
        pytest.skip("Needs Node.js 26.")
