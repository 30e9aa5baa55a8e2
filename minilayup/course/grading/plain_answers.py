"""The format in which an answer that is plain data leaves a student's kernel."""

import json
from typing import Any

from ..exercise import MAX_DESCRIPTION_LENGTH, Opaque, to_plain

MAX_ANSWER_LENGTH = 100_000  # Characters of JSON. A correct answer has less than 200.


def is_plain(answer: Any) -> bool:
    """Return whether an answer consists of nothing but numbers, strings, stubs and the built-in containers."""
    if type(answer) in (dict, list, tuple):
        return all(map(is_plain, answer.items() if type(answer) is dict else answer))
    return answer is ... or answer is None or type(answer) in (bool, int, float, str)


def dump_answer(answer: Any) -> str:
    """Return an answer as one line of JSON. The description of a very large one takes its place."""
    plain = to_plain(answer)
    text = json.dumps(_encode(plain))
    return text if len(text) <= MAX_ANSWER_LENGTH else dump_answer(Opaque(repr(plain)[: 2 * MAX_DESCRIPTION_LENGTH]))


def load_answer(text: str) -> Any:
    """Return the answer that `dump_answer` has written. Whatever the text is, the result is plain data."""
    return _decode(json.loads(text))


def _encode(plain: Any) -> Any:
    """Tag the values that JSON would change or reject."""
    match plain:
        case dict():
            return ["dict", [_encode(item) for item in plain.items()]]
        case list() | tuple():
            return [type(plain).__name__, list(map(_encode, plain))]
        case Opaque(text):
            return ["opaque", text]
    return ["stub", []] if plain is ... else plain


def _decode(data: Any) -> Any:
    match data:
        case ["dict", items]:
            return dict(map(_decode, items))
        case ["list", items]:
            return list(map(_decode, items))
        case ["tuple", items]:
            return tuple(map(_decode, items))
        case ["opaque", text]:
            return Opaque(str(text))
        case ["stub", _]:
            return ...
    return data
