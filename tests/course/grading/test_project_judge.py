"""Tests that run the project's real tests, confined. Every file that a submission tries is the test's own."""

import shutil

import pytest

from minilayup.course.bundled import shipped_notebooks
from minilayup.course.grading import project_judge
from minilayup.course.grading.project import list_parts
from tests.course.grading.harness import Course

pytestmark = pytest.mark.grading

SOLUTION = shipped_notebooks() / "solutions" / "project" / "mylayup"
PROBE = """
import contextlib, os
with contextlib.suppress(OSError), open({file!r}, "a") as file:
    file.write("changed")
assert not os.path.exists({solution!r})
"""


@pytest.fixture
def course(tmp_path):
    return Course(tmp_path)


def submit(course, name, **additions):
    """Submit the solution, with code appended to some of its modules."""
    folder = shutil.copytree(SOLUTION, course.folder / "in" / name / "project" / "mylayup")
    for module, code in additions.items():
        with open(folder / f"{module}.py", "a", encoding="utf-8") as file:
            file.write(code)


def select_parts(monkeypatch, *numbers):
    monkeypatch.setattr(project_judge, "list_parts", lambda: [list_parts()[number - 1] for number in numbers])


@pytest.mark.ci_cases("confined")
@pytest.mark.parametrize("options", [(), ("--unconfined",)], ids=["confined", "unconfined"])
def test_original_tests_run_without_the_instructors_files(course, monkeypatch, options):
    select_parts(monkeypatch, 3)
    monkeypatch.setenv("PYTEST_ADDOPTS", "--no-such-option")
    file = course.put("class.txt", "")
    submit(course, "Anna Berg", sync=PROBE.format(file=str(file), solution=str(SOLUTION)))
    for name in ("conftest.py", "pytest.ini", "tests/test_3_layerwise.py", "mylayup/conftest.py"):
        course.put(f"in/Anna Berg/project/{name}", "edited")
    course.grade("in", "--lesson", "project", *options)
    assert (course.points(), bool(file.read_text())) == ([("Anna Berg", "0" if options else "12")], bool(options))


@pytest.mark.exhaustive
def test_solution_earns_all_points(course):
    submit(course, "Anna Berg")
    course.grade("in", "--lesson", "project")
    assert [(row["points"], row["out of"]) for row in course.read("points.csv")] == [("80", "80")]


@pytest.mark.exhaustive
def test_part_that_never_ends_costs_neither_the_other_parts_nor_a_classmate(course, monkeypatch):
    select_parts(monkeypatch, 1, 3)
    submit(course, "Anna Berg")
    submit(course, "John Smith", sync="\nSyncTrainer.close = lambda self: [0 for _ in iter(int, 1) if False]\n")
    output = course.grade("in", "--lesson", "project", "--jobs", "2", exit_code=1)
    assert "no end after 8 seconds" in output
    assert "has 12 pt so far" in output
    assert course.points() == [("Anna Berg", "24"), ("John Smith", "")]


@pytest.mark.exhaustive
def test_limit_leaves_the_grade_open_and_keeps_the_finished_tests(course, monkeypatch):
    select_parts(monkeypatch, 1)
    hoard = """
import time
create = SyncTrainer.__init__
def hoard(self, model, loss_fn, lr, momentum):
    create(self, model, loss_fn, lr, momentum)
    if not momentum and dist.get_rank() == 0:  # Only in the last test.
        self.hoard = b"x" * 1_500_000_000
        time.sleep(600)
SyncTrainer.__init__ = hoard
"""
    submit(course, "Anna Berg", sync=hoard)
    output = course.grade("in", "--lesson", "project", "--memory", "1.4", exit_code=1)
    assert "has 8 pt so far" in output
    assert "memory limit of 1.4 GB. Raise --memory" in output


@pytest.mark.exhaustive
def test_tests_that_cannot_start_give_no_grade(course, monkeypatch):
    monkeypatch.setattr(project_judge, "SCRIPT", project_judge.SCRIPT.with_name("missing.py"))
    submit(course, "Anna Berg")
    assert "the project's tests did not start" in course.grade("in", "--lesson", "project", exit_code=1)
    assert course.points() == [("Anna Berg", "")]
