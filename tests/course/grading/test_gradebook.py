"""Grades are kept as they come, and become tables in which a name stays a name."""

from __future__ import annotations

import csv
import html
import re
import zipfile

import pytest

from minilayup.course.exercise import Verdict
from minilayup.course.grading.enrollment import Enrolled
from minilayup.course.grading.gradebook import FILE, Gradebook
from minilayup.course.grading.records import Graded, Marks
from minilayup.course.grading.report import write
from minilayup.course.grading.roster import Entry
from minilayup.course.grading.statistics import misconceptions

NAMES = ["0042", "=1+1", "-2+3", "1-2", "@home", "Smith, John", "Ünal", '=HYPERLINK("x","Note 1")']


def graded(passed, lesson="04", file="x.ipynb", hint="Look again."):
    verdicts = {f"{lesson}.{k}": Verdict(ok, "a number", "yours", hint) for k, ok in enumerate(passed, 1)}
    verdicts[f"{lesson}.3"] = Verdict(False, "more", "not tried yet", tried=False)
    return Graded(lesson, file, verdicts)


@pytest.fixture
def book(tmp_path):
    book = Gradebook(tmp_path)
    for name in NAMES:
        book.add(Marks(name, name, books=[graded([True, False])]))
    return book


def rows(path):
    with open(path, newline="", encoding="utf-8") as file:
        return list(csv.DictReader(file))


def test_the_book_goes_on_after_a_stop(book):
    file = book.folder / FILE
    file.write_bytes(file.read_bytes()[:-20])  # killed while it wrote the last line
    again = Gradebook(book.folder)
    assert {one.name for one in again} == set(NAMES[:-1])
    again.add(Marks(NAMES[-1], NAMES[-1], books=[graded([True, False])]))
    assert list(Gradebook(book.folder)) == list(book)


def test_a_book_that_an_earlier_version_has_begun_goes_on(tmp_path):
    line = (
        '{"student": "ann", "name": "Ann", "number": "1", "platform": "", "digest": "d", "books": [{"lesson": "04", '
        '"file": "04.ipynb", "verdicts": {"04.1": {"passed": true, "expected": "8", "yours": "8", "hint": "", '
        '"tried": true}}, "notes": [], "digest": "d"}], "notes": []}\n'
    )
    (tmp_path / "book.jsonl").write_text(line, encoding="utf-8")
    (ann,) = Gradebook(tmp_path)
    assert ann.points(["04"]) == 1 and ann.knows("d")


def test_one_student_graded_again_changes_one_line(book):
    write(book)
    before = rows(book.folder / "points.csv")
    again = Gradebook(book.folder)
    again.add(Marks("0042", "0042", books=[graded([True, True])]))
    write(again)
    after = rows(book.folder / "points.csv")
    changed = [(old, new) for old, new in zip(before, after, strict=True) if old != new]
    assert len(changed) == 1 and [one["points"] for one in changed[0]] == ["1", "2"]


def test_a_later_lesson_keeps_the_earlier_ones(tmp_path):
    book = Gradebook(tmp_path)
    book.add(Marks("ann", "ann", digest="first", books=[graded([True, True])]))
    book.add(Marks("ann", "ann", digest="second", books=[graded([True, False], "05")]))
    (one,) = book
    assert one.points(["04", "05"]) == 3 and one.knows("second")
    book.add(Marks("ann", "ann", digest="third", books=[graded([False, False])]))
    (one,) = Gradebook(tmp_path)
    assert one.points(["04", "05"]) == 1


def test_the_best_of_several_notebooks_counts():
    marks = Marks("ann", "ann", books=[graded([True, True], file="a"), graded([True, False], file="b")])
    assert marks.points(["04"]) == 2 and marks.remarks == ["of several notebooks for lesson 04 the best one counts: a"]
    marks.books.append(graded([True], "05"))
    assert marks.points(["04", "05"]) == 3 and marks.points(["05"]) == 1


def test_in_the_spreadsheet_names_and_numbers_stay_text(book):
    write(book)
    with zipfile.ZipFile(book.folder / "grades.xlsx") as archive:
        strings = re.findall(r"<t[^>]*>(.*?)</t>", archive.read("xl/sharedStrings.xml").decode("utf-8"))
        sheet = archive.read("xl/worksheets/sheet1.xml").decode("utf-8")
    assert set(NAMES) <= {html.unescape(text) for text in strings} and "<f>" not in sheet
    first = re.findall(r'<c r="A\d+"[^>]* t="(\w+)"', sheet)
    assert first == ["s"] * (1 + len(NAMES))


def test_programs_read_every_name_as_it_was(book):
    write(book)
    assert {one["student"] for one in rows(book.folder / "grades.csv")} == set(NAMES)
    (line, *_) = [one for one in rows(book.folder / "grades.csv") if one["student"] == "0042"]
    assert (line["exercise"], line["counts"], line["passed"], line["tried"]) == ("04.1", "1", "1", "1")


def test_canvas_and_moodle_get_the_columns_that_they_import(tmp_path):
    book = Gradebook(tmp_path)
    book.add(Marks("muellerjoerg", "muellerjoerg", "12345", "canvas", books=[graded([True, True])]))
    book.add(Marks("Ann_4711_…", "Ann", "4711", "moodle", books=[graded([True, False])]))
    book.add(Marks("Ben_4712_…", "Ben", "4712", "moodle", notes=["a PDF"]))
    write(book)
    points, one = rows(tmp_path / "canvas.csv")
    assert list(one) == ["Student", "ID", "Section", "minilayup 04 hogwild"]
    assert points["minilayup 04 hogwild"] == one["minilayup 04 hogwild"] == "2" and one["ID"] == "12345"
    one, without = rows(tmp_path / "moodle.csv")
    assert without["Grade"] == ""  # to be given by hand, as in Canvas
    assert (one["Identifier"], one["Grade"]) == ("Participant 4711", "1") and "Last modified (grade)" in one


def test_a_platform_gets_its_own_numbers_whatever_the_roster_says(tmp_path):
    book = Gradebook(tmp_path)
    book.add(Marks("Ann_4711_…", "Ann", "4711", "moodle", books=[graded([True, False])]))
    write(book, Enrolled([Entry("Ann", "0042", {})]))
    assert [one["Identifier"] for one in rows(tmp_path / "moodle.csv")] == ["Participant 4711"]
    assert [one["number"] for one in rows(tmp_path / "points.csv")] == ["0042"]


def test_a_notebook_that_came_by_mail_joins_those_from_the_platform(tmp_path):
    book = Gradebook(tmp_path)
    book.add(Marks("smithjohn_102", "smithjohn", "102", "canvas", books=[graded([True, False])]))
    book.add(Marks("Smith, John", "Smith, John", books=[graded([True, True], file="by_mail.ipynb")]))
    write(book, Enrolled([Entry("Smith, John", "102", {})]))
    (one,) = rows(tmp_path / "points.csv")
    assert one["points"] == "2" and "by_mail.ipynb" in one["remarks"]
    _, one = rows(tmp_path / "canvas.csv")
    assert (one["ID"], one["minilayup 04 hogwild"]) == ("102", "2")


@pytest.mark.parametrize("name", ["Müller, Jörg", "Jörg Müller"])
def test_a_list_of_names_finds_who_has_handed_in_on_canvas(name):
    enrolled = Enrolled([Entry(name, "0042", {"name": name}), Entry("Smith, John", "0043", {})])
    found = enrolled.find(Marks("müllerjörg_12345", "müllerjörg", "12345", "canvas"))
    assert found and found.number == "0042"


def test_misconceptions_are_counted_by_their_hint():
    marks = [Marks(str(k), str(k), books=[graded([False, True], hint=f"Not {k}: too many.")]) for k in range(3)]
    marks.append(Marks("x", "x", books=[graded([False, False], hint="Compute it.")]))
    first, *others = misconceptions(marks)
    assert (first.exercise, first.hint, first.students, first.tried) == ("04.1", "Not 0: too many.", 3, 4)
    assert [(one.exercise, one.students) for one in others] == [("04.1", 1), ("04.2", 1)]


def test_the_highest_bar_keeps_its_label_below_the_title(book):
    write(book)
    page = (book.folder / "class.html").read_text("utf-8").partition("</figure>")[0]
    height = {text: float(y) for y, text in re.findall(r'<text[^>]* y="([\d.]+)"[^>]*>([^<]+)', page)}
    letters = 10  # high
    assert height[str(len(NAMES))] > height["Students by their points"] + letters


def test_feedback_says_the_sum_and_nothing_of_optional_exercises_that_were_not_tried(book):
    write(book)
    text = (book.folder / "feedback" / "0042" / "feedback.txt").read_text("utf-8")
    assert text.startswith("0042: 1 of 2 points") and "04.1" in text and "04.3" not in text
    page = (book.folder / "class.html").read_text("utf-8")
    assert "Look again." in page and not any(html.escape(name) in page for name in ("0042", "Smith"))
