"""The students of a class, each with an identity that lasts for the whole term."""

import json
import uuid
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

from ..lesson import Numbers
from .gradebook import FORMAT, check_format, explain_corruption
from .labels import CANVAS, strip_generic_words
from .names import NameIndex, split_plain_words, split_words
from .parameters import derive_legacy_seed
from .records import split_assignment
from .roster import Entry, normalize_id
from .tables import write_atomically
from .text import drop_repeats

FILE = "students.json"
STORED_ATTRIBUTES = ("accounts", "assignment", "editions", "parameter_options", "enforced_lessons", "parameters")


@dataclass(eq=False)
class Student:
    """A student of the class.

    Attributes:
        id: The grader's own ID, which never changes.
        name: The current name.
        number: The roster's current `Entry.number`, or "".
        is_enrolled: Whether the student is on the latest roster.
        ids: The current ID in each of the `ID_SYSTEMS` that a roster had.
        names: All names that the student has had, including user names.
        numbers: All numbers that have stood next to the name, as they do in the names of handout folders.
        seeds: The `Entry.seed` of each roster, latest first. A handout may have been exported from any of them.
        legacy_seeds: The other seeds that earlier releases derived from these rosters, latest first.
    """

    id: str
    name: str
    number: str = ""
    is_enrolled: bool = False
    ids: dict[str, str] = field(default_factory=dict)
    names: list[str] = field(default_factory=list)
    numbers: list[str] = field(default_factory=list)
    seeds: list[str] = field(default_factory=list)
    legacy_seeds: list[str] = field(default_factory=list)

    def update(self, entry: Entry) -> None:
        """Take the name and the IDs from a roster entry, and remember the earlier ones."""
        self.name = entry.name
        self.number = entry.number
        self.ids |= entry.ids
        self.names = drop_repeats([*self.names, entry.name, *entry.aliases])
        self.numbers = drop_repeats(filter(None, [*self.numbers, entry.number]))
        self.add_seeds(entry)

    def add_seeds(self, entry: Entry) -> None:
        """Remember the seeds of a roster entry that is, or may be, this student's."""
        if entry.seed not in self.seeds:
            self.seeds.insert(0, entry.seed)
        self.seeds += [seed for seed in entry.written_seeds if seed not in self.seeds]
        legacy_seed = derive_legacy_seed(entry.row)
        if legacy_seed and legacy_seed not in self.seeds + self.legacy_seeds:
            self.legacy_seeds.insert(0, legacy_seed)

    def __str__(self) -> str:
        """Describe the student unambiguously, as in "John Smith (7002)"."""
        ids = (self.ids[system] for system in ("number", "canvas", "email", "login") if system in self.ids)
        fallback = " ".join([*self.numbers[:1], f"#{self.id}"])  # The first number tells which submissions are meant.
        return f"{self.name} ({next(ids, fallback)})"


class Enrollment:
    """Everyone who has been on a roster of the class or has submitted work.

    Args:
        entries: Roster entries to start with, each of which becomes a student.

    Attributes:
        students: The students by ID. Those on the roster come first, in its order.
        accounts: ``{system: {platform ID: student ID}}``, as learned from downloads and worksheets. The system is
            "canvas", or a Moodle assignment such as "04", because Moodle renumbers the participants for each.
        assignment: The Moodle assignment that was graded last, or None.
        editions: The edition that each lesson's points were last reported for.
        parameter_options: Those of "--key" and "--numbers" that a run has used. The key is not stored.
        enforced_lessons: The lessons that have been graded with one of these options.
        parameters: The exercise parameters of each lesson in which the whole class has the same. Unless the lesson is
            enforced, they were inferred from its notebooks.
        names: An index of the students' names.
        enrolled: The students on the latest roster. It is empty until a roster has been passed.
        has_canvas_ids: Whether every student on the roster has a Canvas ID.
    """

    def __init__(self, entries: Sequence[Entry] = ()) -> None:
        self.students: dict[str, Student] = {}
        self.accounts: dict[str, dict[str, str]] = {CANVAS: {}}
        self.assignment: str | None = None
        self.editions: dict[str, int] = {}
        self.parameter_options: list[str] = []
        self.enforced_lessons: list[str] = []
        self.parameters: dict[str, Numbers] = {}
        for entry in entries:
            student = Student(make_id(), entry.name, is_enrolled=True)
            student.update(entry)
            self.students[student.id] = student
        self.reindex()

    def reindex(self) -> None:
        """Rebuild the lookup tables after the students' attributes have changed."""
        self.names: NameIndex[Student] = NameIndex()
        self._by_handle: defaultdict[str, list[Student]] = defaultdict(list)
        self._by_description: dict[tuple[str, ...], Student] = {}
        self.enrolled = [student for student in self.students.values() if student.is_enrolled]
        self.has_canvas_ids = bool(self.enrolled) and all(CANVAS in student.ids for student in self.enrolled)
        self._by_id = {
            (system, normalize_id(id)): student
            for student in reversed(self.students.values())  # An enrolled student wins if an ID was reassigned.
            for system, id in student.ids.items()
        }
        for student in self.students.values():
            self._index(student)

    def _index(self, student: Student) -> None:
        for name in student.names:
            self.names.add(name, student)
        self._by_description[split_words(str(student))] = student
        # A platform's ID is left out, because a number that stands alone does not say which system it belongs to.
        handles = [id for system, id in student.ids.items() if system != CANVAS]
        for handle in dict.fromkeys(map(normalize_id, [*handles, *(id.partition("@")[0] for id in handles)])):
            self._by_handle[handle].append(student)

    def add(self, name: str, number: str = "", id: str = "") -> Student:
        """Add a student who is not on the roster."""
        student = Student(id or make_id(), name, names=[name], numbers=[number] if number else [])
        self.students[student.id] = student
        self._index(student)
        return student

    def add_name(self, student: Student, name: str) -> None:
        """Record another name of a student."""
        if student not in self.names.find(name, is_exact=False):
            student.names.append(name)
            self.names.add(name, student)

    def get_by_id(self, system: str, id: str) -> Student | None:
        """Return the student who has this ID in one of the `ID_SYSTEMS` or of the `accounts`, or None."""
        account = self.accounts.get(system, {}).get(id, "")
        return self._by_id.get((system, normalize_id(id))) or self.students.get(account)

    def find_by_label(self, label: str, is_file: bool = False) -> list[Student]:
        """Return the students that a label typed by a person may mean: a name, an ID, or a name with a number."""
        for text in dict.fromkeys([label, strip_generic_words(label, is_file)]):
            # People omit accents, so "Jose" may also be José.
            students = self.names.find(text, is_exact=not text.isascii())
            if holders := self._by_handle.get(normalize_id(text)):  # One Anna's login may be another's first name.
                students += holders + (self.names.find_partial(text) if text.isalpha() else [])
            if students := students or self._find_by_name_and_number(text):
                return drop_repeats(students)
        return []

    def _find_by_name_and_number(self, label: str) -> list[Student]:
        words = split_words(label)
        if described := self._by_description.get(words):
            return [described]
        for cut in range(1, min(len(words), 8)):
            for parts in ((words[:-cut], words[-cut:]), (words[cut:], words[:cut])):
                name, number = map(" ".join, parts)
                students = self.names.find(name, is_exact=False)
                holder = self.get_by_id("number", number)
                if holder is not None and set(split_plain_words(name)) < set(split_plain_words(holder.name)):
                    students.append(holder)  # A part of the name suffices next to the student number.
                if matches := [student for student in students if _has_number(student, number)]:
                    return matches
        return []

    def find_by_reference(self, text: str) -> list[Student]:
        """Return the students that the instructor may mean. Unlike a label, the text can be a bare Canvas ID."""
        if described := self._by_description.get(split_words(text)):
            return [described]
        students = [self.get_by_id(CANVAS, text.strip()), self.students.get(text.strip(" #"))]
        students += self.names.find(text) or self.find_by_label(text)
        return drop_repeats(filter(None, students))

    def list_platform_ids(self, system: str) -> dict[Student, str]:
        """Map each student to the ID that a platform's import needs. The roster's takes precedence."""
        learned = {self.students[id]: number for number, id in self.accounts[system].items()}
        numbers = {student: id for student, id in learned.items() if (system, normalize_id(id)) not in self._by_id}
        return numbers | {student: student.ids[system] for student in self.students.values() if system in student.ids}

    def find_assignments(self, assignment: str) -> list[str]:
        """Return the known Moodle assignments that equal this one or share a lesson with it."""
        lessons = split_assignment(assignment)
        return [other for other in self.accounts if other == assignment or lessons & split_assignment(other)]

    def save(self, folder: Path) -> None:
        """Write the enrollment into a grade book's folder."""
        state = {"format": FORMAT, "students": [asdict(student) for student in self.students.values()]}
        state |= {name: getattr(self, name) for name in STORED_ATTRIBUTES}
        write_atomically(folder / FILE, json.dumps(state, ensure_ascii=False).encode())

    @classmethod
    def load(cls, folder: Path) -> Enrollment:
        """Read the enrollment that `save` wrote.

        Raises:
            ArgumentError: If the file is corrupt or was written by a later version.
        """
        file = folder / FILE
        enrollment = cls()
        fix = "Restore it from a backup, or delete it and pass --roster to match the graded submissions again."
        with explain_corruption(repr(str(file)), fix):
            state = {"parameter_options": [], "enforced_lessons": [], "parameters": {}} | json.loads(file.read_bytes())
            check_format(file, state["format"])
            enrollment.students = {fields["id"]: Student(**fields) for fields in state["students"]}
            for name in STORED_ATTRIBUTES:
                setattr(enrollment, name, state[name])
        enrollment.reindex()
        return enrollment


def make_id() -> str:
    """Return a new `Student.id`. It starts with a letter, so that spreadsheets keep it as text."""
    return f"s{uuid.uuid4().hex[:11]}"


def _has_number(student: Student, number: str) -> bool:
    def normalize(id: str) -> list[str]:
        return [normalize_id(word) for word in normalize_id(" ".join(split_words(id))).split()]

    ids = [*student.numbers, *student.ids.values(), *student.names]  # The names include further ID columns.
    return normalize(number) in map(normalize, ids)
