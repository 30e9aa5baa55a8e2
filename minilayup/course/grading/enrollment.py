"""Matching of submissions to the class roster."""

from __future__ import annotations

import json
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, replace
from pathlib import Path

from ..lesson import Numbers
from .parameters import derive_parameters, read_parameters
from .records import NO_SUBMISSION_NOTE, StudentRecord
from .roster import Entry, make_folder_names, read_roster
from .submissions import Submission
from .tables import replace_atomically

ROSTER_FILE = "roster.json"

ParameterLookup = Callable[[Submission, str], Numbers]  # (submission, lesson) -> assigned exercise parameters


class Enrollment:
    """A class roster that can be searched by student number, name or login."""

    def __init__(self, entries: Sequence[Entry]) -> None:
        self.entries = entries

        candidates: list[tuple[str, Entry]] = []
        for entry, folder in zip(entries, make_folder_names(entries)):
            texts = [entry.name, entry.number, folder, _to_canvas_name(entry.name), *entry.row.values()]
            aliases = {_normalize(text) for text in texts if text.strip()}
            candidates += [(alias, entry) for alias in aliases]

        # A value that several students share, such as the section name, cannot identify a student.
        counts = Counter(alias for alias, _ in candidates)
        self._by_alias = {alias: entry for alias, entry in candidates if counts[alias] == 1}

    def find(self, student: Submission | StudentRecord) -> Entry | None:
        """Return the roster entry that matches a student's number, name or login, or None."""
        for entry in self.entries:
            if student.number and entry.number == student.number:
                return entry
        return self._by_alias.get(_normalize(student.name))

    def merge(self, records: Iterable[StudentRecord]) -> list[StudentRecord]:
        """Merge work submitted outside the learning platform, such as by email, into the same student's record."""
        merged: list[StudentRecord] = []
        positions: dict[int, int] = {}  # id(roster entry) -> index in `merged`

        # Platform records come first, so that a merged record keeps the platform's student number.
        for record in sorted(records, key=lambda record: not record.platform):
            entry = self.find(record)
            if entry and not record.platform and id(entry) in positions:
                index = positions[id(entry)]
                first = merged[index]
                merged[index] = replace(first, books=first.books + record.books, notes=first.notes + record.notes)
            else:
                positions[id(entry)] = len(merged)
                merged.append(record)
        return merged

    def list_class(self, records: Iterable[StudentRecord]) -> list[StudentRecord]:
        """Return one `StudentRecord` per roster entry, even without a submission, followed by the unmatched records."""
        records = self.merge(records)
        by_entry = {id(self.find(record)): record for record in records}

        result = []
        for entry in self.entries:
            record = by_entry.get(id(entry)) or StudentRecord(entry.name, entry.name, notes=[NO_SUBMISSION_NOTE])
            result.append(replace(record, name=entry.name, number=entry.number))
        for record in records:
            if self.find(record) is None:
                result.append(replace(record, notes=[*record.notes, "this name is not on the roster"]))
        return result


def _normalize(text: str) -> str:
    """Normalize word order, case and Unicode form, so that "Müller, Jörg" equals "Jörg Müller"."""
    return " ".join(sorted(re.findall(r"\w+", unicodedata.normalize("NFKC", text).casefold())))


def _to_canvas_name(name: str) -> str:
    """Join the last and first name as Canvas does in the names of downloaded files."""
    last, comma, first = name.partition(",")
    if not comma:
        first, _, last = name.strip().rpartition(" ")
    return re.sub(r"\W", "", last + first)


def load_enrollment(folder: Path, file: Path | None) -> Enrollment:
    """Load the class roster and save a copy for later grading runs.

    Args:
        folder: The grade book's folder, which holds the copy.
        file: The roster. None uses the saved copy, or an empty roster if there is no copy.
    """
    saved = folder / ROSTER_FILE
    entries = []
    if saved.exists():
        entries = [Entry(**fields) for fields in json.loads(saved.read_text("utf-8"))]
    if file is not None:
        entries = read_roster(file)
        with replace_atomically(saved) as temporary:
            temporary.write_text(json.dumps([asdict(entry) for entry in entries], ensure_ascii=False), encoding="utf-8")
    return Enrollment(entries)


def make_parameter_lookup(file: Path | None, key: str | None, enrollment: Enrollment) -> ParameterLookup | None:
    """Return a function that looks up a student's exercise parameters, or None if there is neither file nor key.

    Args:
        file: A JSON file with parameters for the whole class. It takes precedence over ``key``.
        key: The instructor's secret, from which per-student parameters are derived.
        enrollment: The roster that the handouts were exported for.
    """
    if file is not None:
        shared = read_parameters(file)
        return lambda submission, lesson: {id: values for id, values in shared.items() if id.startswith(lesson)}
    if not key:
        return None

    def look_up(submission: Submission, lesson: str) -> Numbers:
        student = enrollment.find(submission) or submission
        return derive_parameters(key, student.number or student.name, lesson)

    return look_up
