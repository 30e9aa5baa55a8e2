"""Exercise parameters: the defaults, an instructor's overrides and per-student variants."""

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
from .text import read_text

EXAMPLE = '{"04.1": {"lr": 0.04}}'


def find_parameterized_exercises() -> dict[str, Exercise]:
    """Return the exercises that have adjustable parameters, by ID."""
    exercises = (exercise for lesson in LESSONS for exercise in Lesson(lesson).exercises.values())
    return {exercise.id: exercise for exercise in exercises if exercise.asked}


def get_default_parameters() -> Numbers:
    """Return the default value of every exercise parameter as ``{exercise ID: {name: value}}``."""
    return {
        id: {name: parameter.own for name, parameter in exercise.asked.items()}
        for id, exercise in find_parameterized_exercises().items()
    }


def read_parameters(file: str | Path) -> Numbers:
    """Read exercise parameters from a JSON file such as ``{"04.1": {"lr": 0.04}}``.

    Raises:
        ArgumentError: If the file is malformed, a value is invalid or a name is unknown. For an unknown name, the
            message suggests the closest match.
    """
    try:
        parameters = json.loads(read_text(Path(file)))
    except json.JSONDecodeError as error:
        raise ArgumentError(
            f"{str(file)!r} is not valid JSON (line {error.lineno}, column {error.colno}: {error.msg}). "
            f"Use this format, with a decimal point: {EXAMPLE}"
        ) from None
    if not isinstance(parameters, dict) or not all(isinstance(values, dict) for values in parameters.values()):
        raise ArgumentError(f"{str(file)!r} does not map exercise IDs to parameters. Use this format: {EXAMPLE}")

    exercises = find_parameterized_exercises()
    for id, values in parameters.items():
        known = exercises[choose("parameterized exercise", id, exercises)].asked
        for name, value in values.items():
            is_positive = known[choose(f"exercise {id} parameter", name, known)].own > 0
            number(f"exercise {id} parameter {name}", value, low=0 if is_positive else -math.inf, open_low=is_positive)
    return parameters


def derive_parameters(key: str, student: str, lesson: str) -> Numbers:
    """Derive one student's exercise parameters. They are deterministic, but unpredictable without the key.

    Args:
        key: The instructor's secret.
        student: The student's number in the roster, or the name if there is no number.
        lesson: The lesson number, such as "04".
    """
    parameters: dict[str, dict[str, float]] = {}
    for id, exercise in Lesson(lesson).exercises.items():
        # Existing handouts depend on this exact message. NFC unifies the two encodings of letters such as "ö".
        message = unicodedata.normalize("NFC", f"{id} {student}")
        entropy = int.from_bytes(hmac.digest(key.encode(), message.encode(), hashlib.sha256), "big")
        for name in sorted(exercise.asked):
            choices = (exercise.asked[name].own, *exercise.asked[name].others)
            entropy, index = divmod(entropy, len(choices))
            parameters.setdefault(id, {})[name] = choices[index]
    return parameters
