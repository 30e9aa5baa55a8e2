"""Fixtures for the multi-node tests."""

import threading

import pytest
from ranks import LOOPBACK, TIMEOUT

from minilayup.runtime.network.mesh import Mesh
from minilayup.runtime.network.sockets import Listener


@pytest.fixture
def meshes():
    """Yield the connected meshes of two ranks in this process."""
    first = Listener(LOOPBACK)
    second = Listener(LOOPBACK)
    token = b"a 16-byte token."
    meshes = [
        Mesh(0, first, peers={1: second.addresses}, token=token, silence=TIMEOUT),
        Mesh(1, second, peers={0: first.addresses}, token=token, silence=TIMEOUT),
    ]
    yield meshes

    for mesh in reversed(meshes):  # Rank 0 would wait for rank 1 if a test has stopped that rank's mesh thread.
        mesh.close()
    assert not [thread for thread in threading.enumerate() if thread.name == "minilayup-mesh"]
