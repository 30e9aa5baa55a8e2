"""Tests for opening a lesson, printing verdicts and revealing solutions."""

import pytest

from minilayup import ArgumentError, course
from minilayup.course.lesson import LESSONS
from tests.course.lessons.lessons import NOTEBOOKS

IDS = [id for number in LESSONS for id in course.open(number).exercises]

pytestmark = pytest.mark.usefixtures("no_leaked_threads")


def test_every_lesson_has_a_notebook():
    assert [path.name[:2] for path in NOTEBOOKS] == list(LESSONS)


def test_unknown_lesson_or_exercise_is_rejected():
    with pytest.raises(ArgumentError, match=r"lesson.*'4'"):
        course.open("4")
    with pytest.raises(ArgumentError, match=r"'00\.11'.*Did you mean"):
        course.open("00").check("00.11", 1)
    with pytest.raises(ArgumentError, match=r"exercise.*'00\.9'"):
        course.open("00").reveal("00.9")


@pytest.mark.parametrize("id", IDS)
@pytest.mark.parametrize("stub", [..., None])
def test_untouched_stub_is_not_an_attempt(id, stub, capsys):
    lesson = course.open(id[:2])
    lesson.check(id, stub)
    assert "not tried yet" in capsys.readouterr().out

    lesson.reveal(id)
    assert f"check({id!r}" in capsys.readouterr().out


@pytest.mark.sampled
@pytest.mark.parametrize("id", IDS)
def test_solution_is_revealed_after_one_attempt(id, capsys):
    lesson = course.open(id[:2])
    solution = lesson.solution(id)
    assert f"answer_{id.replace('.', '_')}" in solution

    lesson.check(id, "a wrong answer")
    assert solution not in capsys.readouterr().out

    lesson.reveal(id)
    assert solution in capsys.readouterr().out


def test_solutions_fall_back_to_the_checkout(tmp_path):
    assert course.Lesson("00", folder=tmp_path).solution("00.1")
