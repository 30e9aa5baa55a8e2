"""Setup that makes the many short multi-process runs in these tests cheap."""

import gc

import pytest
from forked import start_forkserver


@pytest.fixture(scope="module", autouse=True)
def fast_process_startup():
    start_forkserver()
    gc.freeze()  # otherwise each run scans all imported modules for garbage
    yield
    gc.unfreeze()
