"""The book of grades: a line is added as soon as a student is graded, and a later line replaces an earlier one.

So a class that was interrupted goes on, and one student who is graded again changes one line.  `tables` makes of the
book what people open and learning platforms import.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path

from .records import Marks, from_json

FILE = "book.jsonl"


class Gradebook:
    """The marks of a class, in a folder.

    Iterating gives each student's `Marks`, in the order of their names.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._marks: dict[tuple[str, str], Marks] = {}
        file = folder / FILE
        if file.exists():
            *lines, cut_off = file.read_bytes().split(b"\n")  # what follows the last line end, a stop has cut off
            for line in lines:
                self._take(from_json(json.loads(line)))
            if cut_off:
                os.truncate(file, file.stat().st_size - len(cut_off))

    def __iter__(self) -> Iterator[Marks]:
        return iter(sorted(self._marks.values(), key=lambda one: (one.name.casefold(), one.number)))

    def find(self, name: str, number: str) -> Marks | None:
        """A student's marks, if there are any."""
        return self._marks.get((name, number))

    def add(self, marks: Marks) -> None:
        """Keep a student's marks; those in other lessons stay.  They are on the disk when this returns."""
        before = self.find(marks.name, marks.number)
        marks = marks.after(before) if before else marks
        self._take(marks)
        with open(self.folder / FILE, "a", encoding="utf-8") as file:
            file.write(json.dumps(marks.as_json(), ensure_ascii=False) + "\n")
            file.flush()
            os.fsync(file.fileno())

    def _take(self, marks: Marks) -> None:
        self._marks[marks.name, marks.number] = marks
