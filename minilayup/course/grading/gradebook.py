"""The grade book: an append-only JSON Lines file in which each student's last line counts.

A line is written as soon as a student is graded, so an interrupted run can resume and regrading one student leaves
the other records untouched. `report` turns the grade book into files for people and learning platforms.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path

from .records import StudentRecord, from_json

FILE = "book.jsonl"


class Gradebook:
    """The grades of a class, stored in a folder. Iteration yields each `StudentRecord`, sorted by name."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._records: dict[tuple[str, str], StudentRecord] = {}

        file = folder / FILE
        if file.exists():
            *lines, incomplete = file.read_bytes().split(b"\n")
            for line in lines:
                record = from_json(json.loads(line))
                self._records[record.name, record.number] = record
            if incomplete:  # The grader was killed in the middle of a write.
                os.truncate(file, file.stat().st_size - len(incomplete))

    def __iter__(self) -> Iterator[StudentRecord]:
        return iter(sorted(self._records.values(), key=lambda record: (record.name.casefold(), record.number)))

    def find(self, name: str, number: str) -> StudentRecord | None:
        """Return a student's record, or None if the student has not been graded."""
        return self._records.get((name, number))

    def add(self, record: StudentRecord) -> None:
        """Add a `StudentRecord` and flush it to disk, keeping the student's earlier results for other lessons."""
        previous = self.find(record.name, record.number)
        if previous is not None:
            record = record.carry_over(previous)
        self._records[record.name, record.number] = record

        with open(self.folder / FILE, "a", encoding="utf-8") as file:
            file.write(json.dumps(record.as_json(), ensure_ascii=False) + "\n")
            file.flush()
            os.fsync(file.fileno())
