"""Tests that the text, answer and hints of the exercises in lessons 00 to 06 follow their parameters."""

import re
from collections.abc import Callable, Mapping
from typing import Any

import pytest

from minilayup import course, theory
from tests.course.lessons.lessons import exercise_text, read_cells

Numbers = Mapping[str, float]


def throughput(rows: float, seconds: float, slow_2: float, slow_5: float) -> dict[str, float]:
    """Solve exercise 02.1, in which a batch takes 3 s."""
    return {
        "updates": seconds / 3 / slow_5,
        "barrier": 6 * rows / 3 / slow_5,
        "free": rows / 3 * (4 + 1 / slow_2 + 1 / slow_5),
    }


def interleavings(start: float, moves: float) -> dict[str, float]:
    """Solve exercise 03.1, in which thread A's late store overwrites all of thread B's updates."""
    return {"a": 1, "b": 0, "c": 1, "d": moves / 3, "e": start * 3 / 4}


def max_workers(curvature: float, lr: float) -> int:
    """Solve exercise 04.1: the largest worker count whose stability threshold exceeds ``curvature * lr``."""
    return max(n for n in range(1, 100) if theory.delay_border(n - 1) > curvature * lr)


def peaks(width: float) -> dict[str, float]:
    """Solve exercise 05.1, with four bytes per weight and bias."""
    default = 4 * (784 + 1) * width
    return {"block": default + 4 * (width + 1) * (width + 10), "layer": default}


def layout(backward_ms: float, slack: float, mb: float) -> dict[str, float]:
    """Solve exercise 06.1, in which three backward threads are the bottleneck and every view is in use."""
    return {"batches/s": 3000 / backward_ms, "in flight": 5 + slack, "MB": mb * (5 + slack)}


SOLVERS: dict[str, Callable[..., Any]] = {
    "00.1": lambda workers, factor: 100 * (workers - 1 + 1 / factor) / workers,
    "01.1": lambda width, batch: 4 * batch * (2 * width + 10),
    "02.1": throughput,
    "03.1": interleavings,
    "04.1": max_workers,
    "05.1": peaks,
    "06.1": layout,
}
MISTAKES: dict[str, list[tuple[Callable[..., Any], str]]] = {  # (wrong answer, phrase in the verdict)
    "00.1": [
        (lambda workers, factor: 100 / factor, "no worker waits"),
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
        (
            lambda **params: throughput(**params) | {"updates": 6 * params["seconds"] / 3 / params["slow_5"]},
            "times the updates",
        ),
        (lambda **params: throughput(**params) | {"updates": params["seconds"] / 3}, "fast workers"),
        (lambda **params: throughput(**params) | {"free": throughput(**params)["barrier"]}, "no worker waits"),
        (lambda **params: throughput(**params) | {"free": params["rows"] * 4 / 3}, "not gone"),
    ],
    "03.1": [
        (lambda **params: interleavings(**params) | {"d": 1}, "more than one"),
        (
            lambda **params: interleavings(**params) | {"e": params["start"] * 0.75 ** (params["moves"] / 3)},
            "stores last",
        ),
    ],
    "04.1": [
        (lambda **params: max_workers(**params) - 1, "workers does that staleness"),
        (lambda curvature, lr: round(2 / curvature / lr), "1/n law"),
        (lambda **params: 10_000, "noise"),
    ],
    "05.1": [
        (lambda width: peaks(width) | {"block": peaks(width)["block"] + 4 * (width + 1) * width}, "twice"),
        (lambda width: peaks(width) | {"layer": 40 * (width + 1)}, "last layer"),
    ],
    "06.1": [
        (lambda **params: layout(**params) | {"batches/s": 200}, "forward threads can do"),
        (lambda **params: layout(**params) | {"in flight": 5}, "for each thread"),
        (lambda **params: layout(**params) | {"in flight": params["slack"]}, "slack alone"),
    ],
}
ANSWERS = {  # As they might appear in prose. The answers to 03.1 and 04.1 are too short to search for.
    "00": ["90.6", "91 %"],
    "01": ["107520", "107524"],
    "02": ["25.6", "54.04", "54"],
    "04": ["0.025", "0.2 / 8"],
    "05": ["358440", "314000"],
    "06": ["125", "(1, 3, 0)", "(1, 2, 0)"],
}


def variants(id: str) -> list[Numbers]:
    """Return the fewest parameter sets that cover every alternative value of an exercise's parameters."""
    parameters = course.open(id[:2]).exercises[id].asked
    choices = {name: parameter.others or (parameter.own,) for name, parameter in parameters.items()}
    count = max(map(len, choices.values()))
    return [{name: values[k % len(values)] for name, values in choices.items()} for k in range(count)]


CASES = [(id, numbers) for id in SOLVERS for numbers in variants(id)]


@pytest.mark.parametrize("id, numbers", CASES)
def test_text_states_overridden_parameters(id: str, numbers: Numbers):
    exercise = course.open(id[:2]).exercises[id]
    text = exercise.with_numbers(numbers).told(exercise_text(id))
    for name, number in numbers.items():
        parameter = exercise.asked[name]
        assert parameter.told.format(number) in text
        assert number == parameter.own or parameter.told.format(parameter.own) not in text


@pytest.mark.parametrize("id", SOLVERS)
def test_default_value_appears_only_in_its_phrase(id: str):
    exercise = course.open(id[:2]).exercises[id]
    for name, parameter in exercise.asked.items():
        text = exercise.with_numbers({name: 7777}).told(exercise_text(id))
        text = text.replace("3 backward", "")  # This 3 is not a parameter.
        assert not re.search(rf"(?<![\d.,]){parameter.own:g}(?![\d.,]\d|\d)", text), (
            f"{id}: {name} is {parameter.own:g} elsewhere"
        )


@pytest.mark.sampled
@pytest.mark.parametrize("id, numbers", CASES)
def test_answer_and_hints_follow_parameters(id: str, numbers: Numbers):
    default = course.open(id[:2]).exercises[id]
    exercise = default.with_numbers(numbers)
    default_answer = SOLVERS[id](**{name: parameter.own for name, parameter in default.asked.items()})
    assert default.grade(default_answer).passed
    assert not exercise.grade(default_answer).passed
    verdict = exercise.grade(SOLVERS[id](**numbers))
    assert verdict.passed, str(verdict)
    for wrong, phrase in MISTAKES[id]:
        verdict = exercise.grade(wrong(**numbers))
        assert not verdict.passed, str(verdict)
        assert phrase in f"{verdict.yours} {verdict.hint}".lower(), str(verdict)


@pytest.mark.parametrize("number", ANSWERS)
def test_notebook_does_not_contain_answers(number: str):
    for cell_id, source in read_cells(number).items():
        text = re.sub(r"(?<=\d)[,_](?=\d{3})", "", source)
        for answer in ANSWERS[number]:
            assert not re.search(rf"(?<![\d.]){re.escape(answer)}(?!\d|\.\d)", text), f"{cell_id} contains {answer}"
