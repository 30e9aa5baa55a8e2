"""Tests that the grade book remembers a class's exercise parameters, so that no notebook chooses its own."""

import json
import shutil

import pytest

from minilayup.course.grading.notebook import read_notebook
from tests.course.grading.harness import CANVAS_ROSTER, KEY, Course, make_notebook, solve

CHANGED = {"04.1": {"lr": 0.04}}
OWN = solve(2, handout={"parameters": CHANGED, "metadata": {}})
PUBLIC = make_notebook('lesson = course.open("04")', "answer_04_1 = [2, null]")
NAMES = ["Anna Berg", "John Smith", "Wei Li", "Zoe Neu"]
ROSTER = "\n".join(NAMES)
KEY_DOUBT = "to which the key does not apply"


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


@pytest.mark.parametrize("options", [(), ("--again",)], ids=["later", "again"])
def test_stray_key_changes_nothing(course, options):
    course.put("in/Anna Berg/a.ipynb", OWN)
    course.grade("in", roster=CANVAS_ROSTER)
    course.put("late/John Smith/a.ipynb", OWN)
    course.grade("late", "--key", "of another lesson", *options)
    assert course.points() == [("Berg, Anna", "2"), ("Smith, John", "2")]


def put_all(course, folder, notebooks):
    """Submit the notebooks under the first of the `NAMES`."""
    for name, notebook in zip(NAMES, notebooks):
        course.put(f"{folder}/{name}/a.ipynb", notebook)


def list_points(course, lesson="04"):
    return [row[lesson] for row in course.read("points.csv")]


@pytest.mark.sampled
@pytest.mark.parametrize("roster", [ROSTER, None], ids=["roster", "no roster"])
@pytest.mark.parametrize("notebook", [PUBLIC, OWN], ids=["defaults", "numbers"])
def test_key_does_not_apply_to_a_lesson_whose_notebooks_agree(course, notebook, roster):
    without_setup = solve(
        1, handout={"parameters": CHANGED if notebook is OWN else None, "metadata": {}}, has_setup=False
    )
    put_all(course, "in", [notebook] * 3 + [without_setup])
    course.grade("in", "--key", KEY, roster=roster)
    assert list_points(course) == ["2", "2", "2", "1"]

    course.put("late/Zoe Neu/a.ipynb", notebook)
    course.grade("late", "--key", KEY)
    assert list_points(course) == ["2"] * 4


@pytest.mark.sampled
@pytest.mark.parametrize("roster", [ROSTER, None], ids=["roster", "no roster"])
@pytest.mark.parametrize("notebook", [PUBLIC, OWN, solve(2)], ids=["defaults", "numbers", "no setup"])
def test_key_gives_no_final_grade_to_few_notebooks_that_may_be_class_wide(course, notebook, roster):
    put_all(course, "in", [notebook] * 2)
    output = course.grade("in", "--key", KEY, roster=roster, exit_code=1)
    assert (KEY_DOUBT if roster else "the parameters that the key gives the handout are unknown") in output
    assert [points for _, points in course.points()[:2]] == ["", ""]

    course.grade("in")
    assert list_points(course)[:2] == ["2", "2"]


def test_class_parameters_that_the_key_also_gives_a_student_stay_class_wide(course):
    parameters = course.export(ROSTER)["Anna Berg"]["parameters"]
    put_all(course, "in", [solve(2, handout={"parameters": parameters, "metadata": {}})] * 4)
    course.grade("in", "--key", KEY, roster=ROSTER)
    assert list_points(course) == ["2"] * 4


@pytest.mark.parametrize("notebooks", [[PUBLIC] * 3 + [OWN], [PUBLIC]], ids=["one edited", "one author"])
def test_key_is_rejected_if_many_notebooks_neither_fit_it_nor_show_the_class_parameters(course, notebooks):
    put_all(course, "in", notebooks)
    for copy in ("b", "c"):
        course.put(f"in/Anna Berg/{copy}.ipynb", PUBLIC)
    assert "pass its --numbers" in course.grade("in", "--key", KEY, roster=ROSTER, exit_code=2)
    assert not list(course.out.iterdir())


def test_download_may_mix_an_individual_and_a_class_wide_lesson(course):
    put_all(course, "in", [PUBLIC] * 4)
    for name, handout in course.export(ROSTER, "05").items():
        course.put(f"in/{name}/b.ipynb", solve(1, "05", handout))
    course.grade("in", "--key", KEY, roster=ROSTER)
    assert (list_points(course), list_points(course, "05")) == (["2"] * 4, ["1"] * 4)


@pytest.mark.parametrize("has_mark", [True, False], ids=["marked", "unmarked"])
def test_class_wide_notebook_of_an_individual_lesson_is_left_to_the_instructor(course, has_mark):
    handout = course.export(ROSTER)["Anna Berg"] | ({} if has_mark else {"metadata": {}})
    put_all(course, "in", [solve(2, handout=handout), PUBLIC])
    assert KEY_DOUBT in course.grade("in", "--key", KEY, roster=ROSTER, exit_code=1)
    assert list_points(course)[:2] == ["2", ""]

    course.put("exception/John Smith/a.ipynb", PUBLIC)
    course.grade("exception", "--numbers", course.put("defaults.json", "{}"))
    course.put("late/Wei Li/a.ipynb", PUBLIC)
    course.grade("late", "--key", KEY, exit_code=1)
    assert list_points(course)[:3] == ["2", "2", ""]


@pytest.mark.sampled
@pytest.mark.parametrize("has_mark", [True, False], ids=["marked", "unmarked"])
@pytest.mark.parametrize("source", ["defaults", "John Smith"])
def test_only_submitter_earns_no_final_point_with_replaced_parameters(course, source, has_mark):
    handouts = course.export(ROSTER)
    parameters = handouts[source]["parameters"] if source in handouts else None
    cells = [f'course.open("04", numbers={parameters})', f"answer_04_1 = {json.dumps([2, parameters])}"]
    put_all(course, "in", [make_notebook(*cells, metadata=handouts["Anna Berg"]["metadata"] if has_mark else {})])
    course.grade("in", "--key", KEY, roster=ROSTER, exit_code=int(not has_mark))
    assert course.points()[0] == ("Anna Berg", "0" if has_mark else "")
    course.grade("in", "--key", KEY, "--confirm", "all")
    assert course.points()[0] == ("Anna Berg", "0")


@pytest.mark.parametrize("has_setup", [True, False])
def test_mistyped_key_leaves_an_individual_handout_open(course, has_setup):
    put_all(course, "in", [solve(2, handout=course.export(ROSTER)["Anna Berg"], has_setup=has_setup)])
    assert "with another key" in course.grade("in", "--key", KEY.upper(), roster=ROSTER, exit_code=1)
    course.grade("in", "--key", KEY)
    assert course.points()[0] == ("Anna Berg", "2")


def test_agreeing_notebooks_do_not_make_an_individual_lesson_class_wide(course):
    course.put("in/Zoe Neu/a.ipynb", solve(2, handout=course.export(ROSTER)["Zoe Neu"]))
    course.grade("in", "--key", KEY, roster=ROSTER)
    put_all(course, "late", [PUBLIC] * 3)
    course.grade("late", "--key", KEY, "--again", exit_code=2)


def test_individual_handout_corrects_a_wrong_inference(course):
    put_all(course, "early", [PUBLIC])
    course.grade("early", roster=ROSTER)
    course.put("in/Zoe Neu/a.ipynb", solve(2, handout=course.export(ROSTER)["Zoe Neu"]))
    assert "changes the exercise parameters of lesson 04" in course.grade("in", "--key", KEY)
    assert list_points(course)[-1] == "2"
    assert KEY_DOUBT in course.grade("early", "--key", KEY, "--again", exit_code=1)


@pytest.mark.grading
def test_key_in_the_environment_gives_a_right_answer_no_final_zero(tmp_path, monkeypatch, forked_kernels):
    course = Course(tmp_path)
    setup = 'from minilayup import course\nlesson = course.open("00")'
    put_all(course, "in", [make_notebook(setup, "answer_00_1 = 100 * 7.25 / 8")])
    monkeypatch.setenv("MINILAYUP_KEY", KEY)
    assert KEY_DOUBT in course.grade("in", "--lesson", "00", roster=ROSTER, exit_code=1)
    assert course.points()[0] == ("Anna Berg", "")

    course.grade("in", "--lesson", "00", "--numbers", course.put("defaults.json", "{}"))
    assert course.points()[0] == ("Anna Berg", "1")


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
