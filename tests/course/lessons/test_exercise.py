"""Tests for how `Exercise` and `Verdict` handle stubs, exceptions and long answers, and for `locate_line`."""

import threading

import pytest

import minilayup as lu
from minilayup.course.exercise import Exercise, Verdict, is_untouched, locate_line
from minilayup.course.lessons.checking import Problem, format_near, require_keys

CALLING_EXERCISE = Exercise("00.1", "Call the answer", "repair", minutes=5, check=lambda answer: answer())

pytestmark = pytest.mark.usefixtures("no_leaked_threads")


def test_exception_in_answer_is_reported_in_verdict():
    def failing_answer():
        raise ZeroDivisionError("division by zero")

    verdict = CALLING_EXERCISE.grade(failing_answer)
    assert not verdict.passed
    assert "ZeroDivisionError: division by zero" in verdict.yours
    assert "failing_answer" in verdict.hint


def test_argument_error_is_reported_without_its_type():
    def answer():
        raise lu.ArgumentError("Invalid value.")

    assert CALLING_EXERCISE.grade(answer).yours == "Invalid value."


def test_invalid_argument_of_a_dataclass_points_to_student_line():
    assert "lambda: lu.Hogwild(-1)" in CALLING_EXERCISE.grade(lambda: lu.Hogwild(-1)).hint


def test_exception_in_thread_points_to_student_line():
    def thread_body():
        return [][7]

    verdict = CALLING_EXERCISE.grade(lambda: lu.VirtualClock().run([lu.Program(0, thread_body)]))
    assert "IndexError" in verdict.yours
    assert "return [][7]" in verdict.hint


def test_locate_line_quotes_the_innermost_line_of_the_caller():
    def inner():
        return locate_line()

    assert inner() == f"line {inner.__code__.co_firstlineno + 1} of inner: return locate_line()"


def test_locate_line_skips_ignored_files():
    generated = eval("lambda **options: locate_line(**options)")
    assert generated() == "line 1 of <lambda>: "
    line = generated(ignore=("<string>",), quote="`")
    assert line.endswith(': `line = generated(ignore=("<string>",), quote="`")`')


def test_locate_line_finds_the_line_in_which_another_thread_waits():
    lines = []
    waiting = threading.current_thread()
    thread = threading.Thread(target=lambda: lines.append(locate_line(waiting)))
    _ = thread.start(), thread.join()  # The thread may look during either call.
    assert "_ = thread.start(), thread.join()" in lines[0]


def test_locate_line_is_empty_without_student_code():
    release = threading.Event()
    thread = threading.Thread(target=release.wait)
    lines = [locate_line(thread)]
    thread.start()
    lines.append(locate_line(thread))
    release.set()
    thread.join()
    assert [*lines, locate_line(thread)] == ["", "", ""]


def test_unimplemented_function_is_not_an_attempt():
    def stub():
        raise NotImplementedError

    assert CALLING_EXERCISE.grade(stub).yours == "not tried yet"


@pytest.mark.parametrize("answer", [..., None, {"a": ...}, [], (1, ...), {}])
def test_stubs_are_untouched(answer):
    assert is_untouched(answer)


@pytest.mark.parametrize("answer", [..., None, {"a": ..., "b": (None, ...)}, [], {}, (..., ...)])
def test_answer_without_any_value_is_not_an_attempt(answer):
    assert not CALLING_EXERCISE.grade(answer).tried


@pytest.mark.parametrize(
    ("answer", "missing"),
    [
        ({"a": 0, "b": ..., "c": None}, "answer_00_1['b'], answer_00_1['c']"),
        ((..., 0.1), "answer_00_1[0]"),
        ({"4 cores": (1, ..., 2), "2 cores": []}, "answer_00_1['4 cores'][1], answer_00_1['2 cores']"),
    ],
)
def test_partly_filled_answer_names_its_missing_entries(answer, missing):
    verdict = CALLING_EXERCISE.grade(answer)
    assert verdict.tried
    assert not verdict.passed
    assert verdict.yours == f"no value for {missing}"


def test_omitted_keys_are_named():
    with pytest.raises(Problem, match="no value for 'b', 'c' in"):
        require_keys({"a": 1}, "abc", "Use the stub's keys.")


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ((0.6195, 0.62, 0, "%"), "61.95%"),
        ((0.61999, 0.62, 0, "%"), "61.999%"),
        ((0.55, 0.62, 0, "%"), "55%"),
        ((40.02, 40), "40.02"),
        ((9299.6, 9300), "9,299.6"),
        ((0.1 + 0.2, 0.3, 1), "0.3"),
        ((float("inf"), 40), "inf"),
        ((float("nan"), 40), "nan"),
    ],
)
def test_number_gets_the_decimals_that_distinguish_it_from_its_limit(arguments, text):
    assert format_near(*arguments) == text


@pytest.mark.parametrize("answer", [0, "", False, [1], {"a": 0}])
def test_values_count_as_answers_even_if_falsy(answer):
    assert not is_untouched(answer)


def test_long_answer_is_truncated():
    assert len(str(Verdict(False, "a number", "Network(" + "x" * 10_000))) < 600
