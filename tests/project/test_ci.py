"""Every suite runs in .ci/run and in the weekly workflow, and the markers select the same cases in every run."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]
SUITES = re.search(r"^test-all: ([^#]*)", (ROOT / "Makefile").read_text("utf-8"), re.MULTILINE)[1].split()

FAKE_MAKE = """#!/bin/sh
[ "$1" != test ] || echo '<a><testcase classname="b" name="c" time="7"/></a>' > "${3#*junitxml=}"
for program in bwrap node chromium-headless-shell g++ cc; do
  if command -v $program >/dev/null; then echo "$1 finds $program"; fi
done
[ "$1" != "$FAILING" ]
"""
MATRIX = """
import pytest

@pytest.mark.sampled
@pytest.mark.ci_cases("a*", "c1")
@pytest.mark.parametrize("case", "a0 b0 a1 a2 a3 a4 c1 c10".split())
def test_matrix(case): ...
"""


def test_weekly_workflow_runs_every_suite_in_full():
    job = yaml.safe_load((ROOT / ".github/workflows/checks.yml").read_text("utf-8"))["jobs"]["all"]
    assert job["strategy"]["matrix"]["target"] == SUITES
    assert "SUBSET" not in str(job)


@pytest.mark.skipif(os.name != "posix", reason="Needs bash.")
@pytest.mark.parametrize("failing", ["none", "lint", "test"])
def test_failed_stage_fails_the_run_but_hides_no_later_stage(failing, tmp_path):
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    commands = tmp_path / ".venv" / "bin"
    commands.mkdir(parents=True)
    extras = ["bwrap", "node", "chromium-headless-shell", "g++", "cc"]
    for name, script in {"make": FAKE_MAKE, **dict.fromkeys(["apt-get", "python", *extras], "#!/bin/sh")}.items():
        (commands / name).write_text(script)
        (commands / name).chmod(0o755)
    (commands / "python3").symlink_to(sys.executable)

    environment = {**os.environ, "PATH": f"{commands}{os.pathsep}{os.environ['PATH']}", "FAILING": failing}
    process = subprocess.run(["bash", tmp_path / ".ci/run"], env=environment, capture_output=True, text=True)

    verdicts = dict(re.findall(r"^(\S+) +\d+:\d\d  (\w+)$", process.stdout, re.MULTILINE))
    failed = set() if failing == "none" else {failing, "total"}
    assert list(verdicts) == ["setup", "test", "test-slow", "lint", *SUITES[1:], "total"]
    assert {stage for stage, verdict in verdicts.items() if verdict != "passed"} == failed
    assert process.returncode == bool(failed)
    assert re.search(r"7\.0 s +test +b::c", process.stdout)
    found = set(re.findall(r"^(\S+) finds (\S+)$", process.stdout, re.MULTILINE))
    assert found == {(target, name) for target in ["lint", *SUITES] for name in extras}  # Not setup, and not test.


@pytest.mark.skipif(os.name != "posix", reason="Needs a POSIX shell.")
@pytest.mark.parametrize("is_chosen", [False, True], ids=["default", "TMPDIR"])
def test_suite_in_memory_keeps_its_exit_code_and_deletes_only_its_own_folder(is_chosen, tmp_path):
    command = ["sh", ROOT / "tests/support/in_memory.sh", "sh", "-c", 'printf %s "$TMPDIR"; exit 3']
    environment = {**os.environ, "TMPDIR": str(tmp_path) if is_chosen else ""}
    process = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert process.returncode == 3
    assert (process.stdout == str(tmp_path)) == is_chosen
    assert os.path.isdir(process.stdout) == is_chosen


@pytest.mark.slow
def test_new_interpreter_collects_garbage_but_does_not_scan_pytorch():
    code = "import gc, torch; print(gc.isenabled(), gc.get_freeze_count() > 10 * len(gc.get_objects()))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "True True\n"


def collect(folder, source, *arguments):
    """Return pytest's output when it collects a test file with this suite's settings."""
    for name in ("pyproject.toml", "tests/conftest.py"):
        shutil.copy(ROOT / name, folder)
    (folder / "test_it.py").write_text(source)
    command = [sys.executable, "-m", "pytest", "-p", "pytest_timeout", "--collect-only", *arguments]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True).stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["test_it.py", "-m", "not slow"], "a0 a4"),
        (["test_it.py", "-m", "slow and not exhaustive"], "a1 a2 a3 c1"),
        (["test_it.py", "-m", "slow"], "b0 a1 a2 a3 c1 c10"),
        (["test_it.py::test_matrix[a1]", "-m", "slow"], "a1"),
    ],
    ids=["make test", "subset", "make test-slow", "one case"],
)
def test_markers_divide_the_cases_among_the_targets(arguments, expected, tmp_path):
    assert re.findall(r"test_matrix\[(\w+)\]", collect(tmp_path, MATRIX, *arguments)) == expected.split()


@pytest.mark.slow
@pytest.mark.parametrize(("expression", "is_selected"), [("not slow", False), ("slow and not exhaustive", True)])
def test_tests_that_need_node_run_with_the_slow_ones(expression, is_selected, tmp_path):
    output = collect(
        tmp_path, "import pytest\n@pytest.mark.node\ndef test_figure(): ...", "test_it.py", "-m", expression
    )
    assert ("test_figure" in output) == is_selected


@pytest.mark.slow
def test_pattern_without_a_case_is_an_error(tmp_path):
    output = collect(tmp_path, MATRIX.replace('"c1"', '"d*"'), "test_it.py")
    assert "No case of test_matrix matches 'd*'" in output
    assert "1 error" in output


def test_ci_runs_all_tests_of_the_core_and_of_stored_data():
    files = [*ROOT.glob("tests/core/*.py"), *ROOT.glob("tests/compat/*.py")]
    reduced = [path.name for path in files if re.search("exhaustive|ci_cases|is_subset", path.read_text("utf-8"))]
    assert reduced == []
