"""Reading of text files and of tables whose delimiter is unknown, and cleaning of text for output."""

import csv
import io
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from ...errors import ArgumentError

MAX_FILE_BYTES = 20 * 10**6
DELIMITERS = ",;\t|"
HEADER_SEARCH_ROWS = 20  # Title rows may precede the header.
# Control characters other than tab and newline, and the surrogates that stand for undecodable bytes in file names.
UNPRINTABLE = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\ud800-\udfff\ufffe\uffff]")


@dataclass(frozen=True)
class Row:
    """A row of a table.

    Attributes:
        line: The line of the file on which the row starts, counting from 1.
        cells: The text of each cell.
    """

    line: int
    cells: list[str]


def to_printable(text: str) -> str:
    """Replace the characters that cannot be encoded or that would control a terminal."""
    return UNPRINTABLE.sub("\ufffd", text)


def drop_repeats[T](items: Iterable[T]) -> list[T]:
    """Return the first occurrence of each item, in order."""
    return list(dict.fromkeys(items))


def read_text(file: Path) -> str:
    """Read a UTF-8 text file supplied by an instructor.

    Raises:
        ArgumentError: If the file cannot be read, is too large, or is not UTF-8 text.
    """
    raw = read_bytes(file)
    with suppress(UnicodeDecodeError):
        if b"\0" not in raw:  # English text in UTF-16 is also valid UTF-8, with a null byte after each letter.
            return raw.decode("utf-8-sig")
    raise ArgumentError(
        f"{str(file)!r} is not a UTF-8 text file. Save it as 'CSV UTF-8' in a spreadsheet application, or with the "
        "encoding UTF-8 in a text editor."
    )


def read_bytes(file: Path) -> bytes:
    """Read a file supplied by an instructor. Raise `ArgumentError` if that fails or the file is too large."""
    try:
        with open(file, "rb") as stream:
            raw = stream.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise ArgumentError(f"{str(file)!r} cannot be read ({error.strerror}). Check the path.") from None
    if len(raw) > MAX_FILE_BYTES:
        raise ArgumentError(f"{str(file)!r} exceeds the limit of {MAX_FILE_BYTES // 10**6} MB. Check the path.")
    return raw


def parse_table(file: Path, text: str, score: Callable[[list[Row]], int]) -> list[Row]:
    """Return a CSV table's non-empty rows starting at its header, or an empty list if it has no header.

    Args:
        file: The file that the text came from, for error messages.
        text: The file's content.
        score: Returns the number of columns recognized if the first of some rows is the header. The delimiter and
            the row with the highest score are used.

    Raises:
        ArgumentError: If the text is not CSV.
    """
    splits = [_split_rows(file, text, delimiter) for delimiter in DELIMITERS]
    tables = [rows[index:] for rows in splits for index in range(len(rows))[:HEADER_SEARCH_ROWS]]
    return max(filter(score, tables), key=lambda table: (score(table), len(table[0].cells)), default=[])


def _split_rows(file: Path, text: str, delimiter: str) -> list[Row]:
    reader = csv.reader(io.StringIO(text, newline=None), delimiter=delimiter)
    rows = []
    line = 1
    try:
        for cells in reader:
            if any(cell.strip() for cell in cells):
                rows.append(Row(line, cells))
            line = reader.line_num + 1
    except csv.Error as error:
        raise ArgumentError(f"{str(file)!r} cannot be parsed at line {line} ({error}). Save it as CSV.") from None
    return rows
