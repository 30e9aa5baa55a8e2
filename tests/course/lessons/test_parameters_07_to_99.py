"""Tests that the text, answer and hints of the exercises in lessons 07 to 99 follow their parameters."""

import importlib
import inspect
import math
import re
from itertools import product

import pytest
from scipy.special import stdtrit

import minilayup as lu
from minilayup import course
from tests.course.lessons.lessons import exercise_text, read_cells

NUMBERS = ("07", "08", "09", "10", "11", "12", "99")


def shares(slow_2, slow_3):
    """Solve exercise 09.1: worker 3's percentage of the effective steps and of the push-sum weight."""
    return {
        "average": 100 / slow_3 / (2 + 1 / slow_2 + 1 / slow_3),
        "push-sum": 25,
        "mass": 100 * slow_3 / (2 + slow_2 + slow_3),
    }


def sparse_layup(megabytes):
    """Solve exercise 09.2. Exchanging every fourth or fifth batch sends at most 36.6 or 27.7 MB on the three seeds."""
    return lu.LayUp(4, probability=0.25 if megabytes > 37 else 0.2), 0.1


def utilization(forward, backward, rows, speed):
    mfu = (forward + backward) * speed / rows / 312
    return {"mfu": mfu, "most": 1 / mfu}


def gigabytes(workers, weights, batches, steps):
    sync = 2 * (workers - 1) * batches * weights * 0.004
    return {"sync": sync, "local": sync / steps, "layup": workers * batches * weights * 0.004}


def seeds(claimed, true, deviation, t=None):
    """Solve exercise 99.1, optionally with a fixed ``t`` in place of Student's t quantile."""
    n = 2
    while (t or stdtrit(n - 1, 0.975)) * deviation / math.sqrt(n) > math.log(claimed / true):
        n += 1
    return n


SOLVERS = {
    "07.1": lambda forward, backward, beta: min(forward, backward / beta) * (1 + beta) / (forward + backward),
    "08.1": lambda x0, x1, x2: (3 * x0 + 2 * x1 + 4 * x2) / 9,
    "09.1": shares,
    "09.2": sparse_layup,
    "10.1": utilization,
    "11.1": gigabytes,
    "12.1": lambda blocks, parts: (blocks - 1) / (parts + blocks - 1),
    "99.1": seeds,
}


def mfu_times(factor):
    return lambda **params: {"mfu": utilization(**params)["mfu"] * factor, "most": 2}


def traffic_times(method, factor):
    return lambda **params: gigabytes(**params) | {method: gigabytes(**params)[method] * factor(**params)}


MISTAKES = {  # (wrong answer, phrase in the hint)
    "07.1": [
        (lambda **params: 1.0, "ever waits"),
        (lambda forward, backward, beta: backward / beta * (1 + beta), "one thread"),
        (lambda forward, backward, beta: backward / (forward + backward), "forward threads work"),
    ],
    "08.1": [
        (lambda x0, x1, x2: (x0 + x1 + x2) / 3, "besides a number"),
        (lambda x0, x1, x2: SOLVERS["08.1"](x0, x1, x2) * 0.75, "how much mass"),
        (lambda x0, x1, x2: (x0 + (x1 + x0 / 2) / 1.5 + x2) / 3, "count the same"),
    ],
    "09.1": [
        (lambda **params: shares(**params) | {"average": 25}, "equally many steps"),
        (lambda slow_2, slow_3: shares(slow_2, slow_3) | {"average": 100 / slow_3}, "total speed of all four"),
        (lambda slow_2, slow_3: shares(slow_2, slow_3) | {"average": 25 / slow_3}, "not all fast"),
        (lambda **params: shares(**params) | {"push-sum": shares(**params)["average"]}, "weights each step"),
        (lambda **params: shares(**params) | {"push-sum": shares(**params)["mass"]}, "how many steps"),
        (lambda **params: shares(**params) | {"mass": 25}, "gives half"),
        (lambda **params: shares(**params) | {"mass": shares(**params)["average"]}, "other way around"),
    ],
    "10.1": [
        (mfu_times(16), "float32 peak"),
        (mfu_times(64), "how many batches"),
        (mfu_times(100), "percent"),
        (
            lambda **params: utilization(**params) | {"mfu": utilization(**params | {"backward": 0})["mfu"]},
            "forward pass alone",
        ),
        (
            lambda **params: utilization(**params) | {"mfu": utilization(**params | {"forward": 0})["mfu"]},
            "backward pass alone",
        ),
        (lambda **params: utilization(**params) | {"most": 2}, "do not double"),
    ],
    "11.1": [
        (traffic_times("sync", lambda **params: 1 / 4), "four bytes"),
        (traffic_times("sync", lambda workers, **others: 1 / workers), "one worker"),
        (traffic_times("sync", lambda workers, **others: workers / 2), "in parts"),
        (traffic_times("sync", lambda workers, **others: workers / 2 / (workers - 1)), "one copy"),
        (traffic_times("local", lambda steps, **others: steps), "local steps"),
        (traffic_times("layup", lambda **params: 1 / 2), "answered"),
        (traffic_times("layup", lambda **params: 0), "not the same as not sending"),
    ],
    "12.1": [
        (lambda **params: 0, "line is full"),
        (lambda blocks, parts: (blocks - 1) / parts, "divided by busy time"),
        (lambda blocks, parts: (blocks - 1) / blocks, "without micro-batches"),
        (lambda blocks, parts: parts / (parts + blocks - 1), "utilization"),
        (lambda **params: 100 * SOLVERS["12.1"](**params), "percent"),
    ],
    "99.1": [
        (lambda **params: 8, "continue until"),
        (lambda **params: seeds(**params, t=1.96), "t is larger"),
        (lambda **params: seeds(**params) + 1, "fewer are"),
    ],
}


def exercise(id):
    return course.open(id[:2]).exercises[id]


def defaults(id):
    return {name: parameter.own for name, parameter in exercise(id).asked.items()}


def choices(id):
    """Return every combination of parameter values that a student can be assigned."""
    params = exercise(id).asked
    return [
        dict(zip(params, drawn))
        for drawn in product(*((parameter.own, *parameter.others) for parameter in params.values()))
    ]


def each_variant(ids, slow=()):
    """Parametrize a test over all variants of the given exercises, marking the exercises in ``slow``."""
    cases = []
    for id in ids:
        marks = [pytest.mark.slow] if id in slow else []
        cases += [pytest.param(id, numbers, id=f"{id} {numbers}", marks=marks) for numbers in choices(id)]
    return pytest.mark.parametrize("id, numbers", cases)


def test_every_parametrized_exercise_has_a_solver_and_variants():
    parametrized = {
        id for number in NUMBERS for id, candidate in course.open(number).exercises.items() if candidate.asked
    }
    assert parametrized == set(SOLVERS)
    assert all(len(choices(id)) > 2 for id in SOLVERS)


@each_variant(SOLVERS)
def test_text_states_overridden_parameters(id, numbers):
    text = exercise(id).with_numbers(numbers).told(exercise_text(id))
    for name, parameter in exercise(id).asked.items():
        assert parameter.told.format(numbers[name]) in text
        assert numbers[name] == parameter.own or parameter.told.format(parameter.own) not in text


@each_variant(SOLVERS, slow={"09.2"})
def test_answer_follows_parameters(id, numbers):
    variant = exercise(id).with_numbers(numbers)
    correct = SOLVERS[id](**numbers)
    assert variant.grade(correct).passed
    default_answer = SOLVERS[id](**defaults(id))
    assert default_answer == correct or not variant.grade(default_answer).passed


@each_variant(MISTAKES)
def test_hints_follow_parameters(id, numbers):
    for answer, phrase in MISTAKES[id]:
        verdict = exercise(id).with_numbers(numbers).grade(answer(**numbers))
        assert not verdict.passed, f"{answer(**numbers)}: {verdict}, not {phrase!r}"
        assert phrase in verdict.hint.lower(), f"{answer(**numbers)}: {verdict}, not {phrase!r}"


@pytest.mark.parametrize("numbers", choices("10.1"))
def test_every_mfu_variant_accepts_two_significant_digits(numbers):
    correct = {name: float(f"{value:.2g}") for name, value in utilization(**numbers).items()}
    assert exercise("10.1").with_numbers(numbers).grade(correct).passed


@pytest.mark.parametrize("id", [id for id in SOLVERS if id not in ("09.2", "99.1")])  # 20 is too common a number.
def test_notebook_does_not_contain_answers(id):
    correct = SOLVERS[id](**defaults(id))
    answers = [value for value in (correct.values() if isinstance(correct, dict) else [correct]) if value != 25]
    spellings = {
        f"{value:{digits}}" for value in answers for digits in (",.2f", ",.3g", ".3g", ",.4g", ".4g", ",g", "g")
    }
    for name, text in read_cells(id[:2]).items():
        leaked = spellings & set(re.findall(r"(?<![\w.,])\d[\d,]*(?:\.\d+)?(?![\w])", text))
        assert not leaked, f"{name} contains {leaked}"


@pytest.mark.parametrize("number", NUMBERS)
def test_tab_completion_does_not_expose_solvers(number):
    """Check that a lesson module's only public functions are checks and helpers that the notebook calls."""
    module = importlib.import_module(f"minilayup.course.lessons.lesson_{number}")
    public = {
        name
        for name, function in inspect.getmembers(module, inspect.isfunction)
        if function.__module__ == module.__name__
        and not name.startswith("_")
        and function.__annotations__["return"] != "Verdict"
    }
    assert public == set()
