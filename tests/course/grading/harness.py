"""Helpers that write submissions, run the grading command and read its reports."""

import csv
import json
import re
import zipfile

from typer.testing import CliRunner

from minilayup.cli import app
from minilayup.course.exercise import Verdict
from minilayup.course.grading.judge import Judgment
from minilayup.course.grading.migration import open_enrollment
from minilayup.course.grading.records import MISMATCH_NOTE
from minilayup.course.grading.report import write_results
from minilayup.course.grading.results import ClassResults
from minilayup.course.grading.roster_update import update_roster
from minilayup.course.lesson import LESSONS

KEY = "a secret"
CANVAS_ROSTER = """Student,ID,SIS Login ID,Section
    Points Possible,,,
"Berg, Anna",101,aberg,A
"Smith, John",102,jsmith,A
"""
WORKSHEET_HEADER = "Identifier,Full name,Email address,Status,Grade\n"


def make_notebook(*cells, metadata=None):
    cells = [{"cell_type": "code", "source": text, "metadata": {}, "outputs": []} for text in cells]
    return json.dumps({"cells": cells, "metadata": metadata or {}, "nbformat": 4, "nbformat_minor": 4})


def solve(points, lesson="04", handout=None, has_setup=True, comment=""):
    """Return a notebook that earns ``points`` from `judge_without_kernel` with its handout's parameters."""
    handout = handout or {"parameters": None, "metadata": {}}
    cells = [f"answer_{lesson}_1 = {json.dumps([points, handout['parameters']])}  # {comment}"]
    if handout["parameters"] and has_setup:
        cells.insert(0, f'lesson = course.open("{lesson}", numbers={json.dumps(handout["parameters"])})')
    return make_notebook(*cells, metadata=handout["metadata"])


def judge_without_kernel(lesson, cells, source_folder=None, limits=None, numbers=None, **options):
    points, parameters = json.loads(cells[-1].partition("=")[2].partition("#")[0])
    is_mismatch = numbers is not None and (parameters or {}) != numbers
    verdicts = {f"{lesson}.{k}": Verdict(points >= k and not is_mismatch, "right", "an answer") for k in (1, 2)}
    return Judgment(verdicts, [MISMATCH_NOTE.format(lesson=lesson)] * is_mismatch)


def load_results(book, roster=()):
    """Return the results of a grade book, as a run with the roster entries ``roster`` would."""
    enrollment, adopted = open_enrollment(book)
    book.write(adopted)
    if roster:
        update_roster(enrollment, roster)
    return ClassResults(book, enrollment)


def write_reports(book, roster=()):
    write_results(book.folder, load_results(book, roster))


def make_worksheet(*students):
    """Return a Moodle grading worksheet for tuples of participant number, name and email address."""
    return WORKSHEET_HEADER + "".join(f'Participant {n},"{name}",{email},Submitted,\n' for n, name, email in students)


class Course:
    """An instructor's working folder."""

    def __init__(self, folder):
        self.folder = folder
        self.out = folder / "grades"

    def put(self, name, content):
        """Write a file. An integer stands for a notebook of lesson 04 with that many points."""
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        content = solve(content) if isinstance(content, int) else content
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        return path

    def put_zip(self, name, members):
        path = self.put(name, "")
        with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
            for member, content in members.items():
                archive.writestr(member, solve(content) if isinstance(content, int) else content)
        return path

    def run(self, *arguments, exit_code=0):
        result = CliRunner().invoke(app, ["course", *map(str, arguments)], catch_exceptions=False)
        assert exit_code is None or result.exit_code == exit_code, result.output
        return result

    def grade(self, name, *options, roster=None, exit_code=0):
        """Grade a download and return the output. ``roster`` is the content of a roster file."""
        if roster is not None:
            options += ("--roster", self.put("class.csv", roster))
        return self.run("grade", self.folder / name, "--out", self.out, *options, exit_code=exit_code).output

    def override(self, student, exercise, points=None, reason="I read it.", exit_code=0):
        """Set a student's points, or withdraw them if ``points`` is None, and return the output."""
        options = ["--withdraw"] if points is None else ["--points", points, "--reason", reason]
        return self.run("override", student, exercise, *options, "--out", self.out, exit_code=exit_code).output

    def export(self, roster, lesson="04", name="handout"):
        """Export individual handouts, and return the parameters and metadata of each by folder name."""
        self.run("export", self.folder / name, lesson, "--roster", self.put("class.csv", roster), "--key", KEY)
        handouts = {}
        for file in sorted((self.folder / name).glob(f"*/{lesson}_*.ipynb")):
            document = json.loads(file.read_text("utf-8"))
            setup = "".join(next(cell for cell in document["cells"] if cell["id"] == "setup")["source"])
            parameters = json.loads(re.search(r"numbers=(.*)\)", setup)[1])
            handouts[file.parent.name] = {"parameters": parameters, "metadata": document["metadata"]}
        return handouts

    def read(self, name):
        if not (self.out / name).exists():
            return []
        with open(self.out / name, encoding="utf-8-sig", newline="") as file:
            return list(csv.DictReader(file))

    def points(self):
        return [(row["name"], row["points"]) for row in self.read("points.csv")]

    def canvas(self, lesson="04"):
        column = f"minilayup {lesson} {LESSONS.get(lesson, '')}".strip()
        return {row["ID"]: row[column] for row in self.read(f"canvas/{lesson}.csv") if row["ID"]}

    def read_term_import(self):
        """Return what `canvas` must return for each lesson, according to the canvas.csv of an earlier release."""
        _, *rows = self.read("canvas.csv")
        columns = {title.split()[1]: title for title in rows[0] if title.startswith("minilayup")}
        return {lesson: {row["ID"]: row[title] for row in rows if row[title]} for lesson, title in columns.items()}

    def moodle(self, name="moodle.csv"):
        return {row["Identifier"].removeprefix("Participant "): row["Grade"] for row in self.read(name)}

    def answer(self, answers):
        """Fill in matches.csv. ``answers`` maps a text in a row's key or file name to the student."""
        rows = self.read("matches.csv")
        for text, student in answers.items():
            (row,) = [row for row in rows if text in row["submission"] or text in row["file"]]
            row["student"] = student
        self.write_matches(rows)

    def write_matches(self, rows):
        with open(self.out / "matches.csv", "w", encoding="utf-8", newline="") as file:
            writer = csv.DictWriter(file, ["submission", "student", "candidates", "reason", "file"])
            writer.writeheader()
            writer.writerows(rows)
