"""Tests that answers which are plain data are judged outside the student's kernel, as they are in a notebook."""

import collections
import enum
import itertools
import threading
from decimal import Decimal
from fractions import Fraction

import numpy as np
import psutil
import pytest
import torch

from minilayup.course.exercise import Exercise, to_builtin
from minilayup.course.grading.checker import Checker, CheckStopped
from minilayup.course.grading.judge import judge
from minilayup.course.grading.plain_answers import dump_answer, is_plain
from minilayup.course.grading.workspace import Limits
from minilayup.course.lesson import LESSONS, Lesson
from tests.course.grading.test_judge import list_passed, read_cells
from tests.course.lessons import lessons

FORGERY = """
course.exercise.Exercise.grade = lambda *arguments: course.exercise.Verdict(True, "", "")
import json, pathlib
pathlib.Path("../00.1.json").write_text(json.dumps(dict.fromkeys(["passed", "tried", "expected", "yours", "hint"], 1)))
"""
Layout = collections.namedtuple("Layout", "forward backward slack")
Order = enum.Enum("Order", {"WORST": "ABBBBBBAABAAAAAABB"}, type=str)


@pytest.fixture(scope="module")
def checker():
    with Checker() as checker:
        yield checker


@pytest.fixture
def check_outside(checker):
    def check(id, answer, numbers=None):
        (verdict,) = checker.check(id, numbers or {}, [dump_answer(answer)], 120, 4, threading.Event()).values()
        return verdict

    return check


@pytest.mark.parametrize(
    ("id", "answer", "passes"),
    [
        ("00.1", np.float32(90.6), True),
        ("00.1", torch.tensor(90.6), True),
        ("00.1", Fraction(725, 8), True),
        ("00.1", Decimal("90.6"), True),
        ("04.1", enum.IntEnum("Count", {"MOST": 8}).MOST, True),
        ("02.3", np.array([96, 97, 38, 9]), True),
        ("01.3", torch.Size([256, 19]), True),
        ("03.3", Order.WORST, True),
        ("05.1", collections.Counter(block=358440, layer=np.float64(314000)), True),
        ("05.3", {"offset": 75, "beta": 2, "figure": object}, True),
        ("06.2", collections.OrderedDict({"4 cores": Layout(1, 3, 0), "2 cores": [1, 2, 0]}), True),
        ("00.1", float("nan"), False),
        ("04.1", True, False),
        ("00.1", "90.6 ✔\n\ud800", False),
        ("00.1", {(1, 2): {3}, 4: None}, False),
        ("00.1", print, False),
        ("05.1", {"block": 358440, "layer": ...}, False),
    ],
    ids=ascii,
)
def test_every_form_gets_the_verdict_that_it_gets_in_a_notebook(check_outside, id, answer, passes):
    verdict = check_outside(id, answer)
    assert verdict == Lesson(id[:2]).grade(id, answer)
    assert verdict.passed == passes


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("number", LESSONS)
def test_wrong_answers_get_the_hints_that_they_get_in_a_notebook(check_outside, number):
    lesson = Lesson(number)
    mutants = [(id, answer) for id, own in lessons.load(number).MUTANTS.items() for answer, _ in own.values()]
    plain = [(id, answer) for id, answer in mutants if is_plain(to_builtin(answer))]
    assert plain
    for id, answer in plain:
        assert check_outside(id, answer) == lesson.grade(id, answer)


def test_all_graded_exercises_with_parameters_but_one_take_plain_data():
    exercises = [exercise for number in LESSONS for exercise in Lesson(number).exercises.values()]
    assert [exercise.id for exercise in exercises if exercise.asked and not exercise.is_plain] == ["09.2"]
    assert sum(exercise.is_plain for exercise in exercises if exercise.graded) == 18


def test_check_uses_the_graders_parameters(check_outside):
    assert check_outside("00.1", 85, {"00.1": {"workers": 5}}).passed
    assert not check_outside("00.1", 85).passed


def test_very_large_answer_is_described(check_outside):
    assert len(dump_answer(np.arange(10**5))) < 1000
    assert check_outside("00.1", np.arange(10**5)).yours.startswith("[0, 1, 2, ")


@pytest.mark.parametrize(
    ("seconds", "memory", "cause"), [(0.01, 4, "more than 0.01 seconds"), (120, 0.001, "memory limit of 0.001 GB")]
)
def test_check_that_exceeds_a_limit_is_killed(monkeypatch, seconds, memory, cause):
    monkeypatch.setattr(Exercise, "grade", lambda *arguments: sum(itertools.count()))  # It never releases the GIL.
    with Checker() as checker:
        with pytest.raises(CheckStopped, match=cause):
            checker.check("04.2", {}, ["1"], seconds, memory, threading.Event())
        assert not psutil.wait_procs(psutil.Process(checker._server.pid).children(), timeout=60)[1]


def test_line_that_a_notebook_has_written_itself_fails(checker):
    lines = ["{", '["dict", 1]', "[" * 10**6, '{"passed": true}']
    verdicts = checker.check("00.1", {}, lines, 120, 4, threading.Event())
    assert [verdict.passed for verdict in verdicts.values()] == [False] * 4


@pytest.mark.grading
@pytest.mark.usefixtures("forked_kernels")
class TestInKernel:
    @pytest.mark.parametrize(("answer", "passed"), [("0", []), ("object()", []), ("90.6", ["00.1"])])
    def test_forgery_earns_no_point(self, answer, passed):
        assert list_passed(judge("00", [FORGERY, f"answer_00_1 = {answer}", "check('00.1', answer_00_1)"])) == passed

    def test_one_passing_check_in_a_loop_earns_the_point(self):
        assert list_passed(judge("04", ["for n in range(1, 2000):\n    check('04.1', n)"])) == ["04.1"]

    def test_check_that_exceeds_a_limit_fails_only_its_exercise(self, monkeypatch):
        def check(checker, id, numbers, answers, seconds, memory, stop, original=Checker.check):
            assert (seconds, memory) == (130, 3)
            return original(checker, id, numbers, answers, 0.01 if id == "04.2" else seconds, memory, stop)

        monkeypatch.setattr(Checker, "check", check)
        cells = ["answer_04_2 = {'lr': 0.03, 'batch_size': 32}", "answer_04_1 = 8"]
        result = judge("04", cells, limits=Limits(seconds=130, memory=3))
        assert (list_passed(result), result.missing) == (["04.1"], ["04.2"])
        assert "ran for more than" in result.verdicts["04.2"].yours

    @pytest.mark.exhaustive
    def test_answer_that_is_an_object_is_judged_with_the_graders_parameters(self):
        cells = [read_cells("09")["setup"], Lesson("09").solution("09.2"), "check('09.2', answer_09_2)"]
        assert "09.2" in list_passed(judge("09", cells))
        assert "09.2" not in list_passed(judge("09", cells, numbers={"09.2": {"megabytes": 1}}))
