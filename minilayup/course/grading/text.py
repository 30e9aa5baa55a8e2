"""A text file as people save it."""

from __future__ import annotations

import codecs
from pathlib import Path

from ...errors import ArgumentError

MARKS = {  # byte-order marks; UTF-32's begins like UTF-16's
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
WORKBOOKS = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")  # how Excel's own files begin


def decoded(raw: bytes) -> tuple[str, bool]:
    """A file's text, and whether it was taken to be in a Windows code page, in which some letters may be lost."""
    coding = next((name for mark, name in MARKS.items() if raw.startswith(mark)), "")
    if not coding and 0 in raw[:2]:  # UTF-16 without its mark
        coding = "utf-16-be" if raw[0] == 0 else "utf-16-le"
    if coding:
        return raw.decode(coding, "replace"), False
    try:
        return raw.decode("utf-8-sig"), False
    except UnicodeDecodeError:
        return raw.decode("cp1252", "replace"), True


def text_of(file: Path) -> str:
    """The text of a file that somebody has written for the course.

    Raises: `ArgumentError` if it is not there, or is no text.
    """
    try:
        raw = file.read_bytes()
    except OSError as error:
        raise ArgumentError(f"{str(file)!r} cannot be read: {error.strerror}") from None
    if raw.startswith(WORKBOOKS):
        raise ArgumentError(f"{str(file)!r} is a workbook or an archive: save it as CSV in your spreadsheet program")
    return decoded(raw)[0]
