"""Tests that the figures of earlier releases remain importable."""

import subprocess
import sys

import pytest

from minilayup.course import figures


@pytest.mark.parametrize("name", ["RaceInSmall", "ControlSampler", "StragglerBench"])
def test_retired_figure_is_exported(name):
    assert name in figures.__all__
    assert getattr(figures, name) in figures.FIGURES.values()


@pytest.mark.slow
@pytest.mark.parametrize("package", ["minilayup.figures", "minilayup._compat.figures"])
def test_retired_module_can_be_imported_first(package):
    script = f"""
from {package}.race_in_small import RaceInSmall as first
from minilayup.figures import *
assert first is RaceInSmall is FIGURES["00"]
"""
    subprocess.run([sys.executable, "-c", script], check=True)
