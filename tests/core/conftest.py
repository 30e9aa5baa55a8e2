"""A check that applies to every test of the core."""

import pytest
from core_cases import forbid_leaked_threads


@pytest.fixture(autouse=True)
def no_thread_outlives_train():
    with forbid_leaked_threads():
        yield
