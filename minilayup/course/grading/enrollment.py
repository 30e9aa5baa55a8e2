"""Who of the class has handed in: the roster's lines beside what came back, whatever names the folders have."""

from __future__ import annotations

import json
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, replace
from pathlib import Path

from ..lesson import Numbers
from .parameters import own_numbers, read
from .records import Marks
from .roster import Entry, folder_names, roster
from .submissions import Student
from .tables import whole

KEPT = "roster.json"


class Enrolled:
    """The class, by a roster."""

    def __init__(self, entries: Sequence[Entry]) -> None:
        self.entries = entries
        told = [
            (_alike(text), entry)
            for entry, folder in zip(entries, folder_names(entries))
            for text in {entry.name, entry.number, folder, _in_canvas(entry.name), *entry.row.values()}
            if text.strip()
        ]
        once = Counter(text for text, _ in {(text, id(entry)) for text, entry in told})
        self._by_text = {text: entry for text, entry in told if once[text] == 1}  # a section is everybody's

    def find(self, one: Student | Marks) -> Entry | None:
        """The roster's line of somebody who has handed in: by the number, the name, or a login."""
        by_number = (entry for entry in self.entries if one.number and entry.number == one.number)
        return next(by_number, None) or self._by_text.get(_alike(one.name))

    def joined(self, marks: Iterable[Marks]) -> list[Marks]:
        """The marks, in which a notebook that came beside the platform, such as by mail, joins its student's others."""
        found: list[Marks] = []
        place: dict[int, int] = {}  # of a student of the roster in `found`
        for one in sorted(marks, key=lambda one: not one.platform):  # the platform's first: their numbers stay
            entry = self.find(one)
            if entry and not one.platform and id(entry) in place:
                first = found[place[id(entry)]]
                both = replace(first, books=first.books + one.books, notes=first.notes + one.notes)
                found[place[id(entry)]] = both
            else:
                place[id(entry)] = len(found)
                found.append(one)
        return found

    def everybody(self, marks: Iterable[Marks]) -> list[Marks]:
        """The class in the roster's order, also who has handed in nothing; then who is not in the roster."""
        marks = self.joined(marks)
        theirs = {id(self.find(one)): one for one in marks}
        found = []
        for entry in self.entries:
            one = theirs.get(id(entry)) or Marks(entry.name, entry.name, notes=["nothing was handed in"])
            found.append(replace(one, name=entry.name, number=entry.number))
        for one in marks:
            if self.find(one) is None:
                found.append(replace(one, notes=[*one.notes, "not in the list of the class under this name"]))
        return found


def _alike(text: str) -> str:
    """The same for "Müller, Jörg" and "Jörg Müller", and for an ö in one letter or in two."""
    return " ".join(sorted(re.findall(r"\w+", unicodedata.normalize("NFKC", text).casefold())))


def _in_canvas(name: str) -> str:
    """A name as it begins the files that Canvas packs: "müllerjörg"."""
    last, comma, first = name.partition(",")
    if not comma:
        first, _, last = name.strip().rpartition(" ")
    return re.sub(r"\W", "", last + first)


def enrolled_in(folder: Path, file: Path | None) -> Enrolled:
    """The class by a roster, which the folder of grades keeps; without a file by the one that it has kept."""
    kept = folder / KEPT
    entries = [Entry(**one) for one in json.loads(kept.read_text("utf-8"))] if kept.exists() else []
    if file is not None:
        entries = roster(file)
        with whole(kept) as part:
            part.write_text(json.dumps([asdict(one) for one in entries], ensure_ascii=False), encoding="utf-8")
    return Enrolled(entries)


def asked_with(file: Path | None, key: str | None, enrolled: Enrolled) -> Callable[[Student, str], Numbers] | None:
    """The numbers that students were asked with: those of a file for all, or with a key each one's own."""
    if file is not None:
        same = read(file)
        return lambda student, lesson: {id: own for id, own in same.items() if id.startswith(lesson)}
    if not key:
        return None

    def own(student: Student, lesson: str) -> Numbers:
        one = enrolled.find(student) or student
        return own_numbers(key, one.number or one.name, lesson)

    return own
