"""Exercise parameters: the defaults, an instructor's overrides and per-student variants."""

import hashlib
import hmac
import json
import math
import re
import unicodedata
from collections.abc import Mapping
from pathlib import Path

from ...errors import ArgumentError, choose, number
from ..exercise import Asked, Exercise
from ..lesson import LESSONS, Numbers
from .records import get_exercises
from .text import read_bytes

EXAMPLE = '{"04.1": {"lr": 0.04}}'


def find_parameterized_exercises() -> dict[str, Exercise]:
    """Return the exercises that have adjustable parameters, by ID."""
    return {id: exercise for lesson in LESSONS for id, exercise in get_exercises(lesson).items() if exercise.asked}


def get_default_parameters() -> Numbers:
    """Return the default value of every exercise parameter as ``{exercise ID: {name: value}}``."""
    return {id: exercise.asks for id, exercise in find_parameterized_exercises().items()}


def read_parameters(file: Path) -> Numbers:
    """Read exercise parameters from a JSON file such as ``{"04.1": {"lr": 0.04}}``.

    Raises:
        ArgumentError: If the file is malformed, a value is invalid or a name is unknown. For an unknown name, the
            message suggests the closest match.
    """
    try:
        parameters = json.loads(read_bytes(file))
    except UnicodeDecodeError:
        raise ArgumentError(f"{str(file)!r} is not a UTF-8 text file. Save it with the encoding UTF-8.") from None
    except json.JSONDecodeError as error:
        raise ArgumentError(
            f"{str(file)!r} is not valid JSON (line {error.lineno}, column {error.colno}: {error.msg}). "
            f"Use this format, with a decimal point: {EXAMPLE}"
        ) from None
    if not isinstance(parameters, dict) or not all(isinstance(values, dict) for values in parameters.values()):
        raise ArgumentError(f"{str(file)!r} does not map exercise IDs to parameters. Use this format: {EXAMPLE}")
    return _validate_all(parameters, find_parameterized_exercises())


def complete_parameters(stated: Numbers | None, lesson: str) -> Numbers | None:
    """Return the value of each of a lesson's parameters, given those that a notebook states, or None for bad ones."""
    exercises = {id: exercise for id, exercise in get_exercises(lesson).items() if exercise.asked}
    try:
        overrides = _validate_all(stated or {}, exercises)
    except ArgumentError:
        return None
    return {id: {**exercise.asks, **overrides.get(id, {})} for id, exercise in exercises.items()}


def _validate_all(parameters: Numbers, exercises: Mapping[str, Exercise]) -> Numbers:
    validated: dict[str, dict[str, float]] = {id: {} for id in parameters}
    for id, values in parameters.items():
        known = exercises[choose("parameterized exercise", id, exercises)].asked
        for name, value in values.items():
            parameter = known[choose(f"exercise {id} parameter", name, known)]
            validated[id][name] = _validate(f"exercise {id} parameter {name}", value, parameter)
    return validated


def _validate(what: str, value: float, parameter: Asked) -> float:
    """Check an instructor's value for a parameter and return it, as an `int` if the parameter is an integer."""
    is_positive = parameter.own > 0
    number(what, value, low=0 if is_positive else -math.inf, high=parameter.maximum, open_low=is_positive)
    if not parameter.is_integer:
        return value
    if value != int(value):
        raise ArgumentError(f"{what}={value!r} is not allowed: it must be an integer.")
    return int(value)


def select_parameters(parameters: Numbers, lesson: str) -> Numbers:
    """Return the parameters of one lesson's exercises, without the exercises that have none."""
    return {id: dict(values) for id, values in parameters.items() if id.startswith(lesson) and values}


def pass_parameters(setup: str, lesson: str, parameters: Numbers) -> str:
    """Return the source of a lesson's setup cell, changed to open the lesson with these exercise parameters."""
    return setup.replace(f'open("{lesson}")', f'open("{lesson}", numbers={json.dumps(parameters)})')


def derive_legacy_seed(row: Mapping[str, str]) -> str:
    """Return the seed that release ce1e980 derived from a roster row. Its handouts depend on these exact rules.

    Unlike `Entry.seed`, it can be a Moodle participant number, or a name although the row has an email address.
    """
    values = {
        column.strip().casefold(): re.sub(r'^=?"(.*)"$', r"\1", cell.strip()).strip() for column, cell in row.items()
    }

    def pick(*columns: str) -> str:
        return next((values[column] for column in columns if values.get(column)), "")

    if identifier := pick("identifier"):
        return re.sub(r"^\D+(?=\d+$)", "", identifier)
    number = pick("id", "number", "student number", "student id", "id number", "matriculation number")
    parts = [pick("last name", "surname", "family name"), pick("first name", "given name")]
    name = pick("name", "full name", "student", "student name") or ", ".join(filter(None, parts))
    return number or pick("matrikelnummer", "sis user id") or name


def derive_key_check(key: str) -> str:
    """Return a checksum that tells a mistyped key from a handout's. It is too short to identify the key."""
    return hmac.digest(key.encode(), b"key check", hashlib.sha256)[:2].hex()


def derive_parameters(key: str, student: str, lesson: str) -> Numbers:
    """Derive one student's exercise parameters. They are deterministic, but unpredictable without the key.

    Args:
        key: The instructor's secret.
        student: The student's seed. See `Entry.seed`.
        lesson: The lesson number, such as "04".
    """
    parameters: dict[str, dict[str, float]] = {}
    for id, exercise in get_exercises(lesson).items():
        # Existing handouts depend on this exact message. NFC unifies the two encodings of letters such as "ö".
        message = unicodedata.normalize("NFC", f"{id} {student}")
        entropy = int.from_bytes(hmac.digest(key.encode(), message.encode(), hashlib.sha256), "big")
        for name, parameter in sorted(exercise.asked.items()):
            choices = (parameter.own, *parameter.others)
            entropy, index = divmod(entropy, len(choices))
            parameters.setdefault(id, {})[name] = choices[index]
    return parameters
