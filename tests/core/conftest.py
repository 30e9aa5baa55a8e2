"""A check that applies to every test of the core."""

import threading

import pytest


@pytest.fixture(autouse=True)
def no_thread_outlives_train():
    before = set(threading.enumerate())
    yield
    assert [thread for thread in set(threading.enumerate()) - before if "_run_thread" in thread.name] == []
