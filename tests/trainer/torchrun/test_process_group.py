"""Selection of the network interface for gloo."""

import sys

import pytest

from minilayup.trainer.torchrun.process_group import find_interface


@pytest.mark.skipif(sys.platform != "linux", reason="Interfaces are looked up only on Linux.")
def test_find_interface_looks_up_local_addresses():
    assert find_interface("127.0.0.1") == "lo"
    assert find_interface("192.0.2.1") is None
