"""Matching of submissions to students. A match that is in doubt is left to the instructor.

A match is in doubt if a name fits several students or none, if two accounts fit one student, or if a key may apply to
the submission and its author is on no roster. Without a key, a Canvas account whose ID is missing from Canvas's roster
is graded as a new student.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from .enrollment import Student
from .labels import CANVAS, is_generic
from .names import MAX_SUGGESTIONS, has_common_word
from .participants import Participants
from .records import StudentRecord, find_main_assignment
from .resolutions import Resolutions, make_canvas_key, make_files_key, normalize_key
from .text import drop_repeats

AUXILIARY_FILE = re.compile(r"(?<!\.ipynb)\.(txt|md|csv|xlsx|ya?ml|log)$|^index\.html$", re.IGNORECASE)


@dataclass
class Match:
    """The outcome of matching one submission.

    Attributes:
        record: The submission's label and files, without results.
        student: The author, or None if the submission is unmatched or ignored.
        evidence: What identified the author: "decision" (of the instructor), "ID", "earlier run", "name" or "new".
        reason: Why the submission is unmatched, or "".
        candidates: The students who may be the author of an unmatched submission.
        key: For an unmatched submission, the key under which the instructor can resolve it.
    """

    record: StudentRecord
    student: Student | None = None
    evidence: str = ""
    reason: str = ""
    candidates: list[Student] = field(default_factory=list)
    key: str = ""

    def accept(self, student: Student | None, evidence: str) -> Match:
        """Set the author, or None to ignore the submission, and return this match."""
        self.student = student
        self.evidence = evidence
        return self

    def reject(self, reason: str, candidates: Sequence[Student] = (), is_name_ambiguous: bool = True) -> Match:
        """Mark the submission as unmatched and return this match.

        The instructor's answer applies to later submissions too, unless the name may mean someone else next time.
        """
        self.student = None
        self.evidence = ""
        self.reason = reason
        self.candidates = list(candidates[:MAX_SUGGESTIONS])
        if self.record.platform == CANVAS:
            self.key = make_canvas_key(self.record.number)
        else:
            self.key = make_files_key(self.record) if is_name_ambiguous else self.record.name
        return self


class Matcher:
    """A matcher for the submissions of one download, which records what it learns in the enrollment.

    Args:
        resolutions: The instructor's decisions, and through them the enrollment.
        earlier: The grade book's records. Files that were matched before keep their author.
        worksheet: The participant numbers of a Moodle worksheet that was passed as the roster.
        may_shrink: See `Participants`.
    """

    def __init__(
        self,
        resolutions: Resolutions,
        earlier: Collection[StudentRecord],
        worksheet: Mapping[str, str],
        may_shrink: bool = False,
    ) -> None:
        self.resolutions = resolutions
        self.enrollment = resolutions.enrollment
        self._earlier_authors = {record.key: author for author, record in resolutions.list_authored(earlier)}
        self._with_results = set(self._earlier_authors.values())
        self._decided = {_locate(record) for record in earlier if make_files_key(record) in resolutions}
        self.participants = Participants(resolutions, worksheet, self._find_named, self._earlier_authors, may_shrink)

    def match(self, records: Sequence[StudentRecord]) -> list[Match]:
        """Return one `Match` per record, in the same order."""
        matches = [Match(record) for record in records]
        batches: defaultdict[str, list[Match]] = defaultdict(list)  # By key in `Enrollment.accounts`.
        others = []
        for match in matches:
            if match.record.platform:
                batches[match.record.system].append(match)
            else:
                others.append(match)
        for system, batch in batches.items():
            self._match_platform(system, batch)

        # Other files come last, because they may be from a student whom only the platform's files introduce.
        self._match_others(others, is_only_submission=len(matches) == 1)
        if not batches:
            self.participants.open_for_email(find_main_assignment(record.assignment for record in records))
        return matches

    def _match_platform(self, system: str, matches: Sequence[Match]) -> None:
        records = [match.record for match in matches]
        if system != CANVAS:
            system = self.participants.open_download(system, records)
            for match in matches:
                match.record = replace(match.record, assignment=system)
        elif not self.enrollment.has_canvas_ids:
            self._recognize_canvas_ids(records)
        numbers = self.enrollment.list_platform_ids(system)
        holders = [self._find_holder(system, record) for record in records]
        are_ids_reliable = any(holder in self._find_named(record) for record, holder in zip(records, holders))

        unknown = []
        for match, holder in zip(matches, holders):
            if not self._match_by_evidence(match, holder, are_ids_reliable):
                named = self._find_named(match.record)
                # Two IDs of one system belong to two people, even if the names are equal.
                if all(student in numbers for student in named):
                    unknown.append(match)
                else:
                    self._match_by_name(match, named)
        self._reject_shared_authors(matches)

        is_new_certain = not self.enrollment.enrolled or (system == CANVAS and self.enrollment.has_canvas_ids)
        for match in unknown:
            if is_new_certain:
                match.accept(self.enrollment.add(match.record.name, match.record.number), "new")
            elif named := self._find_named(match.record):
                match.reject("a student with this name has another ID on the platform", named)
            else:
                self._reject_unknown(match)
        for match in matches:
            self._remember(system, match)

    def _recognize_canvas_ids(self, records: Sequence[StudentRecord]) -> None:
        """Take the roster's numbers for Canvas IDs if half of the submissions have one student's name and number."""
        holders = {record.number: self.enrollment.get_by_id("number", record.number) for record in records}
        named = {record.number: self._find_named(record) for record in records}
        fitting = [named[number] for number, holder in holders.items() if holder in named[number]]
        # The ID of a single namesake may equal the other one's student number by chance.
        if 2 * len(fitting) >= len(holders) and (len(fitting) > 1 or len(fitting[0]) == 1):
            linked = set(self.enrollment.accounts[CANVAS].values())
            for number, holder in holders.items():
                if holder and holder.id not in linked and (holder in named[number] or not named[number]):
                    self.enrollment.accounts[CANVAS].setdefault(number, holder.id)

    def _match_others(self, matches: Sequence[Match], is_only_submission: bool) -> None:
        unknown = []
        for match in matches:
            if not self._match_by_evidence(match):
                if named := self._find_named(match.record):
                    self._match_by_name(match, named)
                else:
                    unknown.append(match)

        # Without a roster, nothing says that "Li Wei" and "Wei Li" in the same folder are one student.
        exact = {match.student for match in matches if match.student and match.record.name in match.student.names}
        for match in matches:
            student = match.student
            is_by_name = match.evidence == "name"
            if is_by_name and student in exact and not student.is_enrolled and match.record.name not in student.names:
                match.reject("another submission has exactly this student's name", [student], is_name_ambiguous=False)

        is_first = is_only_submission and not self.enrollment.students
        has_platform = any(self.enrollment.accounts.values())
        added: dict[str, Student] = {}
        for match in unknown:
            record = match.record
            if self._is_stray(record):
                continue
            if not record.name or (is_generic(record.name) and not is_first):
                match.reject("the files do not name their author")
            elif self.enrollment.enrolled or (has_platform and not record.assignment):
                self._reject_unknown(match)
            else:
                added[record.name] = added.get(record.name) or self.enrollment.add(record.name)
                match.accept(added[record.name], "new")

        # Nor does anything say that two sections' "John Smith" are one student.
        seen = set()
        for match in matches:
            claim = (match.student, match.record.name, match.record.assignment)
            if claim in seen and match.student and match.evidence in ("name", "new") and not match.student.is_enrolled:
                match.reject("another folder has a submission under the same name", [match.student])
            seen.add(claim)

    def _match_by_evidence(
        self, match: Match, holder: Student | None = None, are_ids_reliable: bool = False
    ) -> Match | None:
        """Settle a match by anything but its name alone and return it, or return None if that is not possible.

        Args:
            match: The match to settle.
            holder: The student who has the submission's platform ID, if any.
            are_ids_reliable: Whether other submissions have both the ID and the name of a known student.
        """
        record = match.record
        named = self._find_named(record)
        is_canvas = record.platform == CANVAS

        if key := self.resolutions.find_key(record):
            return match.accept(self.resolutions[key], "decision")
        earlier = self._earlier_authors.get(record.key)
        if earlier is None and _locate(record) in self._decided:
            return match.reject("the files have changed since your decision", named)
        if self.resolutions.is_open(record):  # What was learned from a cleared answer no longer counts.
            is_listed = holder and record.number in (holder.ids.get(CANVAS), holder.number)
            holder = None if holder and holder.is_enrolled and not is_listed else holder
            earlier = None if earlier and earlier.is_enrolled else earlier
        if holder and (holder in named or (is_canvas and not named)):
            return match.accept(holder, "ID")

        enrolled = [student for student in named if student.is_enrolled]
        is_name_decided = not is_canvas and bool(record.name) and record.name in self.resolutions and len(enrolled) < 2
        chosen = self.resolutions[record.name] if is_name_decided else None
        # A student who really has this name may have enrolled since the decision.
        if is_name_decided and (chosen is None or chosen in named or not enrolled):
            return match.accept(chosen, "decision")
        if earlier is not None:
            return match.accept(earlier, "earlier run")
        if chosen is not None:
            return match.reject("the name belongs to one student, but is assigned to another", [*named, chosen])
        if holder is None:
            return None

        if are_ids_reliable and has_common_word(record.name, holder.name) and not named:
            return match.accept(holder, "ID")
        return match.reject("the ID belongs to a student with another name", [holder, *named])

    def _match_by_name(self, match: Match, named: Sequence[Student]) -> None:
        if len(named) > 1:
            match.reject(f"{len(named)} students have this name", named)
        else:
            match.accept(named[0], "name")

    def _reject_shared_authors(self, matches: Sequence[Match]) -> None:
        """Reject the matches by name for a student to whom several of a platform's accounts were matched."""
        accounts = {(match.student, match.record.number) for match in matches}
        num_accounts = Counter(student for student, _ in accounts)
        for match in matches:
            is_by_name = match.evidence in ("name", "decision") and not self.resolutions.find_key(match.record)
            is_new = match.student is not self._earlier_authors.get(match.record.key)
            if match.student is not None and is_by_name and is_new and num_accounts[match.student] > 1:
                match.reject("several accounts on the platform match this student's name", [match.student])

    def _reject_unknown(self, match: Match) -> None:
        name = match.record.name
        partial = self.enrollment.names.find_partial(name)
        candidates = partial or self.enrollment.names.suggest(name)
        # Any student may call a file "my_work.ipynb", so such a name says nothing about next week's author.
        is_arbitrary = not match.record.platform and _is_loose(match.record) and not candidates
        is_inherited = not any(name in file for file in match.record.files)  # It is the enclosing folder's.
        is_name_ambiguous = len(partial) > 1 or is_arbitrary or is_inherited or not name
        match.reject("the name fits no student", candidates, is_name_ambiguous)

    def _is_stray(self, record: StudentRecord) -> bool:
        """Return whether a submission is only files such as README.txt, which are ignored without a question."""
        is_auxiliary = bool(record.files) and _is_loose(record) and all(map(AUXILIARY_FILE.search, record.files))
        return is_auxiliary and not record.assignment and not self.enrollment.names.find_partial(record.name)

    def _find_named(self, record: StudentRecord) -> list[Student]:
        """Return the students whom a submission's name may mean."""
        name = record.name
        if not record.platform:
            return self._narrow(self.enrollment.find_by_label(name, _is_loose(record)), name)
        # An anonymous Moodle worksheet calls a student "Participant 71".
        index = self.enrollment.names
        return self._narrow(index.find(name), name) or index.find(f"{name} {record.number}")

    def _narrow(self, students: Iterable[Student], name: str) -> list[Student]:
        students = drop_repeats(map(self.resolutions.resolve, students))
        if any(student.is_enrolled for student in students):
            return [student for student in students if student.is_enrolled or student in self._with_results]
        return [student for student in students if name in student.names] or students

    def _find_holder(self, system: str, record: StudentRecord) -> Student | None:
        student = self.enrollment.get_by_id(system, record.number)
        return student and self.resolutions.resolve(student)

    def _remember(self, system: str, match: Match) -> None:
        """Record a matched submission's platform ID and, if the ID identified its author, the name."""
        record = match.record
        student = match.student
        if student is None:
            return
        accounts = self.enrollment.accounts[system]
        if system != CANVAS:
            accounts.pop(record.number, None)  # The last number of a student is the one that gets imported.
        if system != CANVAS or make_files_key(record) not in self.resolutions:
            accounts.setdefault(record.number, student.id)

        is_placeholder = normalize_key(student.name) == normalize_key(make_canvas_key(record.number))
        if match.evidence == "ID" or is_placeholder:
            self.enrollment.add_name(student, record.name)
        if is_placeholder:
            student.name = record.name


def _locate(record: StudentRecord) -> tuple[str, str, str]:
    """Return what stays the same when the files of a submission change."""
    return record.source, record.student, record.assignment


def _is_loose(record: StudentRecord) -> bool:
    """Return whether a submission consists of files without a folder of their own."""
    return all("/" not in file for file in record.files)
