"""The package, its metadata, the command line and stored results report one version."""

from importlib.metadata import version

import pytest
from typer.testing import CliRunner

import minilayup as lu
from minilayup.cli import app
from minilayup.display.json_output import machine_info


def test_pip_and_stored_results_see_the_version_of_the_package():
    assert version("minilayup") == machine_info()["minilayup"] == lu.__version__


@pytest.mark.parametrize("argument", ["--version", "doctor"])
def test_command_line_shows_the_version(argument):
    assert CliRunner().invoke(app, [argument]).output.startswith(f"minilayup {lu.__version__}\n")
