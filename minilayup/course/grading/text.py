"""Reading of text files whose encoding is unknown."""

from __future__ import annotations

import codecs
from pathlib import Path

from ...errors import ArgumentError

# UTF-32 must come first, because its byte order mark starts with that of UTF-16.
BOM_ENCODINGS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
EXCEL_SIGNATURES = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")


def decode(raw: bytes) -> tuple[str, bool]:
    """Decode bytes as UTF-8, UTF-16 or UTF-32, falling back to Windows-1252.

    Returns:
        The text, and whether the fallback was used, in which case some characters may be lost.
    """
    for bom, encoding in BOM_ENCODINGS.items():
        if raw.startswith(bom):
            return raw.decode(encoding, "replace"), False
    if 0 in raw[:2]:  # UTF-16 without a byte order mark.
        return raw.decode("utf-16-be" if raw[0] == 0 else "utf-16-le", "replace"), False

    try:
        return raw.decode("utf-8-sig"), False
    except UnicodeDecodeError:
        return raw.decode("cp1252", "replace"), True


def read_text(file: Path) -> str:
    """Read a text file supplied by an instructor, detecting its encoding.

    Raises:
        ArgumentError: If the file cannot be read, or is an Excel workbook or a zip archive.
    """
    try:
        raw = file.read_bytes()
    except OSError as error:
        raise ArgumentError(f"{str(file)!r} cannot be read ({error.strerror}). Check the path.") from None
    if raw.startswith(EXCEL_SIGNATURES):
        raise ArgumentError(
            f"{str(file)!r} is a workbook or an archive. Open it in a spreadsheet application and save it as CSV."
        )
    text, _ = decode(raw)
    return text
