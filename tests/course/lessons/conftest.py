"""Fixtures for the lesson tests."""

import threading

import pytest


@pytest.fixture
def no_leaked_threads():
    before = set(threading.enumerate())  # Some of these may end during the test.
    yield
    assert set(threading.enumerate()) - before == set()
