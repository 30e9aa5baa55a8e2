"""Tests that the grade book remembers a class's exercise parameters, so that no notebook chooses its own."""

import json
import shutil

import pytest

from minilayup.course.grading.notebook import read_notebook
from tests.course.grading.harness import CANVAS_ROSTER, make_notebook, solve

CHANGED = {"04.1": {"lr": 0.04}}
OWN = solve(2, handout={"parameters": CHANGED, "metadata": {}})
PUBLIC = make_notebook('lesson = course.open("04")', "answer_04_1 = [2, null]")


@pytest.fixture
def numbers(course):
    return course.put("numbers.json", json.dumps(CHANGED))


def forget_parameters(course):
    """Turn the grade book into one of an earlier release."""
    state = json.loads((course.out / "students.json").read_bytes())
    del state["parameters"]
    (course.out / "students.json").write_text(json.dumps(state))


@pytest.mark.parametrize("is_older", [False, True])
def test_late_notebook_that_disagrees_stays_open_until_numbers_decides(course, numbers, is_older):
    course.put("in/Anna Berg/a.ipynb", OWN)
    course.grade("in", roster=CANVAS_ROSTER)
    if is_older:
        forget_parameters(course)
    course.put("late/John Smith/a.ipynb", PUBLIC)
    for _ in range(2):
        assert "other exercise parameters than the rest of the class. Pass" in course.grade("late", exit_code=1)
        assert course.points() == [("Berg, Anna", "2"), ("Smith, John", "")]
    assert "--numbers" not in "".join(file.read_text("utf-8") for file in course.out.rglob("feedback.txt"))

    assert "Warning" not in course.grade("late", "--numbers", numbers)
    assert course.points() == [("Berg, Anna", "2"), ("Smith, John", "0")]


def test_numbers_corrects_a_wrong_inference(course, numbers):
    course.put("early/John Smith/a.ipynb", PUBLIC)
    course.put("in/Anna Berg/a.ipynb", OWN)
    course.grade("early", roster=CANVAS_ROSTER)
    course.grade("in", exit_code=1)
    assert "changes the exercise parameters of lesson 04" in course.grade("in", "--numbers", numbers)
    course.grade("early", "--again")
    assert course.points() == [("Berg, Anna", "2"), ("Smith, John", "0")]


def test_older_book_whose_download_is_gone_infers_from_its_next_run(course):
    course.put("in/Anna Berg/a.ipynb", OWN)
    course.grade("in", roster=CANVAS_ROSTER)
    forget_parameters(course)
    shutil.move(course.folder / "in", course.folder / "moved")
    assert "0 graded" in course.grade("moved")
    course.put("late/John Smith/a.ipynb", PUBLIC)
    course.grade("late", exit_code=1)


@pytest.mark.parametrize(("notebook", "points"), [(OWN, "2"), (PUBLIC, "0")], ids=["own", "public"])
def test_numbers_is_remembered(course, numbers, notebook, points):
    course.put("in/Anna Berg/a.ipynb", OWN)
    course.grade("in", "--numbers", numbers, roster=CANVAS_ROSTER)
    assert "0 graded" in course.grade("in")
    course.put("late/John Smith/a.ipynb", notebook)
    course.grade("late")
    assert course.points() == [("Berg, Anna", "2"), ("Smith, John", points)]


def test_stray_key_changes_nothing(course):
    course.put("in/Anna Berg/a.ipynb", OWN)
    course.grade("in", roster=CANVAS_ROSTER)
    course.put("late/John Smith/a.ipynb", OWN)
    assert "unset MINILAYUP_KEY" in course.grade("late", "--key", "of another lesson", exit_code=2)
    course.grade("late")
    assert course.points() == [("Berg, Anna", "2"), ("Smith, John", "2")]


def test_older_book_asks_for_the_numbers_that_it_did_not_remember(course, numbers):
    course.put("in/Anna Berg/a.ipynb", OWN)
    course.grade("in", "--numbers", numbers)
    forget_parameters(course)
    assert "an earlier run enforced them" in course.grade("in", exit_code=2)


@pytest.mark.parametrize(
    ("stated", "exit_code"),
    [({"04.1": {"lr": 0.05}}, 0), ({"04.1": {"lr": "fast"}}, 1), ({"04.1": {"rate": 1}}, 1), ({1: {}}, 1)],
    ids=str,
)
def test_stated_defaults_agree_and_invalid_parameters_affect_only_their_notebook(course, stated, exit_code):
    course.put("in/Anna Berg/a.ipynb", PUBLIC)
    course.put("in/Al First/a.ipynb", make_notebook(f"course.open('04', numbers={stated})", "answer_04_1 = [2, null]"))
    course.grade("in", exit_code=exit_code)
    assert [name for name, points in course.points() if not points] == ["Al First"] * exit_code


@pytest.mark.parametrize(
    ("cell", "parameters"),
    [
        ('lesson = course.open(\n    "04",\n    numbers={\n        "04.1": {"lr": 0.04},\n    },\n)', CHANGED),
        ("%matplotlib inline\nlesson = course.open('04', seed=3, numbers={'04.1': {'lr': 4e-2}})", CHANGED),
        ("# lesson = course.open('04')\ncourse.open('03')\ncourse.open('04', 1, {'04.1': {'lr': 0.04}})", CHANGED),
        ("lesson = course.open('04', seed=3)", {}),
        ("lesson = course.open('04', numbers=mine)", None),
        ("lesson = course.open('04', numbers=[1])", None),
    ],
)
def test_parameters_are_read_however_the_call_is_formatted(course, cell, parameters):
    assert read_notebook(course.put("a.ipynb", make_notebook(cell, "answer_04_1 = 1"))).parameters == parameters
