import os

import pytest

from minilayup.host.script_server import _get_server


@pytest.fixture(scope="package", autouse=True)
def preloaded_script_server():
    """Let the loading processes inherit pytest, which each would import with the module that defines its dataset."""
    server = _get_server(os.getpid())
    server.set_forkserver_preload(["preload", "minilayup.host.server_signals"])
    server.ensure_running()
