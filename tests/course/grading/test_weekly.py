"""Tests for the files and warnings of one week in a grade book that covers the term."""

import string
import zipfile

import nbformat
import pytest

from minilayup.course.exercise import Verdict
from minilayup.course.grading.judge import Judgment
from minilayup.course.grading.notebook import SEED_VERSION_KEY
from minilayup.course.grading.parameters import derive_parameters
from tests.course.grading.harness import CANVAS_ROSTER, KEY, make_notebook, make_worksheet, solve


def read_feedback_zip(course, lesson):
    with zipfile.ZipFile(course.out / "canvas" / f"{lesson}.zip") as archive:
        notebooks = {name: nbformat.reads(archive.read(name).decode(), 4) for name in archive.namelist()}
    for notebook in notebooks.values():
        nbformat.validate(notebook)
    return {name: notebook.cells[0].source for name, notebook in notebooks.items()}


def test_canvas_import_of_a_lesson_has_no_other_column_and_no_empty_cell(course):
    course.put("week1/berganna_101_9001_a.ipynb", 1)
    course.put("week2/smithjohn_102_9002_a.ipynb", solve(2, "07"))
    course.put("week2/berganna_101_9003_a.pdf", "%PDF")
    course.grade("week1", "--lesson", "04", roster=CANVAS_ROSTER)
    output = course.grade("week2", "--lesson", "07")

    _, *rows = course.read("canvas/07.csv")
    assert [list(row.values())[1:] for row in rows] == [["102", "", "2"]]
    assert list(rows[0]) == ["Student", "ID", "Section", "minilayup 07 pd_asgd"]
    assert [row["ID"] for row in course.read("canvas/04.csv")] == ["", "101"]
    assert str(course.out / "canvas" / "07.csv") in output
    assert "04.csv" not in output
    assert not (course.out / "canvas.csv").exists()  # Importing it would clear grades of other weeks.
    assert "berganna_101" in output.partition("Not in the zip")[2]


def test_canvas_zip_returns_the_lessons_feedback_under_each_download_name(course):
    course.put("week1/berganna_101_9001_04_hogwild.ipynb", 1)
    course.put("week1/smithjohn_LATE_102_9002_my work (1).ipynb", 2)
    course.put("week2/berganna_101_9003_07_pd_asgd.ipynb", solve(0, "07"))
    course.grade("week1", "--lesson", "04", roster=CANVAS_ROSTER)
    course.grade("week2", "--lesson", "07")

    first = read_feedback_zip(course, "04")
    assert "Berg, Anna: 1 of 2 points" in first.pop("berganna_101_9001_04_hogwild.ipynb")
    assert "Smith, John: 2 of 2 points" in first.pop("smithjohn_LATE_102_9002_my work (1).ipynb")
    assert not first
    ((name, text),) = read_feedback_zip(course, "07").items()
    assert name == "berganna_101_9003_07_pd_asgd.ipynb"
    assert "04" not in text
    assert all(line.startswith("    ") for line in text.splitlines() if line)  # Markdown shows it verbatim.


@pytest.mark.parametrize("suffix", [" - Colab.pdf", ".html"])
def test_canvas_zip_returns_no_notebook_under_the_name_of_a_printout(course, suffix):
    course.put("in/berganna_101_9001_a.ipynb", 1)
    course.put(f"in/berganna_101_9002_a.ipynb{suffix}", "A printout")
    course.put(f"in/smithjohn_102_9003_a.ipynb{suffix}", "A printout")
    output = course.grade("in", roster=CANVAS_ROSTER)
    assert list(read_feedback_zip(course, "04")) == ["berganna_101_9001_a.ipynb"]
    assert "on Canvas (1): smithjohn_102\n" in output


@pytest.mark.parametrize("order", [("download", "late"), ("late", "download")])
def test_author_who_is_not_in_the_canvas_zip_is_listed(course, order):
    course.put("download/berganna_101_9001_a.ipynb", 1)
    course.put("late/Berg, Anna/a.ipynb", 2)
    course.put("late/Smith, John/a.ipynb", 2)
    course.put("week2/smithjohn_102_9002_a.ipynb", solve(1, "07"))
    outputs = [course.grade(name, roster=CANVAS_ROSTER) for name in (*order, "week2")]
    assert "on Canvas (1): Smith, John\n" in outputs[1]
    assert "Not in the zip" not in outputs[2]
    assert "2 of 2 points" in read_feedback_zip(course, "04")["berganna_101_9001_a.ipynb"]


def test_long_list_of_authors_without_feedback_is_complete(course):
    labels = [f"student{letter}_{ord(letter)}" for letter in string.ascii_lowercase]
    for label in labels:
        course.put(f"in/{label}_9001_a.pdf", "%PDF")
    assert "; ".join(labels) in course.grade("in").partition("Not in the zip")[2]


def test_column_named_canvas_id_tells_namesakes_apart(course):
    course.put("in/smithjohn_102_9002_a.ipynb", 1)
    course.put("in/smithjohn_103_9003_a.ipynb", 2)
    course.grade("in", roster="name,Canvas ID\nAnna Berg,\nJohn Smith,102\nJohn Smith,103\nJohn Smith,103\nTotal,3\n")
    assert course.canvas() == {"102": "1", "103": "2"}
    assert course.points() == [("Anna Berg", "0"), ("John Smith", "1"), ("John Smith", "2")]


def test_moodle_feedback_of_a_lesson_has_its_participant_number_points_and_remarks(course):
    course.put("week1/Anna Berg_71_assignsubmission_file/a.pdf", "%PDF")
    course.put("week1/Eva Novak_72_assignsubmission_file/a.ipynb", 2)
    course.put("week2/Anna Berg_81_assignsubmission_file/a.ipynb", solve(1, "07"))
    course.grade("week1", "--lesson", "04")
    course.grade("week2", "--lesson", "07")

    (file,) = course.out.glob("feedback-07/*/feedback.txt")
    assert file.parent.name.startswith("Anna Berg_81_")
    text = file.read_text("utf-8")
    assert text.startswith("Anna Berg: 1 of 2 points")
    assert ".pdf" not in text
    assert "Lesson 04" not in text
    (file,) = course.out.glob("feedback-04/Anna Berg_71_*/feedback.txt")
    assert ".pdf" in file.read_text("utf-8")


def test_withdrawn_result_leaves_the_lessons_files(course):
    course.put("in/berganna_101_9001_a.ipynb", 1)
    course.grade("in", roster=CANVAS_ROSTER)
    course.write_matches([{"submission": "Canvas ID 101", "student": "ignore"}])
    course.grade("in")
    assert [*course.out.glob("canvas/*"), *course.out.glob("feedback-04/*")] == []


def test_key_that_enforced_the_parameters_is_missed(course):
    course.put("week1/berganna_101_9001_a.ipynb", solve(1, handout=course.export(CANVAS_ROSTER)["Berg, Anna 101"]))
    course.put("week2/berganna_101_9002_a.ipynb", solve(1, "07"))
    course.put("late/Anna Berg/a.ipynb", solve(2, handout={"parameters": {"04.1": {"lr": 0.04}}, "metadata": {}}))
    course.grade("week1", "--key", KEY, roster=CANVAS_ROSTER)
    course.grade("week2")  # This handout has the default parameters.
    assert "an earlier run enforced them" in course.grade("late", exit_code=2)
    course.put("late/Anna Berg/a.ipynb", 2)  # The public notebook, with the default parameters.
    assert "an earlier run enforced them" in course.grade("late", exit_code=2)
    course.grade("late", "--key", KEY, exit_code=1)
    assert not any(KEY.encode() in file.read_bytes() for file in course.out.rglob("*.*") if file.is_file())


@pytest.mark.parametrize("option", ["", "--numbers"])
def test_individual_handouts_are_not_graded_without_their_key(course, option):
    anna, john = course.export(CANVAS_ROSTER).values()
    course.put("in/berganna_101_9001_a.ipynb", solve(2, handout=anna, has_setup=False))
    course.put("in/smithjohn_102_9002_a.ipynb", solve(2, handout=anna | {"metadata": {}}))
    options = [option, course.put("numbers.json", "{}"), "--key", KEY] if option else []
    assert "individual handout" in course.grade("in", *options, roster=CANVAS_ROSTER, exit_code=2)
    assert not list(course.out.iterdir())

    assert anna["parameters"] != john["parameters"]
    course.grade("in", "--key", KEY, roster=CANVAS_ROSTER, exit_code=1)  # John's may be a class-wide handout.
    assert course.canvas() == {"101": "2"}


@pytest.mark.parametrize("rate", [0.04, 0.03])
def test_parameters_in_the_notebooks_count_only_if_the_class_agrees_on_them(course, rate):
    for name, lr in [("Anna Berg", 0.04), ("John Smith", rate)]:
        course.put(f"in/{name}/a.ipynb", solve(2, handout={"parameters": {"04.1": {"lr": lr}}, "metadata": {}}))
    assert ("differ between 'Anna Berg/a.ipynb' and 'John" in course.grade("in", exit_code=None)) == (rate != 0.04)
    assert course.points() == [("Anna Berg", "2"), ("John Smith", "2")] * (rate == 0.04)


@pytest.mark.parametrize(
    "number", ["7 001 002", "7\u00a0001\u00a0002", "7\u202f001\u202f002,00", "7,001,002", "7.001.002"]
)
def test_student_number_with_thousands_separators_is_the_same_number(course, number):
    plain, grouped = (f'name,number\nAnna Berg,"{written}"\n' for written in ("7001002", number))
    handouts = course.export(plain)
    assert course.export(grouped, name="grouped") == handouts
    course.put("in/7001002/a.ipynb", solve(1, handout=handouts["Anna Berg 7001002"]))
    course.grade("in", "--key", KEY, roster=grouped)
    course.grade("in", "--key", KEY, roster=plain)
    assert [(row["number"], row["points"]) for row in course.read("points.csv")] == [("7001002", "1")]


def test_handout_that_was_derived_from_a_number_with_separators_keeps_its_parameters(course):
    handout = {"parameters": derive_parameters(KEY, "7 002", "04"), "metadata": {SEED_VERSION_KEY: 2}}
    assert handout["parameters"] != derive_parameters(KEY, "7002", "04")
    course.put("in/Anna Berg 7 002/a.ipynb", solve(2, handout=handout))
    course.grade("in", "--key", KEY, roster="name,number\nAnna Berg,7 002\n")
    assert course.points() == [("Anna Berg", "2")]


def test_answer_to_an_unknown_exercise_is_reported(course):
    cells = ["answer_04_5 = 1", "def answer_04_6(): pass", "answer_04_7 = ...", "answer_04_1 = [1, null]"]
    course.put("in/Anna Berg/a.ipynb", make_notebook(*cells))
    course.grade("in")
    (row,) = course.read("points.csv")
    assert "lesson 04 has no exercise 04.5, 04.6, so" in row["remarks"]


@pytest.mark.parametrize(
    ("header", "cells", "wrong"),
    [
        ("Grade;Maximum Grade", ";1.00", "1"),
        ("Grade;Maximum grade;Group", "2.00;100.00;2", "100"),
        ("Grade;Maximum Grade", "1;2", None),  # These notebooks are of the first edition, which is worth 2 points.
        ("Grade;Maximum Grade", ";3", "3"),
        ("Grade", "1.00", None),
        ("Bewertung;Bestwertung;Zuletzt geändert", "2,00;2,50;-", "2.5"),
        ("Note;Note maximale", "1,00;2,00", None),
    ],
)
@pytest.mark.parametrize("folder", ["Anna Berg_71_assignsubmission_file", "Anna Berg"])
def test_wrong_maximum_of_a_moodle_assignment_is_named(course, header, cells, wrong, folder):
    course.put(f"in/{folder}/a.ipynb", 2)
    output = course.grade(
        "in", "--lesson", "04", roster=f"Identifier;Full name;{header}\nParticipant 71;Anna Berg;{cells}\n"
    )
    assert output.count("maximum grade is") == bool(wrong)
    assert (f"maximum grade is {wrong}, but lesson 04 is worth 2 points" in output) == bool(wrong)
    assert course.moodle() == {"71": "2"}


@pytest.mark.parametrize("maximum", [2, 5])  # The first edition of lesson 04 has 2 points, and lesson 07 has 3.
def test_maximum_includes_a_selected_lesson_that_nobody_has_submitted(course, maximum):
    course.put("in/Anna Berg_71_assignsubmission_file/a.ipynb", 2)
    roster = f"Identifier,Full name,Grade,Maximum Grade\nParticipant 71,Anna Berg,,{maximum}\n"
    output = course.grade("in", "--lesson", "04", "--lesson", "07", roster=roster)
    assert ("maximum grade is" in output) == ("lesson 04 plus 07 is worth 5 points" in output) == (maximum != 5)
    assert course.moodle() == {"71": "2"}


@pytest.mark.parametrize("uploader", ["Anna Berg_71", "John Smith_72"])
def test_notebook_of_another_week_raises_no_moodle_grade(course, uploader):
    course.put("in/Anna Berg_71_assignsubmission_file/a.ipynb", 1)
    course.put(f"in/{uploader}_assignsubmission_file/b.ipynb", solve(2, "07"))
    assert "Pass --lesson" in course.grade("in", exit_code=2)
    assert not list(course.out.iterdir())
    course.grade("in", "--lesson", "04")
    assert {number: grade for number, grade in course.moodle().items() if grade} == {"71": "1"}


@pytest.mark.parametrize("notes", [["a cell failed: ZeroDivisionError"], []], ids=["failed cell", "untouched"])
def test_answer_whose_cell_has_failed_is_not_called_unattempted(course, monkeypatch, notes):
    judgment = Judgment(dict.fromkeys(["04.1", "04.2"], Verdict(False, "an answer", "none", tried=False)), notes)
    monkeypatch.setattr("minilayup.course.grading.runner.judge", lambda *arguments, **options: judgment)
    course.put("in/Anna Berg/a.ipynb", make_notebook("answer_04_1 = 1"))
    course.grade("in")
    [feedback] = (file.read_text("utf-8") for file in course.out.glob("feedback/*/feedback.txt"))
    assert ("Not attempted" in feedback) == (not notes)
    assert all(note in feedback.partition("A remark above")[0] for note in notes)


@pytest.mark.parametrize(
    ("text", "is_kept"),
    [
        ('Student,ID,Section,minilayup 04 hogwild\r\nPoints Possible,,,2\r\n"Berg, Anna",101,,\r\n', False),
        ("Student,ID,Section\r\nPoints Possible,,\r\nberganna,101,\r\n", False),
        (CANVAS_ROSTER, True),
        ('Student,ID,Section\r\nPoints Possible,,\r\n"Berg, Anna",101,A\r\n', True),
        ('Student,ID,Section,minilayup 04 hogwild (77)\r\nPoints Possible,,,2\r\n"Berg, Anna",101,,1\r\n', True),
        ('Student,ID,Section,minilayup 04 hogwild\r\nPoints Possible,,,2\r\n"Berg, Anna",101,,1.5\r\n', True),
    ],
)
def test_canvas_csv_is_removed_only_if_the_grader_wrote_it(course, text, is_kept):
    file = course.put("grades/canvas.csv", text)
    course.put("in/berganna_101_9001_a.ipynb", 1)
    course.grade("in", *["--roster", file] * is_kept)
    assert (file.read_bytes() if file.exists() else None) == (text.encode() if is_kept else None)


@pytest.mark.parametrize(("header", "seed"), [("Identifier", "Participant 71"), ("Identifiant", "Anna Berg")])
def test_earlier_handout_from_a_reordered_worksheet_keeps_its_parameters(course, header, seed):
    handout = {"parameters": derive_parameters(KEY, seed, "04"), "metadata": {SEED_VERSION_KEY: 2}}
    assert handout["parameters"] != derive_parameters(KEY, "anna@example.org", "04")
    course.put("in/Anna Berg_71_assignsubmission_file/a.ipynb", solve(2, handout=handout))
    roster = f"Full name,{header},Adresse\nAnna Berg,Participant 71,anna@example.org\n"
    course.grade("in", "--lesson", "04", "--key", KEY, roster=roster)
    assert course.moodle() == {"71": "2"}


def test_moodle_download_needs_its_lesson(course):
    course.put("week1/Nia Evans_101_assignsubmission_file/a.ipynb", 1)
    course.put("week2/Nia Evans_201_assignsubmission_file/a.ipynb", 1)
    course.grade("week1", "--lesson", "04", roster=make_worksheet((101, "Nia Evans", "nia@example.org")))
    before = {file: file.read_bytes() for file in course.out.rglob("*.*")}
    worksheet = make_worksheet((201, "Nia Evans", "nia@example.org"))
    assert "Pass --lesson" in course.grade("week2", roster=worksheet, exit_code=2)
    assert {file: file.read_bytes() for file in course.out.rglob("*.*")} == before

    course.grade("week2", "--lesson", "07", roster=worksheet)
    assert course.moodle("moodle/04.csv") == {"101": "1"}
    assert not any(course.moodle().values())
    assert [folder.name for folder in course.out.glob("feedback-04/*")] == ["Nia Evans_101_assignsubmission_file_"]


@pytest.mark.parametrize(
    ("file", "remark"), [("a.ipynb", "lesson 04 is not being graded"), ("a.pdf", "a.pdf"), ("", "nothing was handed")]
)
def test_moodle_student_without_this_weeks_notebook_gets_feedback(course, file, remark):
    (course.folder / "in/Nia Evans_201_assignsubmission_file").mkdir(parents=True)
    if file:
        course.put(f"in/Nia Evans_201_assignsubmission_file/{file}", 1 if file == "a.ipynb" else "%PDF")
    for _ in ("the only upload", "the full download"):
        course.grade("in", "--lesson", "07")
        feedback = course.out / "feedback-07/Nia Evans_201_assignsubmission_file_/feedback.txt"
        assert remark in feedback.read_text("utf-8")
        course.put("in/Wei Li_202_assignsubmission_file/a.ipynb", solve(2, "07"))
    assert course.moodle("moodle/07.csv") == {"201": "", "202": "2"}


def test_mistaken_lesson_leaves_no_trace_after_the_right_one(course):
    course.put("in/Nia Evans_201_assignsubmission_file/a.ipynb", 1)
    for lesson in ("04", "07", "04"):
        course.grade("in", "--lesson", lesson)
    assert course.moodle() == {"201": "1"}
    assert not list(course.out.glob("feedback-07/*"))
