"""Lessons 07 to 99: the numbers of a graded exercise can be changed, and no answer can simply be looked up."""

from __future__ import annotations

import importlib
import inspect
import json
import math
import re
from itertools import product

import pytest
from scipy.special import stdtrit

import minilayup as lu
from minilayup import course
from tests.course.lessons.lessons import NOTEBOOKS

NUMBERS = ("07", "08", "09", "10", "11", "12", "99")


def shares(slow_2, slow_3):
    """In per cent: worker 3's part of the steps, of the steps that push-sum counts, and of the mass."""
    return {
        "average": 100 / slow_3 / (2 + 1 / slow_2 + 1 / slow_3),
        "push-sum": 25,
        "mass": 100 * slow_3 / (2 + slow_2 + slow_3),
    }


def sparing(megabytes):
    """A pair average after each fourth or fifth batch: its three seeds send at most 36.6 or 27.7 MB."""
    return lu.LayUp(4, probability=0.25 if megabytes > 37 else 0.2), 0.1


def used(forward, backward, rows, speed):
    mfu = (forward + backward) * speed / rows / 312
    return {"mfu": mfu, "most": 1 / mfu}


def gigabytes(workers, weights, batches, steps):
    sync = 2 * (workers - 1) * batches * weights * 0.004
    return {"sync": sync, "local": sync / steps, "layup": workers * batches * weights * 0.004}


def seeds(claimed, true, deviation, t=None):
    """The fewest seeds; ``t``: in place of Student's."""
    n = 2
    while (t or stdtrit(n - 1, 0.975)) * deviation / math.sqrt(n) > math.log(claimed / true):
        n += 1
    return n


RIGHT = {
    "07.1": lambda forward, backward, beta: min(forward, backward / beta) * (1 + beta) / (forward + backward),
    "08.1": lambda x0, x1, x2: (3 * x0 + 2 * x1 + 4 * x2) / 9,
    "09.1": shares,
    "09.2": sparing,
    "10.1": used,
    "11.1": gigabytes,
    "12.1": lambda blocks, parts: (blocks - 1) / (parts + blocks - 1),
    "99.1": seeds,
}


def mfu_times(factor):
    return lambda **asked: {"mfu": used(**asked)["mfu"] * factor, "most": 2}


def bytes_but(method, factor):
    return lambda **asked: gigabytes(**asked) | {method: gigabytes(**asked)[method] * factor(**asked)}


MISTAKES = {  # what a misconception gives with these numbers, and a word of the hint that names it
    "07.1": [
        (lambda **asked: 1.0, "ever waits"),
        (lambda forward, backward, beta: backward / beta * (1 + beta), "one thread"),
        (lambda forward, backward, beta: backward / (forward + backward), "forward threads work"),
    ],
    "08.1": [
        (lambda x0, x1, x2: (x0 + x1 + x2) / 3, "besides a number"),
        (lambda x0, x1, x2: RIGHT["08.1"](x0, x1, x2) * 0.75, "how much mass"),
        (lambda x0, x1, x2: (x0 + (x1 + x0 / 2) / 1.5 + x2) / 3, "count the same"),
    ],
    "09.1": [
        (lambda **asked: shares(**asked) | {"average": 25}, "equally many steps"),
        (lambda slow_2, slow_3: shares(slow_2, slow_3) | {"average": 100 / slow_3}, "what do all four make"),
        (lambda slow_2, slow_3: shares(slow_2, slow_3) | {"average": 25 / slow_3}, "not all fast"),
        (lambda **asked: shares(**asked) | {"push-sum": shares(**asked)["average"]}, "has a say, too"),
        (lambda **asked: shares(**asked) | {"push-sum": shares(**asked)["mass"]}, "how many steps"),
        (lambda **asked: shares(**asked) | {"mass": 25}, "gives half"),
        (lambda **asked: shares(**asked) | {"mass": shares(**asked)["average"]}, "other way round"),
    ],
    "10.1": [
        (mfu_times(16), "float32 peak"),
        (mfu_times(64), "how many batches"),
        (mfu_times(100), "per cent"),
        (lambda **asked: used(**asked) | {"mfu": used(**asked | {"backward": 0})["mfu"]}, "forward pass alone"),
        (lambda **asked: used(**asked) | {"mfu": used(**asked | {"forward": 0})["mfu"]}, "backward pass alone"),
        (lambda **asked: used(**asked) | {"most": 2}, "do not double"),
    ],
    "11.1": [
        (bytes_but("sync", lambda **asked: 1 / 4), "four bytes"),
        (bytes_but("sync", lambda workers, **others: 1 / workers), "one worker"),
        (bytes_but("sync", lambda workers, **others: workers / 2), "in parts"),
        (bytes_but("sync", lambda workers, **others: workers / 2 / (workers - 1)), "one copy"),
        (bytes_but("local", lambda steps, **others: steps), "steps alone"),
        (bytes_but("layup", lambda **asked: 1 / 2), "answered"),
        (bytes_but("layup", lambda **asked: 0), "not the same as not sending"),
    ],
    "12.1": [
        (lambda **asked: 0, "line is full"),
        (lambda blocks, parts: (blocks - 1) / parts, "over the work"),
        (lambda blocks, parts: (blocks - 1) / blocks, "in one part"),
        (lambda blocks, parts: parts / (parts + blocks - 1), "a block works"),
        (lambda **asked: 100 * RIGHT["12.1"](**asked), "per cent"),
    ],
    "99.1": [
        (lambda **asked: 8, "go on until"),
        (lambda **asked: seeds(**asked, t=1.96), "t is larger"),
        (lambda **asked: seeds(**asked) + 1, "fewer are"),
    ],
}


def cells(number):
    """The lesson's cells by their ids."""
    notebook = next(path for path in NOTEBOOKS if path.name.startswith(number))
    return {cell["id"]: "".join(cell["source"]) for cell in json.loads(notebook.read_text("utf-8"))["cells"]}


def exercise(id):
    return course.open(id[:2]).exercises[id]


def own(id):
    return {name: one.own for name, one in exercise(id).asked.items()}


def choices(id):
    """All numbers that students may get."""
    asked = exercise(id).asked
    return [dict(zip(asked, drawn)) for drawn in product(*((one.own, *one.others) for one in asked.values()))]


ALL = [pytest.param(id, numbers, id=f"{id} {numbers}") for id in RIGHT for numbers in choices(id)]


def test_these_exercises_have_numbers():
    found = {id for number in NUMBERS for id, one in course.open(number).exercises.items() if one.asked}
    assert found == set(RIGHT) and all(len(choices(id)) > 2 for id in RIGHT)


@pytest.mark.parametrize("id, numbers", ALL)
def test_the_text_tells_the_numbers(id, numbers):
    text = exercise(id).with_numbers(numbers).told(cells(id[:2])[f"exercise-{id.replace('.', '-')}"])
    for name, one in exercise(id).asked.items():
        assert one.told.format(numbers[name]) in text
        assert numbers[name] == one.own or one.told.format(one.own) not in text


@pytest.mark.parametrize("id, numbers", ALL)
def test_the_right_answer_passes_and_another_one_s_does_not(id, numbers):
    changed, right = exercise(id).with_numbers(numbers), RIGHT[id](**numbers)
    assert changed.grade(right).passed
    handed_out = RIGHT[id](**own(id))
    assert handed_out == right or not changed.grade(handed_out).passed


@pytest.mark.parametrize("id, numbers", [one for one in ALL if one.values[0] in MISTAKES])
def test_misconceptions_are_named_whatever_the_numbers(id, numbers):
    for answer, word in MISTAKES[id]:
        verdict = exercise(id).with_numbers(numbers).grade(answer(**numbers))
        assert not verdict.passed and word in verdict.hint.lower(), f"{answer(**numbers)}: {verdict}, not {word!r}"


@pytest.mark.parametrize("numbers", choices("10.1"))
def test_two_digits_are_enough_whatever_the_numbers(numbers):
    right = {name: float(f"{value:.2g}") for name, value in used(**numbers).items()}
    assert exercise("10.1").with_numbers(numbers).grade(right).passed


@pytest.mark.parametrize("id", [id for id in RIGHT if id not in ("09.2", "99.1")])  # 20 is any number
def test_no_cell_tells_the_answer(id):
    right = RIGHT[id](**own(id))
    answers = [value for value in (right.values() if isinstance(right, dict) else [right]) if value != 25]
    told = {f"{value:{digits}}" for value in answers for digits in (",.2f", ",.3g", ".3g", ",.4g", ".4g", ",g", "g")}
    for name, text in cells(id[:2]).items():
        found = told & set(re.findall(r"(?<![\w.,])\d[\d,]*(?:\.\d+)?(?![\w])", text))
        assert not found, f"{name} says {found}"


@pytest.mark.parametrize("number", NUMBERS)
def test_tab_completion_shows_no_function_that_computes_an_answer(number):
    """What a lesson's module shows are its checks, which return a verdict, and what the lesson runs."""
    module = importlib.import_module(f"minilayup.course.lessons.lesson_{number}")
    shown = {
        name
        for name, one in inspect.getmembers(module, inspect.isfunction)
        if one.__module__ == module.__name__ and not name.startswith("_") and one.__annotations__["return"] != "Verdict"
    }
    assert shown <= {"tug_of_war", "gossip"}
