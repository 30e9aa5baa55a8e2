"""Tests for matches.csv, in which the instructor resolves and corrects matches."""

import pytest

from tests.course.grading.harness import KEY, solve

ROSTER = "name,number\nAnna Berg,0042\nJohn Smith,7003\nJohn Smith,7004\n"


def list_points(course):
    return [points for _, points in course.points()]


@pytest.mark.parametrize("answer", ["7004", "John Smith (7004)", "smith, john 7004", " 7004.0 "])
def test_canvas_decision_lasts_for_the_term(course, answer):
    course.put("04/smithjohn_377_9001_a.ipynb", 1)
    course.grade("04", roster=ROSTER, exit_code=1)
    course.answer({"Canvas ID 377": answer})
    course.grade("04")
    course.put("05/neujohn_377_9002_a.ipynb", solve(2, "05"))
    course.grade("05")
    assert list_points(course) == ["0", "0", "3"]


def test_decision_on_a_misspelling_lasts_for_the_term(course):
    course.put("04/Ana Berk_71_assignsubmission_file/a.ipynb", 1)
    course.grade("04", "--lesson", "04", roster=ROSTER, exit_code=1)
    course.answer({"Ana Berk": "42"})
    course.grade("04", "--lesson", "04")
    course.put("05/Ana Berk_81_assignsubmission_file/a.ipynb", solve(2, "05"))
    course.grade("05", "--lesson", "05")
    assert list_points(course) == ["3", "0", "0"]
    assert course.moodle() == {"81": "2"}


@pytest.mark.parametrize("name", ["John Smith", "J. Smith"])
def test_decision_between_namesakes_applies_to_these_files_only(course, name):
    course.put(f"04/{name}/a.ipynb", 1)
    course.grade("04", roster=ROSTER, exit_code=1)
    course.answer({name: "7003"})
    course.grade("04")
    course.put(f"05/{name}/a.ipynb", solve(2, "05"))
    course.grade("05", exit_code=1)
    assert list_points(course) == ["0", "1", "0", ""]
    assert f"Still not graded from earlier runs (1): {name} in ../05" in course.grade("04")


@pytest.mark.parametrize("file", ["smithjohn_377_9001_a.ipynb", "John Smith/a.ipynb", "Jon Smyth/a.ipynb"])
def test_correcting_a_decision_moves_the_points(course, file):
    course.put(f"in/{file}", 2)
    course.grade("in", roster=ROSTER, exit_code=1)
    for answer, expected in [("7003", "020"), ("7004", "002"), ("ignore", "000"), ("7003", "020")]:
        course.answer({file: answer})
        course.grade("in")
        assert list_points(course) == list(expected)


@pytest.mark.parametrize(
    "file", ["smithjohn_377_9001_a.ipynb", "John Smith_71_assignsubmission_file/a.ipynb", "Jon Smyth/a.ipynb"]
)
def test_clearing_an_answer_reopens_the_question(course, file):
    course.put(f"in/{file}", 2)
    course.grade("in", "--lesson", "04", roster=ROSTER, exit_code=1)
    course.answer({file: "7003"})
    course.grade("in", "--lesson", "04")
    course.answer({file: ""})
    for _ in range(2):
        course.grade("in", "--lesson", "04", exit_code=1)
        assert list_points(course) == ["0", "0", "0", ""]
    course.answer({file: "7004"})
    course.grade("in", "--lesson", "04")
    assert list_points(course) == ["0", "0", "2"]


@pytest.mark.parametrize("name", ["Kopie von {}.ipynb", "mine_{}.ipynb", "late/{}.ipynb"])
def test_decision_on_an_arbitrary_file_name_does_not_carry_over(course, name):
    course.put(f"04/{name.format('04_hogwild')}", 1)
    course.grade("04", roster=ROSTER, exit_code=1)
    course.answer({"04_hogwild": "Anna Berg"})
    course.grade("04")
    course.put(f"05/{name.format('05_layerwise_updates')}", solve(2, "05"))
    course.grade("05", exit_code=1)
    assert list_points(course)[0] == "1"


@pytest.mark.parametrize(
    ("submission", "student", "has_effect"),
    [
        ("Ana Berg", "ignore", False),
        ("Anna Berg", "7003", False),
        ("Canvas ID 9", "42", False),
        ("Anna Berg", "ignore", True),
    ],
)
def test_row_without_effect_gets_a_warning(course, submission, student, has_effect):
    course.put("in/Anna Berg/a.ipynb", 2)
    course.grade("in", roster=ROSTER)
    course.write_matches([{"submission": submission, "student": student}])
    assert ("line 2 of matches.csv has no effect" in course.grade("in")) != has_effect
    assert course.canvas() == {}


def test_correction_regrades_with_the_new_authors_parameters(course):
    handouts = course.export(ROSTER)
    assert handouts["John Smith 7003"] != handouts["John Smith 7004"]
    course.put("in/John Smith/a.ipynb", solve(2, handout=handouts["John Smith 7004"]))
    course.grade("in", "--key", KEY, roster=ROSTER, exit_code=1)
    for answer, expected in [("7004", "002"), ("7003", "000"), ("7004", "002")]:
        course.answer({"John Smith": answer})
        course.grade("in", "--key", KEY)
        assert list_points(course) == list(expected)


def test_automatic_match_can_be_withdrawn(course):
    course.put("in/Anna Berg/a.ipynb", 2)
    course.grade("in", roster=ROSTER)
    (row,) = course.read("files.csv")
    course.write_matches([{"submission": row["submission"], "student": "ignore"}])
    assert "Ignored (1): Anna Berg" in course.grade("in")
    assert list_points(course) == ["0", "0", "0"]
    assert [row["outcome"] for row in course.read("files.csv")] == ["ignored"]

    course.put("in/Anna Berg/notes.txt", "")
    assert "changed since your decision" in course.grade("in", exit_code=1)
    assert list_points(course) == ["0", "0", "0", ""]


def test_new_does_not_merge_with_a_similar_name(course):
    course.put("in/Li Wei/a.ipynb", 1)
    course.grade("in")
    course.put("in/Wei Li/a.ipynb", 2)
    course.grade("in", exit_code=1)
    course.answer({"Wei Li": "new"})
    course.grade("in")
    assert course.points() == [("Li Wei", "1"), ("Wei Li", "2")]


def test_merging_an_earlier_student_does_not_decide_between_namesakes(course):
    course.put("04/John Smith/a.ipynb", 1)
    course.grade("04", roster="John Smith\n")
    course.write_matches([{"submission": "John Smith", "student": "7003"}])
    course.put("05/John Smith/a.ipynb", solve(2, "05"))
    course.grade("05", roster=ROSTER, exit_code=1)
    assert list_points(course) == ["0", "1", "0", ""]


def test_renaming_the_folder_resolves_it_too(course):
    file = course.put("in/John Smith/a.ipynb", 2)
    course.grade("in", roster=ROSTER, exit_code=1)
    file.parent.rename(file.parent.with_name("John Smith 7004"))
    course.grade("in")
    assert list_points(course) == ["0", "0", "2"]
    assert course.read("matches.csv") == []


def test_reusing_the_download_path_does_not_forget_last_weeks_question(course):
    course.put_zip("submissions.zip", {"John Smith/a.ipynb": 2, "Anna Berg/a.ipynb": 1})
    course.grade("submissions.zip", roster=ROSTER, exit_code=1)
    course.put_zip("submissions.zip", {"Anna Berg/a.ipynb": solve(1, "05")})
    assert "Still not graded" in course.grade("submissions.zip")
    assert len(course.read("matches.csv")) == 1


def test_row_merges_a_renamed_student_and_keeps_the_handout(course):
    first = course.export("Anna Berg\n")["Anna Berg"]
    second = course.export("Anna Berg\n", "05", name="second")["Anna Berg"]
    course.put("04/Anna Berg/a.ipynb", solve(1, handout=first))
    course.grade("04", "--key", KEY, roster="Anna Berg\n")
    course.put("05/Anna Neu/a.ipynb", solve(2, "05", handout=second))
    assert "old name under 'submission'" in course.grade("05", "--key", KEY, roster="Anna Neu\n")
    course.write_matches([{"submission": "Anna Berg", "student": "Anna Neu"}])
    course.grade("05", "--key", KEY)
    assert course.points() == [("Anna Neu", "3")]


@pytest.mark.parametrize(("answer", "message"), [("7005", "no student"), ("John Smith", "several students")])
def test_answer_that_names_no_single_student_is_explained(course, answer, message):
    course.put("in/smithjohn_377_9001_a.ipynb", 1)
    course.grade("in", roster=ROSTER, exit_code=1)
    course.answer({"377": answer})
    assert f"line 2 of matches.csv says '{answer}', which matches {message}" in course.grade("in", exit_code=1)
    assert [row["student"] for row in course.read("matches.csv")] == [answer]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_file_saved_by_a_spreadsheet_is_read_and_keeps_comments(course, encoding):
    course.put("in/Jörg Müler/a.ipynb", 1)
    course.put("in/=Zoe/a.ipynb", 2)
    course.grade("in", roster=ROSTER, exit_code=1)
    text = "Submission;Student;my comment\r\nJörg Müler;42;asked by email\r\n;;\r\n'=Zoe;NEW;\r\n"
    course.put("grades/matches.csv", text.encode(encoding))
    course.put("in/Someone Else/a.ipynb", 2)
    course.grade("in", exit_code=1)
    assert list_points(course) == ["1", "0", "0", "2", ""]
    assert [row["my comment"] for row in course.read("matches.csv")] == ["asked by email", "", ""]


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16", "utf-16-le"])
def test_file_in_another_encoding_stops_the_run_and_changes_nothing(course, encoding):
    course.put("in/Jörg Müler/a.ipynb", 1)
    course.grade("in", roster=ROSTER, exit_code=1)
    course.put("grades/matches.csv", "submission,student\nJörg Müler,42\n".encode(encoding))
    before = {file: file.read_bytes() for file in course.out.glob("*.*")}
    assert "matches.csv' is not a UTF-8 text file. Save it as 'CSV UTF-8'" in course.grade("in", exit_code=2)
    assert {file: file.read_bytes() for file in course.out.glob("*.*")} == before


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("submission,student\nZoe,7003\nZoe,7004\n", "Lines 2 and 3"),
        ("submission,student\nZoe,Berg, Anna\n", "more cells"),
        ("Zoe,7003\n", "no header"),
    ],
)
def test_unusable_file_is_rejected_and_left_unchanged(course, text, message):
    course.put("in/Zoe/a.ipynb", 1)
    file = course.put("grades/matches.csv", text)
    assert message in course.grade("in", roster=ROSTER, exit_code=2)
    assert list(course.out.iterdir()) == [file]
    assert file.read_text("utf-8") == text
