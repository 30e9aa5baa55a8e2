"""Conversion of students' names to file names that are safe, portable and unique."""

import re
import unicodedata
from collections.abc import Iterable

from .text import to_printable

WINDOWS_FORBIDDEN = re.compile(r'[<>:"/\\|?*\x00-\x1f\x7f]')
WINDOWS_RESERVED = re.compile(r"(con|prn|aux|nul|com\d|lpt\d)(\..*)?", re.IGNORECASE)
MAX_FOLDER_NAME_LENGTH = 60  # Fits file system limits even at four bytes per character.


def to_file_name(text: str, max_length: int = MAX_FOLDER_NAME_LENGTH) -> str:
    """Convert any text to a single path component that is valid on Linux, macOS and Windows."""
    text = unicodedata.normalize("NFC", to_printable(text))
    name = WINDOWS_FORBIDDEN.sub("_", text)[:max_length].strip(" .") or "student"
    return f"_{name}" if WINDOWS_RESERVED.fullmatch(name) else name


def make_unique(names: Iterable[str]) -> list[str]:
    """Number the file names that would otherwise be equal on a case-insensitive file system."""
    unique: dict[str, str] = {}
    for base in names:
        name = base
        number = 1
        while name.casefold() in unique:
            number += 1
            name = f"{base} ({number})"
        unique[name.casefold()] = name
    return list(unique.values())
