"""A property test that generates whole terms and compares the reports with the known truth after every run.

The instructor in it answers each row of matches.csv truthfully. No wrong point may appear even before that answer.
"""

import random
import re
import shutil
import unicodedata
from collections import Counter
from dataclasses import dataclass, field

import pytest
from common import slow_case

from minilayup.course.grading.parameters import derive_parameters
from minilayup.course.lesson import LESSONS
from tests.course.grading.harness import KEY, make_worksheet, solve

FIRST_NAMES = ["Anna", "Jan", "José", "Łukasz", "Wei", "Zoë", "Mary-Jane", "Seán", "Ana María", "Иван"]
LAST_NAMES = ["Berg", "van der Meer", "García López", "Müller", "O'Neil", "Li", "de la Cruz", "Smith-Jones", "Петров"]
WEEKS = ["04", "05", "06", "08"]


@dataclass
class Person:
    first: str
    last: str
    number: str  # The three kinds of numbers are drawn from the same range, so they collide.
    canvas_id: str
    email: str
    is_enrolled: bool = True
    points: dict = field(default_factory=dict)  # The best points in each lesson among the graded submissions.
    participants: dict = field(default_factory=dict)  # By lesson.

    @property
    def name(self):
        return f"{self.first} {self.last}"


class Term:
    def __init__(self, course, seed):
        self.course = course
        self.random = random.Random(seed)
        self.platform = ["canvas", "moodle", "folders"][seed % 3]
        self.has_platform_roster = self.platform != "folders" and seed // 3 % 2 == 0
        self.options = ("--key", KEY) if seed // 6 % 2 else ()
        self.people = []
        self.files = {}  # The unique part of each file name -> author, lesson and points.
        self.with_platform_id = set()  # Pairs of email address and lesson.

        numbers, canvas_ids = (self.random.sample(range(100, 112), 12) for _ in range(2))
        for index, (number, canvas_id) in enumerate(zip(numbers, canvas_ids)):
            first, last = self.random.choice(FIRST_NAMES), self.random.choice(LAST_NAMES)
            if index % 4 == 3:
                namesake = self.random.choice(self.people)
                first, last = namesake.first, namesake.last
            self.people.append(Person(first, last, str(number), str(canvas_id), f"p{index}@example.org", index < 9))

    def run(self):
        for week, lesson in enumerate(WEEKS):
            self.change_class(lesson)
            self.grade_week(lesson)
            self.grade_emails(self.random.choice(WEEKS[: week + 1]), f"late{lesson}")

    def change_class(self, lesson):
        self.random.choice(self.people).is_enrolled = True
        self.random.choice(self.people).last = self.random.choice(LAST_NAMES)
        for person, participant in zip(self.people, self.random.sample(range(100, 112), 12)):
            if person.is_enrolled:
                person.participants[lesson] = str(participant)
                if self.has_platform_roster:
                    self.with_platform_id.add((person.email, lesson))

    def list_enrolled(self):
        return [person for person in self.people if person.is_enrolled]

    def make_roster(self, lesson):
        people = self.random.sample(self.list_enrolled(), len(self.list_enrolled()))
        if not self.has_platform_roster:
            lines = [f"{person.last};{person.first};{person.number};{person.email}" for person in people]
            return "\n".join(["Nachname;Vorname;Matrikelnummer;E-Mail", *lines, f"Gesamt;;{len(lines)};"])
        if self.platform == "moodle":
            return make_worksheet(*((person.participants[lesson], person.name, person.email) for person in people))
        lines = [f'"{person.last}, {person.first}",{person.canvas_id},{person.email},A' for person in people]
        return "\n".join(["Student,ID,SIS Login ID,Section", "    Points Possible,,,", *lines])

    def make_work(self, person, lesson):
        """Return the name and content of a new notebook or, occasionally, a PDF."""
        token = f"w{len(self.files):03}"
        points = self.random.choice([0, 1, 2, 2, None])
        self.files[token] = (person, lesson, points)
        if points is None:
            return f"{token}.pdf", token
        seed = {"canvas": person.canvas_id, "moodle": person.email}[self.platform] if self.has_platform_roster else ""
        parameters = derive_parameters(KEY, seed or person.number, lesson) if self.options else None
        handout = {"parameters": parameters, "metadata": {"minilayup_seed_version": 2} if parameters else {}}
        return f"{token}.ipynb", solve(points, lesson, handout, comment=token)

    def type_name(self, person, taken):
        """Return a name for a student's folder, as a person might type it."""
        name = self.random.choice([person.name, f"{person.last}, {person.first}", person.name.lower()])
        without_accents = re.sub("[\u0300-\u036f]", "", unicodedata.normalize("NFD", name))
        name = self.random.choice([name, unicodedata.normalize("NFD", name), without_accents, person.email])
        return person.email if name in taken else name

    def grade_week(self, lesson):
        download = {}  # email address -> path and content
        for attempt in range(2):  # The second download adds late and repeated submissions.
            for person in self.list_enrolled():
                if self.random.random() < (0.7, 0.3)[attempt]:
                    file, content = self.make_work(person, lesson)
                    if self.platform == "canvas":
                        name = re.sub(r"\W", "", person.last + person.first).lower() + "_LATE" * attempt
                        path = f"{name}_{person.canvas_id}_{9000 + len(self.files)}_{file}"
                    elif self.platform == "moodle":
                        path = f"{person.name}_{person.participants[lesson]}_assignsubmission_file/{file}"
                    else:
                        path = f"{self.type_name(person, {path.split('/')[0] for path, _ in download.values()})}/{file}"
                    download[person.email] = (path, content)
                    self.with_platform_id.add((person.email, lesson))

            prefix = self.random.choice(["", "submissions/"])
            self.course.put_zip("submissions.zip", {prefix + path: content for path, content in download.values()})
            options = self.random.choice([(), ("--lesson", lesson)])
            options = ("--lesson", lesson) if self.platform == "moodle" else options
            self.grade("submissions.zip", options, self.make_roster(lesson))

    def grade_emails(self, lesson, folder):
        taken = set()
        for person in self.random.sample(self.list_enrolled(), 2):
            file, content = self.make_work(person, lesson)
            name = self.type_name(person, taken)
            taken.add(name)
            self.course.put(f"{folder}/{name}/{file}", content)
        self.grade(folder, (), None)
        shutil.rmtree(self.course.folder / folder)

    def grade(self, name, options, roster):
        output = self.course.grade(name, *self.options, *options, roster=roster, exit_code=None)
        rows = self.course.read("matches.csv")
        questions = [row for row in rows if not row["student"]]
        self.check(num_unmatched=len(questions))
        assert ("Not graded because" in output) == bool(questions)
        if not questions:
            return

        names = Counter(person.name for person in self.people)
        for row in questions:
            person, _, _ = self.files[re.search(r"w\d{3}", row["file"])[0]]
            assert row["candidates"].count("(") > 1 or names[person.name] > 1, "The question was unnecessary."
            row["student"] = person.email
        assert not (self.has_platform_roster and roster), "The platform's roster leaves no doubt about its download."
        self.course.write_matches(rows)
        self.course.grade(name, *self.options, *options, roster=roster)
        self.check(num_unmatched=0)

    def check(self, num_unmatched):
        listed = self.course.read("files.csv")
        tokens = [re.search(r"w\d{3}", row["file"])[0] for row in listed]
        assert sorted(tokens) == sorted(self.files), "Every file is accounted for exactly once."
        assert sum(row["outcome"] == "unmatched" for row in listed) == num_unmatched

        for token, row in zip(tokens, listed):
            person, lesson, points = self.files[token]
            if row["outcome"] != "unmatched":
                assert (row["student"], row["number"]) == self.describe(person)
                if points is not None:
                    person.points[lesson] = max(points, person.points.get(lesson, 0))

        lessons = sorted({lesson for person in self.people for lesson in person.points})
        rows = [row for row in self.course.read("points.csv") if not row["remarks"].startswith("not graded")]
        assert sorted(
            (row["name"], row["number"], *(int(row[lesson]) for lesson in lessons)) for row in rows
        ) == sorted(
            (*self.describe(person), *(person.points.get(lesson, 0) for lesson in lessons))
            for person in self.list_enrolled()
        )
        assert len(list(self.course.out.glob("feedback/*/feedback.txt"))) == len(self.list_enrolled())
        for lesson in lessons if self.platform != "folders" else []:
            self.check_import(lesson, is_complete=not num_unmatched)

    def describe(self, person):
        """Return the name and number that the latest roster has for a student."""
        if self.has_platform_roster and self.platform == "moodle":
            return person.name, list(person.participants.values())[-1]
        return f"{person.last}, {person.first}", person.canvas_id if self.has_platform_roster else person.number

    def check_import(self, lesson, is_complete):
        is_canvas = self.platform == "canvas"
        imported = self.course.canvas(lesson) if is_canvas else self.course.moodle(f"moodle/{lesson}.csv")
        imported = {id: points for id, points in imported.items() if points}
        truth = {}
        required = set()
        for person in self.people:
            id = person.canvas_id if is_canvas else person.participants.get(lesson)
            if lesson in person.points and id:
                truth[id] = str(person.points[lesson])
                if any((person.email, week) in self.with_platform_id for week in (LESSONS if is_canvas else [lesson])):
                    required.add(id)
        assert imported.items() <= truth.items()
        assert not is_complete or set(imported) >= required


QUICK_SEEDS = (0, 4, 8)  # One per platform. Twelve consecutive seeds cover every platform, roster and key.


@pytest.mark.ci_cases("0", "3", "4", "7", "8", "11")
@pytest.mark.parametrize("seed", [seed if seed in QUICK_SEEDS else slow_case(seed) for seed in range(24)])
def test_every_point_reaches_its_author_for_a_whole_term(course, seed):
    Term(course, seed).run()
