"""Tests for the grade book and the tables, statistics and feedback generated from it."""

import csv
import html
import re
import zipfile

import pytest

from minilayup.course.exercise import Verdict
from minilayup.course.grading.enrollment import Enrollment
from minilayup.course.grading.gradebook import FILE, Gradebook
from minilayup.course.grading.records import MISMATCH_NOTE, GradedNotebook, StudentRecord
from minilayup.course.grading.report import write_tables
from minilayup.course.grading.roster import Entry
from minilayup.course.grading.statistics import count_misconceptions
from tests.course.grading.harness import load_results, write_reports

NAMES = ["0042", "=1+1", "-2+3", "1-2", "@home", "Smith, John", "Ünal", '=HYPERLINK("x","Note 1")']


def make_result(passed, lesson="04", file="x.ipynb", hint="Look again."):
    verdicts = {f"{lesson}.{k}": Verdict(ok, "a number", "yours", hint) for k, ok in enumerate(passed, 1)}
    verdicts[f"{lesson}.3"] = Verdict(False, "more", "not tried yet", tried=False)
    return GradedNotebook(lesson, file, verdicts)


@pytest.fixture
def book(tmp_path):
    book = Gradebook(tmp_path)
    for name in NAMES:
        book.add(StudentRecord(name, name, books=[make_result([True, False])]))
    return book


def read_rows(path):
    with open(path, newline="", encoding="utf-8") as file:
        return list(csv.DictReader(file))


def test_grade_book_recovers_from_truncated_line(book):
    file = book.folder / FILE
    file.write_bytes(file.read_bytes()[:-20])  # Simulate a kill during the last write.
    reopened = Gradebook(book.folder)
    assert {record.name for record in reopened} == set(NAMES[:-1])
    reopened.add(StudentRecord(NAMES[-1], NAMES[-1], books=[make_result([True, False])]))
    assert list(Gradebook(book.folder)) == list(book)


def test_grade_book_of_earlier_release_loads(tmp_path):
    line = (
        '{"student": "ann", "name": "Ann", "number": "1", "platform": "", "digest": "d", "books": [{"lesson": "04", '
        '"file": "04.ipynb", "verdicts": {"04.1": {"passed": true, "expected": "8", "yours": "8", "hint": "", '
        '"tried": true}}, "notes": [], "digest": "d"}], "notes": []}\n'
    )
    (tmp_path / "book.jsonl").write_text(line, encoding="utf-8")
    (ann,) = Gradebook(tmp_path)
    assert ann.points(["04"]) == 1
    assert ann.has_digest("d")


def test_regrading_one_student_changes_one_row(book):
    write_tables(book.folder, load_results(book))
    before = read_rows(book.folder / "points.csv")
    reopened = Gradebook(book.folder)
    reopened.add(StudentRecord("0042", "0042", books=[make_result([True, True])]))
    write_tables(book.folder, load_results(reopened))
    after = read_rows(book.folder / "points.csv")
    changed = [(old, new) for old, new in zip(before, after, strict=True) if old != new]
    assert len(changed) == 1
    assert [row["points"] for row in changed[0]] == ["1", "2"]


def test_new_result_keeps_other_lessons_and_lowers_points_only_on_request(tmp_path):
    book = Gradebook(tmp_path)
    book.add(StudentRecord("ann", "ann", digest="first", books=[make_result([True, True])]))
    book.add(StudentRecord("ann", "ann", digest="second", books=[make_result([True, False], "05")]))
    (record,) = book
    assert record.points(["04", "05"]) == 3
    assert record.has_digest("second")
    book.add(StudentRecord("ann", "ann", digest="third", books=[make_result([False, False])]))
    (record,) = Gradebook(tmp_path)
    assert record.points(["04", "05"]) == 3
    book.add(StudentRecord("ann", "ann", digest="third", books=[make_result([False, False])]), may_lower=True)
    (record,) = Gradebook(tmp_path)
    assert record.points(["04", "05"]) == 1


def test_best_notebook_counts():
    record = StudentRecord(
        "ann", "ann", books=[make_result([True, True], file="a"), make_result([True, False], file="b")]
    )
    assert record.points(["04"]) == 2
    (remark,) = record.remarks
    assert "lesson 04" in remark
    assert remark.endswith("counts: a")
    record.books.append(make_result([True], "05"))
    assert record.points(["04", "05"]) == 3
    assert record.points(["05"]) == 1


def test_spreadsheet_stores_names_as_text(book):
    write_tables(book.folder, load_results(book))
    with zipfile.ZipFile(book.folder / "grades.xlsx") as archive:
        strings = re.findall(r"<t[^>]*>(.*?)</t>", archive.read("xl/sharedStrings.xml").decode("utf-8"))
        sheet = archive.read("xl/worksheets/sheet1.xml").decode("utf-8")
    assert set(NAMES) <= {html.unescape(text) for text in strings}
    assert "<f>" not in sheet
    first = re.findall(r'<c r="A\d+"[^>]* t="(\w+)"', sheet)
    assert first == ["s"] * (1 + len(NAMES))


def test_csv_preserves_names_and_escapes_formulas(book):
    write_tables(book.folder, load_results(book))
    expected = {f"'{name}" if name[0] in "=+-@" else name for name in NAMES}
    assert {row["name"] for row in read_rows(book.folder / "grades.csv")} == expected
    (line, *_) = [row for row in read_rows(book.folder / "grades.csv") if row["student"] == "0042"]
    assert (line["exercise"], line["counts"], line["passed"], line["tried"]) == ("04.1", "1", "1", "1")


def test_import_files_have_canvas_and_moodle_columns(tmp_path):
    book = Gradebook(tmp_path)
    book.add(StudentRecord("muellerjoerg", "muellerjoerg", "12345", "canvas", books=[make_result([True, True])]))
    book.add(StudentRecord("Ann_4711_…", "Ann", "4711", "moodle", books=[make_result([True, False])]))
    book.add(StudentRecord("Ben_4712_…", "Ben", "4712", "moodle", notes=["a PDF"]))
    write_reports(book)
    points, row = read_rows(tmp_path / "canvas" / "04.csv")
    assert list(row) == ["Student", "ID", "Section", "minilayup 04 hogwild"]
    assert points["minilayup 04 hogwild"] == row["minilayup 04 hogwild"] == "2"
    assert row["ID"] == "12345"
    row, ungraded = read_rows(tmp_path / "moodle.csv")
    assert ungraded["Grade"] == ""  # The instructor enters this grade manually, as in Canvas.
    assert (row["Identifier"], row["Grade"]) == ("Participant 4711", "1")
    assert "Last modified (grade)" in row


def test_import_file_uses_platform_ids_instead_of_roster_numbers(tmp_path):
    book = Gradebook(tmp_path)
    book.add(StudentRecord("Ann_4711_…", "Ann", "4711", "moodle", books=[make_result([True, False])]))
    write_reports(book, [Entry("Ann", "0042", {})])
    assert [row["Identifier"] for row in read_rows(tmp_path / "moodle.csv")] == ["Participant 4711"]
    assert [row["number"] for row in read_rows(tmp_path / "points.csv")] == ["0042"]


def test_emailed_notebook_merges_with_platform_submission(tmp_path):
    book = Gradebook(tmp_path)
    book.add(StudentRecord("smithjohn_102", "smithjohn", "102", "canvas", books=[make_result([True, False])]))
    book.add(StudentRecord("Smith, John", "Smith, John", books=[make_result([True, True], file="by_mail.ipynb")]))
    write_reports(book, [Entry("Smith, John", "102", {})])
    (row,) = read_rows(tmp_path / "points.csv")
    assert row["points"] == "2"
    assert "by_mail.ipynb" in row["remarks"]
    _, row = read_rows(tmp_path / "canvas" / "04.csv")
    assert (row["ID"], row["minilayup 04 hogwild"]) == ("102", "2")


@pytest.mark.parametrize("name", ["Müller, Jörg", "Jörg Müller"])
def test_roster_name_matches_canvas_file_name(name):
    enrollment = Enrollment([Entry(name, "0042", {"name": name}), Entry("Smith, John", "0043", {})])
    assert [student.number for student in enrollment.names.find("müllerjörg")] == ["0042"]


def test_misconceptions_are_grouped_by_hint():
    records = [
        StudentRecord(str(k), str(k), books=[make_result([False, True], hint=f"Not {k}: too many.")]) for k in range(3)
    ]
    records.append(StudentRecord("x", "x", books=[make_result([False, False], hint="Compute it.")]))
    first, *others = count_misconceptions(records)
    assert (first.exercise, first.hint, first.students, first.tried) == ("04.1", "Not 0: too many.", 3, 4)
    assert [(other.exercise, other.students) for other in others] == [("04.1", 1), ("04.2", 1)]


def test_tallest_bar_label_stays_below_title(book):
    write_reports(book)
    page = (book.folder / "class.html").read_text("utf-8").partition("</figure>")[0]
    height = {text: float(y) for y, text in re.findall(r'<text[^>]* y="([\d.]+)"[^>]*>([^<]+)', page)}
    font_height = 10
    assert height[str(len(NAMES))] > height["Number of students by total points"] + font_height


def test_feedback_shows_total_and_omits_unattempted_optional_exercises(book):
    write_reports(book)
    text = (book.folder / "feedback" / "0042" / "feedback.txt").read_text("utf-8")
    assert text.startswith("0042: 1 of 2 points")
    assert "04.1" in text
    assert "04.3" not in text
    page = (book.folder / "class.html").read_text("utf-8")
    assert "Look again." in page
    assert not any(html.escape(name) in page for name in ("0042", "Smith"))


@pytest.mark.parametrize(
    ("note", "expected"),
    [
        (MISMATCH_NOTE.format(lesson="04"), True),
        ("lesson 04 asks with other numbers than this student was given", True),
        ("the cell starting with “x” failed: ValueError: asks with other numbers", False),
    ],
    ids=["current", "earlier release", "unrelated"],
)
def test_stored_parameter_mismatch_is_recognized(tmp_path, note, expected):
    Gradebook(tmp_path).add(StudentRecord("ann", "ann", books=[GradedNotebook("04", "x.ipynb", {}, notes=[note])]))
    (record,) = Gradebook(tmp_path)
    assert record.has_parameter_mismatch() is expected
