"""Tests for each exercise's check: the reference solution passes, and each known mistake gets its own feedback."""

import re
import sys
from typing import Any

import pytest

from minilayup import course
from minilayup.course.lesson import LESSONS
from tests.course.lessons.lessons import NOTEBOOKS, ROOT, exercise_text, load, read_cells

NUMBERS = list(LESSONS)
IDS = [id for number in NUMBERS for id in course.open(number).exercises]
# These checks train on several seeds or start processes.
SLOW_IDS = {"02.4", "04.2", "04.4", "07.3", "07.4", "07.5", "09.2", "09.4", "09.5", "12.3", "99.2", "99.3"}
MARKED_IDS = [pytest.param(id, marks=pytest.mark.slow) if id in SLOW_IDS else id for id in IDS]

pytestmark = pytest.mark.usefixtures("no_leaked_threads")


def run_solution(id: str) -> Any:
    """Run one solution after its lesson's setup cell, without its own imports, as a student would write it."""
    namespace: dict[str, Any] = {"__name__": "solutions"}
    exec(read_cells(id[:2])["setup"], namespace)
    exec(re.sub(r"(?m)^(import|from) .*", "", namespace["lesson"].solution(id)), namespace)
    return namespace[f"answer_{id.replace('.', '_')}"]


@pytest.mark.parametrize("id", IDS)
def test_setup_imports_the_modules_that_an_exercise_mentions(id):
    namespace = {}
    exec(read_cells(id[:2])["setup"], namespace)
    modules = {*sys.stdlib_module_names, *"F nn dist torch np nx lu core course theory claims stats".split()}
    mentioned = set(re.findall(r"(?:`|<code>)(\w+)\.\w", exercise_text(id)))
    arguments = re.findall(r"def \w+\((\w+)", read_cells(id[:2])[f"stub-{id.replace('.', '-')}"])
    assert mentioned & modules <= {*namespace, *arguments}


@pytest.mark.parametrize("number", NUMBERS)
def test_lesson_has_one_short_and_one_long_graded_exercise(number):
    exercises = course.open(number).exercises
    assert list(exercises) == [f"{number}.{k}" for k in range(1, len(exercises) + 1)]
    first, second, *others = exercises.values()
    assert first.graded
    assert second.graded
    assert others
    assert [other.graded for other in others] == [other.edition > 1 for other in others]
    assert not any(other.asked for other in others if other.edition > 1), "Keyed handouts would no longer match."
    assert first.minutes <= 10
    assert second.minutes <= 30


@pytest.mark.sampled
@pytest.mark.parametrize("id", MARKED_IDS)
def test_reference_solution_passes(id):
    verdict = course.open(id[:2]).grade(id, run_solution(id))
    assert verdict.passed, str(verdict)
    assert verdict.expected
    assert verdict.yours


@pytest.mark.ci_cases(*set(IDS) - SLOW_IDS, "09.5")
@pytest.mark.sampled
@pytest.mark.parametrize("id", MARKED_IDS)
def test_each_known_mistake_gets_its_own_feedback(id):
    lesson = course.open(id[:2])
    mutants = load(id[:2]).MUTANTS[id]
    assert len(mutants) >= 3
    for mistake, (answer, phrase) in mutants.items():
        verdict = lesson.grade(id, answer)
        assert verdict.tried, mistake
        assert not verdict.passed, mistake
        assert phrase.lower() in f"{verdict.yours} {verdict.hint}".lower(), mistake
        assert lesson.solution(id) not in str(verdict), mistake


@pytest.mark.sampled
@pytest.mark.parametrize("id", IDS)
@pytest.mark.parametrize("nonsense", ["words", -1e9, [], {}, object(), float("nan"), lambda *a, **k: None, {"a": 1}])
def test_nonsense_fails_with_a_description(id, nonsense):
    verdict = course.open(id[:2]).grade(id, nonsense)
    assert not verdict.passed
    assert verdict.yours


def test_mfu_check_accepts_two_significant_digits():
    for speedup in (3.1, 3.2):  # 1 / 0.32 and 1 / 0.3155.
        assert course.open("10").grade("10.1", {"mfu": 0.32, "most": speedup}).passed


def test_claims_check_rejects_a_threshold_of_two_standard_errors():
    correct = load("07").RIGHT
    assert course.open("07").grade("07.2", correct).passed
    assert "Claim d" in course.open("07").grade("07.2", correct | {"d": "does not hold"}).hint


@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
def test_solutions_do_not_leak(path):
    """Check that no five consecutive lines of a solution appear in the notebook or the checks."""
    number = path.name[:2]
    solution = (ROOT / "notebooks" / "solutions" / f"lesson_{number}.py").read_text("utf-8")
    visible_files = [path, ROOT / "minilayup" / "course" / "lessons" / f"lesson_{number}.py"]
    lines = [line.strip() for line in solution.splitlines() if line.strip() and not line.strip().startswith("#")]
    for other in visible_files:
        text = "\n".join(line.strip(' "\\n,') for line in other.read_text("utf-8").replace('\\n"', '"').splitlines())
        for k in range(len(lines) - 4):
            window = "\n".join(lines[k : k + 5])
            if len(window) > 120:
                assert window not in text, f"{other.name} contains:\n{window}"
