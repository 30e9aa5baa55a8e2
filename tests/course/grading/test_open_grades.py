"""Tests that a limit or a failed statement leaves a grade open, and that the instructor can settle it."""

import json
import sys
import zipfile
from dataclasses import replace

import pytest

from minilayup.course.exercise import CHECK_FAILED_HINT, EXPECTED_NO_ERROR, TIMEOUT_HINT, Verdict
from minilayup.course.grading import runner
from minilayup.course.grading.doubts import RAISED_HINT
from minilayup.course.grading.judge import UNFINISHED_HINT, Judgment
from minilayup.course.grading.records import MISMATCH_NOTE
from minilayup.course.lesson import Lesson
from tests.course.grading.harness import CANVAS_ROSTER, Course, judge_without_kernel, make_notebook, solve
from tests.course.grading.test_judge import read_cells, read_solutions

SAME = "{}.{}.1".format(*sys.version_info)
NEWER = f"3.{sys.version_info.minor + 1}.0rc1"
TIMEOUT = "the code ran for more than 120 seconds"
NO_PANDAS = "ModuleNotFoundError: No module named 'pandas'"
SYNTAX = "SyntaxError: f-string: unmatched '[' (1.py, line 2)"
PASSED = Verdict(True, "right", "right")
WRONG = Verdict(False, "right", "wrong")


def grade_one(course, monkeypatch, notes=(), verdict=WRONG, version=SAME, outputs=(), later="", failures=None):
    """Grade a notebook that passes 04.1 and has this verdict on 04.2. Return the reasons why its grade is open."""
    missing = [] if verdict.passed else ["04.2"]
    judgment = Judgment({"04.1": PASSED, "04.2": verdict}, list(notes), missing, failures or {})
    monkeypatch.setattr(runner, "judge", lambda *arguments, **options: judgment)
    cell = {"cell_type": "code", "source": "answer_04_2 = 1", "outputs": outputs}
    document = {
        "cells": [cell, {"cell_type": "code", "source": later}],
        "metadata": {"language_info": {"version": version}},
    }
    course.put("in/berganna_101_9001_a.ipynb", json.dumps(document))

    result = course.run("grade", course.folder / "in", "--out", course.out, exit_code=None)
    reasons = " ".join(line for line in result.output.splitlines() if "stays open" in line)
    assert result.exit_code == bool(reasons)
    assert [row["ID"] for row in course.read("canvas/04.csv")] == ([] if reasons else ["", "101"])
    return reasons


@pytest.mark.parametrize("place", ["cell", "check"])
@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (TIMEOUT, "120 seconds. Raise --seconds"),
        ("the code did not stop at its time limit", "--seconds"),
        ("the code exceeded the grader's memory limit of 4 GB", "4 GB. Raise --memory"),
        ("the code terminated the kernel", "out of memory"),
    ],
)
def test_limit_leaves_the_grade_open(course, monkeypatch, place, error, cause):
    unfinished = replace(WRONG, yours=error, hint=UNFINISHED_HINT)
    notes, verdict = ([f"a cell failed: {error}"], WRONG) if place == "cell" else ([], unfinished)
    assert cause in grade_one(course, monkeypatch, notes, verdict)


@pytest.mark.parametrize("place", ["statement", "answer"])
@pytest.mark.parametrize(
    ("error", "version", "advice"),
    [
        (NO_PANDAS, SAME, ". If you know"),
        ("ImportError: cannot import name 'batched' from 'itertools'", SAME, ". If you know"),
        ("RuntimeError: a device that no list knows", None, ""),
        (SYNTAX, None, ". It may need a newer Python"),
        ("TypeError: map() takes no keyword arguments", None, ". It may need a newer Python"),
        ("ValueError: anything", NEWER, ". It may need a newer Python"),
        (SYNTAX, SAME, ""),
    ],
)
def test_any_failure_that_an_answer_depends_on_leaves_the_grade_open(
    course, monkeypatch, place, error, version, advice
):
    raised = Verdict(False, EXPECTED_NO_ERROR, error, f"{RAISED_HINT} line 2")
    failures, verdict = ({"04.2": [error]}, WRONG) if place == "statement" else ({}, raised)
    reasons = grade_one(course, monkeypatch, verdict=verdict, version=version, failures=failures)
    assert f"stays open: {error}{advice}" in reasons
    assert (f"{error}. " in reasons) == bool(advice)


@pytest.mark.parametrize(
    ("line", "is_open"),
    [("raise RuntimeError('no device')", True), ("raise NotImplementedError", False), ("return 2 * ...", False)],
)
def test_answer_that_raises_is_open_unless_it_is_unfinished(course, monkeypatch, line, is_open):
    namespace = {}
    exec(f"def answer(*arguments):\n    {line}", namespace)
    verdict = Lesson("00").exercises["00.2"].grade(namespace["answer"])
    assert bool(grade_one(course, monkeypatch, verdict=verdict)) == is_open


@pytest.mark.parametrize("hint", [f"Check that every loop ends. {TIMEOUT_HINT}", CHECK_FAILED_HINT])
def test_check_that_the_machine_kept_from_finishing_leaves_the_grade_open(course, monkeypatch, hint):
    verdict = Verdict(False, EXPECTED_NO_ERROR, "it did not start", hint)
    assert "it did not start. Use an idle machine" in grade_one(course, monkeypatch, verdict=verdict)


def test_deadlock_that_the_student_has_seen_is_final(course, monkeypatch):
    verdict = Verdict(False, "threads that finish", "thread 1 is blocked", TIMEOUT_HINT)
    assert not grade_one(course, monkeypatch, verdict=verdict, outputs=[{"text": str(verdict)}])


def test_error_that_cost_no_point_and_wrong_answer_of_a_newer_python_are_final(course, monkeypatch):
    assert not grade_one(course, monkeypatch, [TIMEOUT, NO_PANDAS], PASSED)
    assert not grade_one(course, monkeypatch, version=NEWER)


@pytest.mark.parametrize(
    ("saved", "later", "is_open"),
    [
        (f"04.2 {replace(WRONG, hint='An earlier wording.')}\n", "print(answer_04_2)", False),
        (f"04.2 {WRONG}\n".splitlines(keepends=True), "", False),
        (f"04.2 {WRONG}\n", "answer_04_2['lr'] = slow()", True),  # The student has not checked the new answer.
        (f"04.2 {WRONG} in another way\n", "", True),
        (f"04.1 {WRONG}\n", "", True),
    ],
)
def test_answer_that_fails_as_its_saved_output_shows_is_final(course, monkeypatch, saved, later, is_open):
    assert bool(grade_one(course, monkeypatch, [TIMEOUT], outputs=[{"text": saved}], later=later)) == is_open


@pytest.mark.parametrize(("id", "is_open"), [("04.2", True), ("04.1", False)])
def test_failure_leaves_only_its_own_exercise_in_doubt(course, monkeypatch, id, is_open):
    assert bool(grade_one(course, monkeypatch, [f"a cell failed: {NO_PANDAS}"], failures={id: [NO_PANDAS]})) == is_open


@pytest.mark.parametrize(
    ("error", "advice"),
    [(TIMEOUT, "--seconds"), (NO_PANDAS, "install"), ("ImportError: no name 'x' in 'minilayup'", "Grade it with")],
)
def test_feedback_has_the_cause_of_an_open_grade_but_not_the_advice(course, monkeypatch, error, advice):
    assert advice in grade_one(course, monkeypatch, [error], failures={"04.2": [error]})
    texts = [file.read_text("utf-8") for file in course.out.glob("feedback*/*/feedback.txt")]
    with zipfile.ZipFile(course.out / "canvas/04.zip") as archive:
        texts += [archive.read(name).decode() for name in archive.namelist()]
    assert [(f"stays open: {error}" in text, advice in text) for text in texts] == [(True, False)] * 3


SAW_ERROR = {"output_type": "error", "ename": "ModuleNotFoundError", "evalue": "No module named 'pandas'"}
SAW_PASSED = {"output_type": "stream", "text": ["04.2 ✔ Passed.\n", "  expected: right\n"]}


@pytest.mark.parametrize(
    ("outputs", "notes", "cause"),
    [
        ([SAW_ERROR], [NO_PANDAS], None),
        ([SAW_ERROR], [NO_PANDAS.replace("pandas", "seaborn")], "seaborn"),
        ([SAW_ERROR, SAW_PASSED], [NO_PANDAS], "pandas"),  # The student went on to install it.
        ([SAW_ERROR], [NO_PANDAS, "KeyError: 'pandas'"], "KeyError"),
        ([{"ename": "SyntaxError", "evalue": "invalid syntax (1.py, line 2)"}], ["SyntaxError: invalid syntax"], None),
        ([SAW_PASSED], [], "04.2 passed in the saved notebook"),
        ([SAW_PASSED], [MISMATCH_NOTE.format(lesson="04")], "other exercise parameters"),
        ("malformed", [], None),
    ],
)
def test_saved_outputs_show_what_the_student_could_foresee(course, monkeypatch, outputs, notes, cause):
    reasons = grade_one(course, monkeypatch, notes, outputs=outputs, failures={"04.2": notes})
    assert cause in reasons if cause else not reasons


@pytest.fixture
def attempts(course, monkeypatch):
    """Make a notebook with the comment "slow" time out unless it has 600 seconds. Return the list of all runs."""
    attempts = []

    def judge(lesson, cells, limits, **options):
        attempts.append(cells)
        judgment = judge_without_kernel(lesson, cells)
        if "slow" not in cells[-1] or limits.seconds >= 600:
            return judgment
        if limits.seconds < 120:
            judgment.verdicts[f"{lesson}.1"] = WRONG
        return Judgment(judgment.verdicts | {f"{lesson}.2": WRONG}, [TIMEOUT], [f"{lesson}.2"])

    monkeypatch.setattr(runner, "judge", judge)
    course.put("in/berganna_101_9001_a.ipynb", solve(2, comment="slow"))
    course.put("in/smithjohn_102_9002_a.ipynb", solve(2, comment="slow"))
    assert "(2): berganna_101 in lesson 04; smithjohn_102" in course.grade("in", roster=CANVAS_ROSTER, exit_code=1)
    return attempts


def test_open_grade_shows_its_earned_point_but_no_total(course, attempts):
    assert course.points() == [("Berg, Anna", ""), ("Smith, John", "")]
    assert [row["passed"] for row in course.read("grades.csv")] == ["1", "", "1", ""]
    assert {row["outcome"] for row in course.read("files.csv")} == {"open for lesson 04"}
    feedback = (course.out / "feedback-04/berganna_101/feedback.txt").read_text("utf-8")
    assert all(text in feedback for text in ("Anna: not graded yet", "1 pt so far", TIMEOUT))


def test_raised_limit_settles_an_open_grade(course, attempts):
    assert "stays open" not in course.grade("in", "--seconds", 600)
    assert course.canvas() == {"101": "2", "102": "2"}


@pytest.mark.parametrize("student", ["Anna Berg", "101", "berganna_101", "aberg"])
def test_confirmed_grade_is_final_and_does_not_run_again(course, attempts, student):
    assert "Confirmed: berganna_101, lesson 04" in course.grade("in", "--confirm", student, exit_code=1)
    assert (course.canvas(), len(attempts)) == ({"101": "1"}, 3)
    course.grade("in", "--confirm", student, "--confirm", "all")
    assert "0 graded" in course.grade("in")
    assert (course.canvas(), len(attempts)) == ({"101": "1", "102": "1"}, 3)
    assert [row["remarks"] for row in course.read("points.csv")] == [TIMEOUT] * 2


@pytest.mark.parametrize("options", [("--confirm", "Nobody"), ("--again",)])
def test_invalid_confirmation_changes_nothing(course, attempts, options):
    before = (course.out / "book.jsonl").read_bytes()
    assert "--confirm" in course.grade("in", "--confirm", "Anna Berg", *options, exit_code=2)
    assert (course.out / "book.jsonl").read_bytes() == before


def test_confirmation_does_not_cover_a_grade_that_the_instructor_has_not_seen(course, attempts):
    course.put("late/Eva Novak/a.ipynb", solve(2, "07", comment="slow"))
    course.write_matches([{"submission": "Eva Novak", "student": "new"}])
    assert "(1): Eva Novak" in course.grade("late", "--confirm", "all", exit_code=1)
    assert course.canvas() == {"101": "1", "102": "1"}


@pytest.mark.parametrize("points", [0, 2])
@pytest.mark.parametrize("file", ["in/berganna_101_9003_a.ipynb", "mail/Anna Berg/a.ipynb"])
def test_resubmission_settles_an_open_grade_only_with_all_points(course, attempts, file, points):
    for earlier in course.folder.glob("in/*"):
        earlier.unlink()
    course.put(file, points)
    output = course.grade(file.partition("/")[0])
    assert "No longer in the download" not in output
    assert ("berganna_101 in lesson 04" in output, "smithjohn_102 in lesson 04" in output) == (points == 0, True)
    assert [row["ID"] for row in course.read("canvas/04.csv")] == (["", "101"] if points else [])
    course.grade(file.partition("/")[0], "--confirm", "all")
    assert course.canvas() == {"101": str(max(1, points)), "102": "1"}


def test_failing_draft_next_to_a_perfect_notebook_is_final(course, attempts):
    course.put("mail/Anna Berg/a.ipynb", solve(2, "05"))
    course.put("mail/Anna Berg/b.ipynb", solve(2, "05", comment="slow"))
    course.grade("mail")
    assert course.canvas("05")["101"] == "2"


@pytest.mark.parametrize("is_resubmitted", [False, True])
def test_open_grade_of_a_regrade_is_not_closed_by_the_points_that_it_would_replace(course, attempts, is_resubmitted):
    course.grade("in", "--seconds", 600)
    if is_resubmitted:
        course.put("in/berganna_101_9001_a.ipynb", solve(2, comment="still slow"))
    for options in (["--again"], []):
        assert "(2): berganna_101 in lesson 04" in course.grade("in", *options, exit_code=1)
        assert course.read("canvas/04.csv") == []
    course.grade("in", "--confirm", "all")
    assert course.canvas() == {"101": "2", "102": "2"}


def test_regrade_that_is_closed_at_once_replaces_the_points_of_its_other_lessons(course, attempts):
    course.put("mail/Anna Berg/a.ipynb", solve(2, "05"))
    course.put("mail/Anna Berg/b.ipynb", solve(2, "05", comment="slow"))
    course.put("mail/Anna Berg/c.ipynb", solve(2, "07"))
    course.grade("mail")
    course.put("mail/Anna Berg/c.ipynb", solve(1, "07"))
    course.grade("mail", "--again")
    assert (course.canvas("05")["101"], course.canvas("07")["101"]) == ("2", "1")


def test_open_resubmission_is_closed_by_all_points_of_an_earlier_one(course, attempts):
    course.grade("in", "--seconds", 600)
    course.put("in/berganna_101_9001_a.ipynb", solve(2, comment="still slow"))
    assert "No longer open" in course.grade("in")


@pytest.mark.parametrize("options", [("--lesson", "05"), ("--seconds", 5), ("--lesson", "05", "--confirm", "all")])
def test_open_grade_keeps_its_points_through_a_run_for_another_lesson_or_a_worse_one(course, attempts, options):
    assert "(2): berganna_101 in lesson 04" in course.grade("in", *options, exit_code=1)
    course.grade("in", *options[:2], exit_code=1)
    course.put("other/Anna Berg/a.ipynb", solve(1, "07"))
    course.grade("other", "--confirm", "all")
    assert course.canvas() == {"101": "1", "102": "1"}


def test_confirmation_does_not_revive_an_ignored_submission(course, attempts):
    course.write_matches([{"submission": "berganna_101", "student": "ignore"}])
    course.grade("in", "--confirm", "all")
    assert course.canvas() == {"102": "1"}


def test_weekly_files_hold_back_an_earlier_or_partial_grade_while_one_is_open(course, attempts):
    course.put("mail/Anna Berg/a.ipynb", 0)
    course.grade("mail", exit_code=None)
    assert course.read("canvas/04.csv") == []

    course.put("moodle/Anna Berg_71_assignsubmission_file/a.ipynb", solve(2, "05"))
    course.put("moodle/Anna Berg_71_assignsubmission_file/b.ipynb", solve(2, "07", comment="slow"))
    course.grade("moodle", "--lesson", "05", "--lesson", "07", exit_code=1)
    assert course.moodle() == {"71": ""}
    course.grade("moodle", "--lesson", "05", "--lesson", "07", "--confirm", "Anna Berg")
    assert course.moodle() == {"71": "3"}


@pytest.mark.grading
@pytest.mark.usefixtures("forked_kernels")
class TestInKernel:
    RIGHT = 'answer_11_1 = {"sync": 6944, "local": 139, "layup": 3968}'

    def test_missing_package_leaves_the_grade_open_until_it_is_installed(self, tmp_path):
        course = Course(tmp_path)
        cells = [
            f"{read_solutions('11')}\nimport sys\nsys.path.append({str(tmp_path / 'packages')!r})",
            "first, second = answer_11_1, answer_11_2\nanswer_11_1 = 0",
            "import in_cell\nanswer_11_1 = in_cell and first",
            "def answer_11_2(*arguments):\n    import in_answer\n    return second(*arguments)",
        ]
        course.put("in/Anna Berg/a.ipynb", make_notebook(*cells))
        output = course.grade("in", exit_code=1)
        assert all(f"open: ModuleNotFoundError: No module named 'in_{name}'" in output for name in ("cell", "answer"))

        for module in ("in_cell", "in_answer"):
            course.put(f"packages/{module}.py", "")
        course.grade("in")
        assert course.points() == [("Anna Berg", "2")]

    def test_colab_lines_prompts_and_unused_imports_decide_no_grade(self, tmp_path):
        course = Course(tmp_path)
        start = "from google.colab import drive\ndrive.mount('/content/drive')\nimport seaborn\nname = input()\n"
        course.put("in/Anna Right/a.ipynb", make_notebook(start + self.RIGHT))
        course.put("in/Ben Wrong/a.ipynb", make_notebook(start + self.RIGHT.replace("139", "1")))
        course.put("in/Cleo Typed/a.ipynb", make_notebook(start + self.RIGHT.replace("139", "int(input())")))
        output = course.grade("in", exit_code=1)
        assert course.points() == [("Anna Right", "1"), ("Ben Wrong", "0"), ("Cleo Typed", "")]
        assert "stays open: input() got no answer" in output

    def test_stray_line_costs_a_right_answer_no_point_and_leaves_a_wrong_one_final(self, tmp_path):
        course = Course(tmp_path)
        imports = "%matplotlib widget\nimport numpy as np"
        course.put("in/Anna Plots/a.ipynb", make_notebook(imports, "answer_00_1 = 100 * np.mean([0.25] + [1] * 7)"))
        course.put("in/Ben Scratch/a.ipynb", make_notebook("print(speeds)\nanswer_00_1 = 90.625"))
        course.put("in/Cleo Wrong/a.ipynb", make_notebook(imports, "pip install x\nanswer_00_1 = np.mean([1])"))
        course.grade("in")
        assert course.points() == [("Anna Plots", "1"), ("Ben Scratch", "1"), ("Cleo Wrong", "0")]
        assert "“print(speeds)” failed: NameError: name 'speeds'" in course.read("points.csv")[1]["remarks"]

    def test_cell_that_cannot_continue_leaves_the_grade_open(self, tmp_path):
        course = Course(tmp_path)
        course.put("in/Anna Berg/a.ipynb", make_notebook(f"raise KeyboardInterrupt\n{self.RIGHT}"))
        assert "stays open: KeyboardInterrupt" in course.grade("in", exit_code=1)

    def test_error_cannot_have_cost_the_point_of_an_untouched_exercise(self, tmp_path):
        course = Course(tmp_path)
        cells = read_cells("11")
        course.put("in/Anna Berg/a.ipynb", make_notebook("import colab", self.RIGHT, cells["stub-11-2"]))
        course.grade("in")
        assert course.points() == [("Anna Berg", "1")]
