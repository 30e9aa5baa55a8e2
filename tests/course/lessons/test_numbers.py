"""Lessons 00 to 06 with other numbers: the text says them, the right answer is another one, and hints stay right."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from typing import Any

import pytest

from minilayup import course, theory
from minilayup.course import notebook
from tests.course.lessons.lessons import NOTEBOOKS

Numbers = Mapping[str, float]


def samples(rows: float, seconds: float, slow_2: float, slow_5: float) -> dict[str, float]:
    """02.1: a batch takes 3 s."""
    return {
        "updates": seconds / 3 / slow_5,
        "barrier": 6 * rows / 3 / slow_5,
        "free": rows / 3 * (4 + 1 / slow_2 + 1 / slow_5),
    }


def moved(start: float, moves: float) -> dict[str, float]:
    """03.1: A stores what it has read, one step further, over all that B has written."""
    return {"a": 1, "b": 0, "c": 1, "d": moves / 3, "e": start * 3 / 4}


def workers(curvature: float, lr: float) -> int:
    """04.1: the last one with which the border is still above the product."""
    return max(n for n in range(1, 100) if theory.delay_border(n - 1) > curvature * lr)


def peaks(width: float) -> dict[str, float]:
    """05.1: four bytes for each weight and each bias."""
    first = 4 * (784 + 1) * width
    return {"block": first + 4 * (width + 1) * (width + 10), "layer": first}


def flying(backward_ms: float, slack: float, mb: float) -> dict[str, float]:
    """06.1: three backward threads set the pace, and every view is taken."""
    return {"batches/s": 3000 / backward_ms, "in flight": 5 + slack, "MB": mb * (5 + slack)}


RIGHT: dict[str, Callable[..., Any]] = {
    "00.1": lambda workers, factor: 100 * (workers - 1 + 1 / factor) / workers,
    "01.1": lambda width, batch: 4 * batch * (2 * width + 10),
    "02.1": samples,
    "03.1": moved,
    "04.1": workers,
    "05.1": peaks,
    "06.1": flying,
}
MISTAKES: dict[str, list[tuple[Callable[..., Any], str]]] = {  # what somebody answers, and a word that they are told
    "00.1": [
        (lambda workers, factor: 100 / factor, "nobody waits"),
        (lambda workers, factor: 100 * (1 - 1 / workers), "not gone"),
        (lambda workers, factor: 100, "itself does less"),
    ],
    "01.1": [
        (lambda width, batch: 4 * batch * (4 * width + 10), "same piece"),
        (lambda width, batch: 4 * batch * 2 * width, "last line"),
        (lambda width, batch: batch * (2 * width + 10), "4 bytes"),
        (lambda width, batch: 4 * batch * (2 * width + 794), "the batch too"),
    ],
    "02.1": [
        (lambda **own: samples(**own) | {"updates": 6 * own["seconds"] / 3 / own["slow_5"]}, "times the updates"),
        (lambda **own: samples(**own) | {"updates": own["seconds"] / 3}, "fast workers"),
        (lambda **own: samples(**own) | {"free": samples(**own)["barrier"]}, "nobody waits"),
        (lambda **own: samples(**own) | {"free": own["rows"] * 4 / 3}, "not gone"),
    ],
    "03.1": [
        (lambda **own: moved(**own) | {"d": 1}, "more than one"),
        (lambda **own: moved(**own) | {"e": own["start"] * 0.75 ** (own["moves"] / 3)}, "stores last"),
    ],
    "04.1": [
        (lambda **own: workers(**own) - 1, "workers does that staleness"),
        (lambda curvature, lr: round(2 / curvature / lr), "1/n law"),
        (lambda **own: 10_000, "noise"),
    ],
    "05.1": [
        (lambda width: peaks(width) | {"block": peaks(width)["block"] + 4 * (width + 1) * width}, "twice"),
        (lambda width: peaks(width) | {"layer": 40 * (width + 1)}, "last layer"),
    ],
    "06.1": [
        (lambda **own: flying(**own) | {"batches/s": 200}, "forward threads can do"),
        (lambda **own: flying(**own) | {"in flight": 5}, "for each thread"),
        (lambda **own: flying(**own) | {"in flight": own["slack"]}, "slack alone"),
    ],
}  # fmt: skip
ANSWERS = {  # as one would write them in a text; 03.1's and 04.1's are too short to be looked for
    "00": ["90.6", "91 %"],
    "01": ["107520", "107524"],
    "02": ["25.6", "54.04", "54"],
    "04": ["0.025", "0.2 / 8"],
    "05": ["358440", "314000"],
    "06": ["125", "(1, 3, 0)", "(1, 2, 0)"],
}


def others(id: str) -> list[Numbers]:
    """As many sets of numbers as it takes for each to be in one of them."""
    own = {name: one.others or (one.own,) for name, one in course.open(id[:2]).exercises[id].asked.items()}
    return [{name: row[k % len(row)] for name, row in own.items()} for k in range(max(map(len, own.values())))]


CASES = [(id, numbers) for id in RIGHT for numbers in others(id)]


def cell(id: str) -> str:
    """The exercise's text."""
    (path,) = (path for path in NOTEBOOKS if path.name.startswith(id[:2]))
    cells = {cell["id"]: notebook.source(cell) for cell in json.loads(path.read_text("utf-8"))["cells"]}
    return cells[f"exercise-{id.replace('.', '-')}"]


@pytest.mark.parametrize("id, numbers", CASES)
def test_the_text_says_each_number_and_no_old_one(id: str, numbers: Numbers):
    exercise = course.open(id[:2]).exercises[id]
    told = exercise.with_numbers(numbers).told(cell(id))
    for name, number in numbers.items():
        one = exercise.asked[name]
        assert one.told.format(number) in told
        assert number == one.own or one.told.format(one.own) not in told


@pytest.mark.parametrize("id", RIGHT)
def test_an_old_number_stands_nowhere_else(id: str):
    exercise = course.open(id[:2]).exercises[id]
    for name, one in exercise.asked.items():
        told = exercise.with_numbers({name: 7777}).told(cell(id)).replace("3 backward", "")  # is not asked with
        assert not re.search(rf"(?<![\d.,]){one.own:g}(?![\d.,]\d|\d)", told), f"{id}: {name} is {one.own:g} elsewhere"


@pytest.mark.parametrize("id, numbers", CASES)
def test_the_answer_is_another_one_and_hints_stay_right(id: str, numbers: Numbers):
    first = course.open(id[:2]).exercises[id]
    exercise, usual = first.with_numbers(numbers), RIGHT[id](**{name: one.own for name, one in first.asked.items()})
    assert first.grade(usual).passed
    assert not exercise.grade(usual).passed
    verdict = exercise.grade(RIGHT[id](**numbers))
    assert verdict.passed, str(verdict)
    for wrong, word in MISTAKES[id]:
        verdict = exercise.grade(wrong(**numbers))
        assert not verdict.passed and word in f"{verdict.yours} {verdict.hint}".lower(), str(verdict)


@pytest.mark.parametrize("number", ANSWERS)
def test_no_answer_can_be_looked_up(number: str):
    (path,) = (path for path in NOTEBOOKS if path.name.startswith(number))
    for one in json.loads(path.read_text("utf-8"))["cells"]:
        text = re.sub(r"(?<=\d)[,_](?=\d{3})", "", notebook.source(one))
        for answer in ANSWERS[number]:
            assert not re.search(rf"(?<![\d.]){re.escape(answer)}(?!\d|\.\d)", text), f"{one['id']} says {answer}"
