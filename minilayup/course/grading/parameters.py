"""The numbers that exercises ask with: an instructor's in place of the lesson's, or others for each student."""

from __future__ import annotations

import hashlib
import hmac
import json
import math
import unicodedata
from pathlib import Path

from ...errors import ArgumentError, choose, number
from ..exercise import Exercise
from ..lesson import LESSONS, Lesson, Numbers
from .text import text_of


def asking() -> dict[str, Exercise]:
    """All exercises whose numbers can be changed."""
    exercises = (one for lesson in LESSONS for one in Lesson(lesson).exercises.values())
    return {exercise.id: exercise for exercise in exercises if exercise.asked}


def as_they_are() -> Numbers:
    """The lessons' own numbers, in the form that `read` takes."""
    return {id: {name: one.own for name, one in exercise.asked.items()} for id, exercise in asking().items()}


def read(file: str | Path) -> Numbers:
    """The numbers in a JSON file such as ``{"04.1": {"lr": 0.04}}``.

    Raises: `ArgumentError` for a name that is none, with the nearest one, and for what is no number.
    """
    try:
        found = json.loads(text_of(Path(file)))
    except json.JSONDecodeError as error:
        raise ArgumentError(
            f"{str(file)!r} is no JSON: line {error.lineno}, column {error.colno}: {error.msg}. Write decimals with a "
            'point: {"04.1": {"lr": 0.04}}'
        ) from None
    if not isinstance(found, dict) or not all(isinstance(own, dict) for own in found.values()):
        raise ArgumentError(f'{str(file)!r} must name exercises and their numbers: {{"04.1": {{"lr": 0.04}}}}')
    exercises = asking()
    for id, own in found.items():
        asked = exercises[choose("exercise with numbers", id, exercises)].asked
        for name, value in own.items():
            positive = asked[choose(f"number of exercise {id}", name, asked)].own > 0
            number(f"{name} of exercise {id}", value, low=0 if positive else -math.inf, open_low=positive)
    numbers: Numbers = found
    return numbers


def own_numbers(key: str, student: str, lesson: str) -> Numbers:
    """The numbers that one student gets in a lesson: always the same, and nobody without the key can tell them.

    Args:
        key: the instructor's secret.
        student: the number in the roster, or the name where there is none.
        lesson: such as "04".
    """
    found: dict[str, dict[str, float]] = {}
    for id, exercise in Lesson(lesson).exercises.items():
        told = unicodedata.normalize("NFC", f"{id} {student}")  # an ö may be written in two ways
        drawn = int.from_bytes(hmac.digest(key.encode(), told.encode(), hashlib.sha256), "big")
        for name in sorted(exercise.asked):
            choices = (exercise.asked[name].own, *exercise.asked[name].others)
            drawn, at = divmod(drawn, len(choices))
            found.setdefault(id, {})[name] = choices[at]
    return found
