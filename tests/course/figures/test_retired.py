"""Tests that the figures of earlier releases remain importable."""

import subprocess
import sys

import pytest

from minilayup.course import figures
from tests.course.lessons.lessons import NOTEBOOKS


@pytest.mark.parametrize(
    "figure", [*figures.FIGURES.values(), figures.Figure, figures.HardwareLab, figures.LiveRun, figures.measure_step]
)
def test_retired_figure_is_exported_but_unused(figure):
    assert figure.__name__ in figures.__all__
    assert figure.__module__.startswith("minilayup._compat.")
    assert not any(f"figures.{figure.__name__}" in path.read_text("utf-8") for path in NOTEBOOKS)


@pytest.mark.ci_cases("minilayup.figures")
@pytest.mark.slow
@pytest.mark.parametrize("package", ["minilayup.figures", "minilayup._compat.figures"])
def test_retired_module_can_be_imported_first(package):
    script = f"""
from {package}.race_in_small import RaceInSmall as first
from minilayup.figures import *
assert first is RaceInSmall is FIGURES["00"]
"""
    subprocess.run([sys.executable, "-c", script], check=True)
