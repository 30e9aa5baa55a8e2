"""Linking of a new roster's entries to the students that the grade book already knows."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from .enrollment import Enrollment, Student, make_id
from .labels import CANVAS
from .names import has_common_word
from .roster import ID_SYSTEMS, Entry, normalize_id
from .text import drop_repeats


@dataclass
class RosterUpdate:
    """The differences between a roster and the previous one.

    Attributes:
        joined: The students who are new.
        left: The students who are no longer listed. They keep their points.
        renamed: The changes of name, as in "Anna Berg to Anna Neu".
        worksheet: For a Moodle worksheet, the student ID for each participant number that is certain.
    """

    joined: list[Student] = field(default_factory=list)
    left: list[Student] = field(default_factory=list)
    renamed: list[str] = field(default_factory=list)
    worksheet: dict[str, str] = field(default_factory=dict)


def update_roster(enrollment: Enrollment, entries: Sequence[Entry], assignment: str | None = None) -> RosterUpdate:
    """Make ``entries`` the current roster.

    An entry is linked to a known student by an ID of the same system, or else by a name that is unique on both sides.

    Args:
        enrollment: The class, which is modified.
        entries: The new roster.
        assignment: The Moodle assignment that is being graded, whose participant numbers may be known.
    """
    linker = _Linker(enrollment, entries)
    for rank, system in enumerate(ID_SYSTEMS):
        linker.link_by_id(system, stronger=list(ID_SYSTEMS)[:rank])
    if assignment is not None:
        linker.link_by_participant(assignment)
    linker.link_by_name()

    update = RosterUpdate()
    enrolled: list[Student] = []
    for index, entry in enumerate(entries):
        if namesakes := linker.undecided.get(index):
            for namesake in namesakes:
                namesake.add_seeds(entry)
            enrolled += namesakes
            continue

        student = linker.links.get(index)
        if student is None:
            # The handout of a namesake without an ID may be this student's.
            seeds = drop_repeats(seed for other in linker.named[index] if not other.ids for seed in other.seeds)
            student = Student(make_id(), entry.name, seeds=seeds)
            update.joined.append(student)
        elif student not in linker.named[index] and student.is_enrolled:
            update.renamed.append(f"{student.name} to {entry.name}")
        student.update(entry)
        enrolled.append(student)
        if entry.participant:
            update.worksheet[entry.participant] = student.id

    if not enrollment.students:
        update.joined.clear()
    listed = {student.id: student for student in enrolled}
    update.left = [student for student in enrollment.enrolled if student.id not in listed]
    enrollment.students = listed | enrollment.students
    for id, student in enrollment.students.items():
        student.is_enrolled = id in listed
    enrollment.reindex()
    return update


class _Linker:
    """A one-to-one assignment of roster entries to known students, built from the most reliable evidence down.

    Attributes:
        named: For each entry, the known students who have its name.
        links: The student for each linked entry, by the entry's index.
        undecided: For an entry that is one of several known namesakes, without an ID that tells which, these students.
    """

    def __init__(self, enrollment: Enrollment, entries: Sequence[Entry]) -> None:
        self.enrollment = enrollment
        self.entries = entries
        self.named = [enrollment.names.find(entry.name) for entry in entries]
        # A student who was taken from a file name may be called "Anna Berg 7001" or "7002".
        unlisted = [student for student in enrollment.students.values() if not student.seeds]
        roster = Enrollment(entries if unlisted else ())
        named = dict(zip(roster.enrolled, self.named))
        for student in unlisted:
            found = roster.find_by_label(student.name)
            if len(found) == 1 and student not in named[found[0]]:
                named[found[0]].append(student)
        self.links: dict[int, Student] = {}
        self.undecided: dict[int, list[Student]] = {}
        self._linked: set[Student] = set()
        self._renumbered: set[str] = set()
        self._canvas_ids = enrollment.list_platform_ids(CANVAS)

    def link_by_id(self, system: str, stronger: Iterable[str]) -> None:
        """Link the entries by their IDs in one system, unless the IDs in a ``stronger`` system differ."""
        holders = {
            index: self.enrollment.get_by_id(system, entry.ids[system])
            for index, entry in enumerate(self.entries)
            if system in entry.ids
        }
        if system != CANVAS and self._is_renumbered(system, holders):
            self._renumbered.add(system)
            return
        for index, student in holders.items():
            if student is None or self._has_conflict(index, student, stronger):
                continue
            id = self.entries[index].ids[system]
            is_row_number = system != CANVAS and id.isdecimal() and int(id[:9]) <= len(self.enrollment.students)
            if self._resembles(index, student) or not is_row_number:
                self._link(index, student)

    def link_by_participant(self, assignment: str) -> None:
        holders = {
            index: holder
            for index, entry in enumerate(self.entries)
            if (holder := self.enrollment.get_by_id(assignment, entry.participant))
        }
        if all(student in self.named[index] or not self.named[index] for index, student in holders.items()):
            for index, student in holders.items():
                if student in self.named[index] and not self._has_conflict(index, student):
                    self._link(index, student)

    def link_by_name(self) -> None:
        groups: defaultdict[tuple[Student, ...], list[int]] = defaultdict(list)
        num_claims: Counter[Student] = Counter()
        for index, named in enumerate(self.named):
            if index not in self.links:
                free = (student for student in named if student not in self._linked)
                students = tuple(student for student in free if not self._has_conflict(index, student))
                groups[students].append(index)
                num_claims.update(students)

        for students, indices in groups.items():
            if len(students) == 1 and num_claims[students[0]] == 1:
                self._link(indices[0], students[0])
                continue
            namesakes = [student for student in students if student.is_enrolled]
            has_ids = any(self.entries[index].ids for index in indices)
            is_replaced = has_ids and not any(student.ids for student in namesakes)  # Now they can be told apart.
            if namesakes and not is_replaced and (len(namesakes) >= len(indices) or not has_ids):
                self.undecided |= dict.fromkeys(indices[: len(namesakes)], namesakes)

    def _link(self, index: int, student: Student) -> None:
        if index not in self.links and student not in self._linked:
            self.links[index] = student
            self._linked.add(student)

    def _has_conflict(self, index: int, student: Student, systems: Iterable[str] = ID_SYSTEMS) -> bool:
        """Return whether an entry and a student have different IDs in the same system, and so are different people."""
        ours = self.entries[index].ids
        theirs = student.ids | ({CANVAS: self._canvas_ids[student]} if student in self._canvas_ids else {})
        shared = set(systems).intersection(ours, theirs) - self._renumbered
        return any(normalize_id(ours[system]) != normalize_id(theirs[system]) for system in shared)

    def _is_renumbered(self, system: str, holders: Mapping[int, Student | None]) -> bool:
        """Return whether a column holds other IDs than before, such as row numbers or those of another office."""
        unchanged = {holder for index, holder in holders.items() if holder in self.named[index]}
        reassigned = {holder for index, holder in holders.items() if holder and not self._resembles(index, holder)}
        moved = {
            student
            for index, holder in holders.items()
            if holder not in self.named[index]
            for student in self.named[index]
            if system in student.ids and student not in unchanged
        }
        return bool(moved & reassigned) or len(moved) > max(1, len(self.entries) / 2)

    def _resembles(self, index: int, student: Student) -> bool:
        """Return whether an entry shares a part of the name, or more than one ID, with a student."""
        entry = self.entries[index]
        num_shared = sum(
            normalize_id(id) == normalize_id(student.ids.get(system, "")) for system, id in entry.ids.items()
        )
        return num_shared > 1 or student in self.named[index] or has_common_word(entry.name, student.name)
