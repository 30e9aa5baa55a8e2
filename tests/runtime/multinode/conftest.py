"""A network of hosts for each test here.

They run with ``make test-hosts``; elsewhere, and where Linux lets nobody make a network, they are skipped.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from minilayup.experiments.benchmarks.network import Network, NoNetwork


@pytest.fixture
def network() -> Iterator[Network]:
    """A switch; whatever is plugged into it is gone after the test."""
    try:
        made = Network()
    except NoNetwork as error:
        pytest.skip(f"no hosts on this machine: {error}")
    with made:
        yield made
