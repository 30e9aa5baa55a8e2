"""The grade book: an append-only JSON Lines file in which the last line for each submission counts.

A line is written as soon as a submission is graded, so an interrupted run can resume. Each line states its format;
a line without one has format 1. The instructor's overrides have lines of their own. `report` turns the grade book into
files for people and learning platforms.
"""

import json
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Any
lazy import fcntl  # Not available on Windows, where the rest of the package must still import.

from ...errors import ArgumentError, warn
from .records import Override, StudentRecord, from_json, to_json

FILE = "book.jsonl"
FORMAT = 4  # Format 3 lacks overrides, and format 2 also the project. Their readers would call either corrupt.


class Gradebook:
    """The results of a class, stored in a folder. Iteration yields each `StudentRecord`, from oldest to newest.

    Attributes:
        records: The records by `StudentRecord.key`.
        overrides: Every override and withdrawal, from oldest to newest.

    Raises:
        ArgumentError: If the folder has a grade book that is corrupt or was written by a later version.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._file = folder / FILE
        self.records: dict[tuple[str, str, str], StudentRecord] = {}
        self.overrides: list[Override] = []
        if self._file.exists():
            self._load()

    def __iter__(self) -> Iterator[StudentRecord]:
        return iter(self.records.values())

    def add(self, record: StudentRecord, may_lower: bool = False) -> StudentRecord:
        """Store a result without losing the same submission's earlier results, and return the combined record.

        Args:
            record: The new result.
            may_lower: Whether it replaces earlier results for its lessons even if they have more points.
        """
        previous = self.records[record.key].books if record.key in self.records else []
        record = record.carry_over(record.drop_regraded(previous) if may_lower else previous)
        self.write([record])
        return record

    def write(self, records: Sequence[StudentRecord]) -> None:
        """Store records as they are and flush them to disk."""
        self._append([to_json(record) for record in records])
        self.records |= {record.key: record for record in records}

    def remove(self, records: Sequence[StudentRecord]) -> None:
        """Withdraw records. Their earlier lines remain in the file."""
        self._append([{"removed": record.key} for record in records])
        for record in records:
            del self.records[record.key]

    def add_override(self, override: Override) -> None:
        """Store an override or its withdrawal, and flush it to disk."""
        self._append([{"override": asdict(override)}])
        self.overrides.append(override)

    def _append(self, entries: list[dict[str, Any]]) -> None:
        if not entries:
            return
        lines = "".join(json.dumps({"format": FORMAT, **entry}, ensure_ascii=False) + "\n" for entry in entries)
        # A lone surrogate becomes a \u escape, which is valid JSON.
        with open(self._file, "a", encoding="utf-8", errors="backslashreplace") as file:
            file.write(lines)
            file.flush()
            os.fsync(file.fileno())

    def _load(self) -> None:
        *lines, last = self._file.read_bytes().split(b"\n")
        for number, line in enumerate(lines, start=1):
            self._load_line(number, line)
        if not last.strip():
            return
        try:
            json.loads(last)
        except ValueError:  # The grader was killed, or the disk filled up, in the middle of a write.
            os.truncate(self._file, self._file.stat().st_size - len(last))
        else:  # An editor has removed the final newline.
            self._load_line(len(lines) + 1, last)
            with open(self._file, "ab") as file:
                file.write(b"\n")

    def _load_line(self, number: int, line: bytes) -> None:
        if not line.strip():
            return
        fix = "Restore the file from a backup, or delete that line and grade its submission again."
        with explain_corruption(f"Line {number} of the grade book {str(self._file)!r}", fix):
            entry = json.loads(line)
            check_format(self._file, entry.pop("format", 1))
            if "removed" in entry:
                self.records.pop(tuple(entry["removed"]), None)
            elif "override" in entry:
                self.overrides.append(Override(**entry["override"]))
            else:
                record = from_json(entry)
                self.records[record.key] = record


@contextmanager
def explain_corruption(what: str, fix: str) -> Iterator[None]:
    """Turn the errors that a malformed file of the grade book causes in the block into an `ArgumentError`."""
    try:
        yield
    except ArgumentError:
        raise
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise ArgumentError(f"{what} is corrupt ({type(error).__name__}: {error}). {fix}") from None


def check_is_gradebook(folder: Path) -> None:
    """Raise an `ArgumentError` unless a folder has a grade book."""
    if not os.path.isfile(folder / FILE):
        raise ArgumentError(f"{str(folder)!r} has no grade book ({FILE}). Pass the --out of 'minilayup course grade'.")


def check_format(file: Path, format: int) -> None:
    """Raise an `ArgumentError` if a file of the grade book was written by a later version."""
    if format > FORMAT:
        raise ArgumentError(
            f"{str(file)!r} has format {format}, but this version of minilayup reads formats up to {FORMAT}. "
            "Upgrade minilayup."
        )


@contextmanager
def lock_folder(folder: Path) -> Iterator[None]:
    """Keep other graders out of a grade book's folder, because they would overwrite each other's students."""
    if os.name != "posix":
        raise ArgumentError("A grade book cannot be locked on this system. Use Linux, macOS or WSL.")
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ArgumentError(f"Another grader is writing to {str(folder)!r}. Wait until it has finished.") from None
        except OSError as error:  # Some network file systems have no locks.
            warn(f"{str(folder)!r} cannot be locked ({error.strerror}). Run only one grader at a time.")
        yield
    finally:
        os.close(descriptor)
