"""The README states the size of the library truthfully."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
CORE = ROOT / "minilayup" / "core"


def count_lines(paths):
    return sum(len(path.read_text("utf-8").splitlines()) for path in paths)


def test_readme_states_the_lines_of_the_taught_files_and_of_the_subfolder():
    stated = re.findall(r"(\d[\d,]*)\s+lines", (ROOT / "README.md").read_text("utf-8"))
    sizes = [count_lines(CORE.glob("[a-z]*.py")), count_lines(CORE.glob("*/**/*.py"))]
    assert [int(number.replace(",", "")) for number in stated] == pytest.approx(sizes, rel=0.1)
