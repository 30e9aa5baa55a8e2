"""Tests for matching submissions to students across rosters, platforms and weeks."""

import unicodedata

import pytest

from minilayup.course.grading.parameters import derive_parameters
from tests.course.grading.harness import CANVAS_ROSTER, KEY, judge_without_kernel, make_worksheet, solve

NAMESAKES = "name,number\nAnna Berg,7001\nJohn Smith,7003\nJohn Smith,7004\n"
ANNA = ("Anna Berg", "anna@example.org")
JOHN = ("John Smith", "john@example.org")
OTHER_JOHN = ("John Smith", "js@example.org")


def moodle_file(folder, name, number):
    return f"{folder}/{name}_{number}_assignsubmission_file/work.ipynb"


@pytest.mark.parametrize(
    ("listed", "file"),
    [
        ("Jan van der Meer", "vandermeerjan_102_9001_a.ipynb"),
        ("Jan van der Meer", "meerjanvander_102_9001_a.ipynb"),
        ("Ana García López", "garcíalópezana_LATE_102_9001_a.ipynb"),
        ("Ana García López", "garcialopezana_102_9001_a.ipynb"),
        ("Ana García López", unicodedata.normalize("NFD", "García López, Ana/a.ipynb")),
        ("Seán O'Neil-Ward", "oneilwardseán_102_9001_a.ipynb"),
        ("Müller, Jörg", "Joerg Mueller/a.ipynb"),
        ("Łukasz Wróbel", "04_hogwild_lukasz_wrobel.ipynb"),
        ("李小龙", "李 小龙_71_assignsubmission_file/a.ipynb"),
        ("Anna Berg", "hw4_anna.berg_final (1).ipynb"),
        ("Anna Berg", "Anna Berg 7001/a.ipynb"),
        ("Anna Berg", "anna_berg_7001_10_gpu_lab.ipynb"),
        ("Anna Berg", "berg_7001_04_hogwild.ipynb"),
        ("Anna Berg", "Kopie von anna_berg.ipynb"),
        ("Anna Berg", "B/anna_berg.ipynb"),
        ("Anna Berg", "7001/a.ipynb"),
        ("Anna Berg", "ab@example.org/a.ipynb"),
        ("Anna Berg", "ab.ipynb"),
    ],
)
def test_spellings_of_a_name_match(course, listed, file):
    course.put(f"in/{file}", 1)
    course.grade(
        "in",
        "--lesson",
        "04",
        roster=f'name,number,email\n"{listed}",7001,ab@example.org\nWei Li,7002,wl@example.org\n',
    )
    assert course.points() == [(listed, "1"), ("Wei Li", "0")]


@pytest.mark.parametrize(
    "file",
    [
        "John Smith/a.ipynb",  # A namesake.
        "smithjohn_7003_9001_a.ipynb",  # A Canvas ID that equals a student number.
        "John Smith_7003_assignsubmission_file/a.ipynb",
        "submission_7001/a.ipynb",
        "04_hogwild-5.ipynb",
        "week 5/a.ipynb",
        "Anna/a.ipynb",
        "Ann Aberg/a.ipynb",
        "Anna Berg 7003/a.ipynb",
        "Anna Berg (2)/a.ipynb",
        "Ana López García/a.ipynb",
        "Jose Ruiz/a.ipynb",  # Possibly José without the accent.
        "Group A_7001_assignsubmission_file/a.ipynb",
    ],
)
def test_doubtful_match_gets_no_grade(course, file):
    course.put(f"in/{file}", 2)
    output = course.grade(
        "in", "--lesson", "04", roster=NAMESAKES + "Ana García López,5\nJosé Ruiz,6\nJose Ruiz,7\n", exit_code=1
    )
    assert [points for _, points in course.points()] == [*"000000", ""]
    assert course.canvas() == course.moodle() == {}
    assert "Ambiguous or unknown (1)" in output
    assert [row["outcome"] for row in course.read("files.csv")] == ["unmatched"]
    assert [row["student"] for row in course.read("matches.csv")] == [""]


def test_outcome_is_printed_before_the_first_notebook_runs(course, monkeypatch):
    def judge(*arguments, **options):
        print("judging")
        return judge_without_kernel(*arguments, **options)

    monkeypatch.setattr("minilayup.course.grading.runner.judge", judge)
    course.put("in/berganna_101_9001_a.ipynb", 1)
    course.put("in/smithjohn_377_9002_a.ipynb", 1)
    before, _ = course.grade("in", roster=NAMESAKES, exit_code=1).split("judging")
    for text in (
        "3 students",
        "name from 'name', student number from 'number'",
        "Matched submissions: 1 of 2",
        "berganna_101 is Anna Berg (7001), by name",
        "Missing (2)",
        "smithjohn_377: 2 students have this name. Candidates: John Smith (7003) / John Smith (7004)",
    ):
        assert text in before


def test_namesake_who_is_not_yet_on_the_canvas_roster_gets_a_row(course):
    course.put("in/smithjohn_102_9001_a.ipynb", 1)
    course.put("in/smithjohn_377_9002_a.ipynb", 0)
    assert "Not on the roster (1): smithjohn_377" in course.grade("in", roster=CANVAS_ROSTER)
    assert course.canvas() == {"102": "1", "377": "0"}
    assert {path.name for path in (course.out / "feedback").iterdir()} >= {"smithjohn_102", "smithjohn_377"}

    course.grade("in", roster=CANVAS_ROSTER + '"Smith, John",377,js2,A\n')
    assert [(row["number"], row["remarks"]) for row in course.read("points.csv")][1:] == [("102", ""), ("377", "")]


def test_two_accounts_for_one_listed_name_are_both_doubtful(course):
    course.put("in/berganna_101_9001_a.ipynb", 1)
    course.put("in/berganna_377_9002_a.ipynb", 2)
    course.grade("in", roster=NAMESAKES, exit_code=1)
    assert course.canvas() == {}
    course.answer({"101": "7001", "377": "new"})
    course.grade("in")
    assert course.canvas() == {"101": "1", "377": "2"}
    assert course.points()[0] == ("Anna Berg", "1")
    assert course.points()[-1] == ("berganna", "2")


def test_student_numbers_are_not_participant_numbers(course):
    course.put(moodle_file("in", "Anna Berg", 1002), 1)
    course.put(moodle_file("in", "John Smith", 1003), 0)
    course.grade("in", "--lesson", "04", roster="name,number\nAnna Berg,1001\nJohn Smith,1002\n")
    assert course.points() == [("Anna Berg", "1"), ("John Smith", "0")]
    assert course.moodle() == {"1002": "1", "1003": "0"}


def test_bare_number_is_not_taken_for_a_canvas_id(course):
    course.put("late/102/a.ipynb", 1)
    course.grade("late", roster=CANVAS_ROSTER, exit_code=1)


@pytest.mark.parametrize("is_email_first", [False, True])
def test_student_who_submitted_only_by_email_is_imported_into_canvas(course, is_email_first):
    course.put("in/berganna_101_9001_a.ipynb", 1)
    course.put("late/Smith, John/04_hogwild.ipynb", 2)
    for folder in sorted(["in", "late"], reverse=is_email_first):
        course.grade(folder, roster=CANVAS_ROSTER)
    assert course.canvas() == {"101": "1", "102": "2"}


def test_student_without_platform_id_is_reported(course):
    course.put("in/berganna_101_9001_a.ipynb", 1)
    course.put("in/John Smith 7003/a.ipynb", 2)
    assert "platform's ID is unknown (1): John Smith, lesson 04" in course.grade("in", roster=NAMESAKES)


def test_moodle_term_uses_each_assignments_numbers(course):
    for lesson, numbers in {"04": (71, 72, 73), "05": (73, 71, 72)}.items():
        course.put(moodle_file(lesson, "Anna Berg", numbers[0]), solve(1, lesson))
        course.put(moodle_file(lesson, "John Smith", numbers[1]), solve(2, lesson))
        students = [(number, *student) for number, student in zip(numbers, (ANNA, JOHN, OTHER_JOHN))]
        course.grade(lesson, "--lesson", lesson, roster=make_worksheet(*students))
    assert course.moodle() == course.moodle("moodle/05.csv") == {"73": "1", "71": "2"}
    assert course.points() == [("Anna Berg", "2"), ("John Smith", "4"), ("John Smith", "0")]

    course.put("late/js@example.org/a.ipynb", 1)
    course.grade("late")
    assert course.moodle() == course.moodle("moodle/04.csv") == {"71": "1", "72": "2", "73": "1"}
    feedback = {path.parent.name: path.read_text("utf-8") for path in course.out.glob("feedback/*/*")}
    assert len(feedback) == 3
    assert feedback["John Smith_73_assignsubmission_file_"].startswith("John Smith: 1 of 4")


@pytest.mark.parametrize("is_passed_again", [False, True])
def test_last_weeks_worksheet_does_not_identify_namesakes(course, is_passed_again):
    worksheet = make_worksheet((71, *ANNA), (72, *JOHN), (73, *OTHER_JOHN))
    course.put(moodle_file("04", "John Smith", 72), 2)
    course.grade("04", "--lesson", "04", roster=worksheet)
    course.put(moodle_file("05", "John Smith", 72), solve(1, "05"))  # The other John, by coincidence.
    course.put(moodle_file("05", "Anna Berg", 71), solve(1, "05"))
    course.grade("05", "--lesson", "05", roster=worksheet if is_passed_again else None, exit_code=1)
    assert course.moodle() == {"71": "1"}


@pytest.mark.parametrize("options", [("--lesson", "04"), ("--lesson", "04", "--lesson", "05")])
def test_late_moodle_submission_for_part_of_an_assignment_keeps_its_total(course, options):
    course.put("in/Anna Berg_71_assignsubmission_file/a.ipynb", 1)
    course.put("in/Anna Berg_71_assignsubmission_file/b.ipynb", solve(2, "05"))
    course.put(moodle_file("in", "Wei Li", 73), 1)
    course.grade("in", "--lesson", "04", "--lesson", "05")
    course.put(moodle_file("late", "John Smith", 72), 1)
    course.grade("late", *options)
    assert course.moodle() == {"71": "3", "72": "1", "73": "1"}
    course.grade("in", "--lesson", "04", "--again")
    assert course.moodle() == {"71": "1", "72": "1", "73": "1"}


def test_last_weeks_notebook_does_not_count_for_this_weeks_moodle_assignment(course):
    for name, number, lesson in [("Anna Berg", 71, "04"), ("John Smith", 72, "04")]:
        course.put(moodle_file("04", name, number), solve(2, lesson))
    for name, number, lesson in [("Anna Berg", 81, "05"), ("John Smith", 82, "04")]:
        course.put(moodle_file("05", name, number), solve(1, lesson))
    course.grade("04", "--lesson", "04")
    course.grade("05", "--lesson", "05")
    assert course.moodle() == {"81": "1", "82": ""}
    assert course.points() == [("Anna Berg", "3"), ("John Smith", "2")]


def test_roster_that_arrives_later_links_to_the_graded_students(course):
    course.put("in/berganna_101_9001_a.ipynb", 1)
    course.put("in/smithjohn_102_9002_a.ipynb", 2)
    course.grade("in")
    assert "0 graded" in course.grade("in", roster="name,number\nJohn Smith,7003\nAnna Berg,7001\n")
    assert course.points() == [("John Smith", "2"), ("Anna Berg", "1")]


@pytest.mark.parametrize(
    "second",
    [
        "name,number\nAnna Neu,42\nJohn Smith,43\n",  # A new name, and a spreadsheet has dropped the zeros.
        "name,number\nAda Abel,0042\nAnna Berg,0043\nJohn Smith,0044\n",  # The numbers count the rows.
        "name,number\nAnna Berg,9001\nJohn Smith,9002\n",  # Another office's numbers.
        'Student,ID,SIS Login ID\n"Berg, Anna",43,ab\n"Smith, John",42,js\n',
    ],
)
def test_points_follow_the_student_to_a_new_roster(course, second):
    course.put("in/Anna Berg/a.ipynb", 1)
    course.put("in/John Smith/a.ipynb", 2)
    course.grade("in", roster="name,number\nAnna Berg,0042\nJohn Smith,0043\n")
    course.grade("in", roster=second)
    assert [points for name, points in course.points() if name != "Ada Abel"] == ["1", "2"]
    assert "Anna" in course.points()[-2][0]


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("name,number\nAnna Berg,7001", "name,number\nAnna Berg,7002", [("Anna Berg", "0"), ("Anna Berg", "2")]),
        ("name,number\nAnna Berg,1", "name,number\nEva Novak,1", [("Eva Novak", "0"), ("Anna Berg", "2")]),
        (
            "name,Advisor Email\nAnna Berg,a@b.c",
            "name,Advisor Email\nEva Li,a@b.c",
            [("Eva Li", "0"), ("Anna Berg", "2")],
        ),
        (
            "name,number\nAnna Berg,71",
            "name,number\nAnna Lind,71\nAnna Berg,72",
            [("Anna Lind", "2"), ("Anna Berg", "0")],
        ),
    ],
    ids=["namesake", "row number", "advisor", "former name"],
)
def test_newcomer_inherits_no_points(course, first, second, expected):
    course.put("in/Anna Berg/a.ipynb", 2)
    course.grade("in", roster=first)
    course.grade("in", roster=second)
    assert course.points() == expected


def test_own_table_with_canvas_like_headers_holds_student_numbers(course):
    course.put("in/berganna_101_9001_a.ipynb", 2)
    course.grade("in", roster="Student,ID,Section\nAnna Berg,100,A\nWei Li,101,A\n")
    assert course.points() == [("Anna Berg", "2"), ("Wei Li", "0")]


def test_part_of_a_longer_name_is_not_dropped(course):
    course.put("in/My Linh Tran/a.ipynb", 2)
    course.grade("in", roster="name\nLinh Tran\nTran Thi My Linh\n", exit_code=1)


@pytest.mark.parametrize("folder", ["Anna Berg 7001", "7001", "aberg"])
def test_later_roster_recognizes_folders_named_by_id(course, folder):
    course.put(f"in/{folder}/a.ipynb", 2)
    course.grade("in")
    course.grade("in", roster="ID,Name,Student Number,GitHub\n31,Anna Berg,7001,aberg\n32,Wei Li,7002,\n")
    assert course.points() == [("Anna Berg", "2"), ("Wei Li", "0")]


def test_namesakes_of_a_name_list_get_ids_from_a_later_roster(course):
    handout = course.export("Smith, John\nSmith, John\n")["Smith, John"]
    course.put("in/smithjohn_377_9001_a.ipynb", solve(2, handout=handout))
    course.grade("in", "--key", KEY, roster="Smith, John\nSmith, John\n", exit_code=1)
    course.grade("in", "--key", KEY, roster=CANVAS_ROSTER + '"Smith, John",377,js2,A\n')
    assert course.canvas() == {"377": "2"}
    assert len(course.points()) == 3


def test_login_that_is_another_students_first_name_is_ambiguous(course):
    course.put("in/Anna/a.ipynb", 2)
    course.grade("in", roster="name,email\nAnna Berg,anna@example.org\nAnna Lind,al@example.org\n", exit_code=1)


def test_two_sections_of_one_moodle_assignment_share_an_import_file(course):
    course.put(moodle_file("a", "Anna Berg", 10), 1)
    course.put(moodle_file("a", "John Smith", 11), 2)
    course.put(moodle_file("b", "John Smith", 12), 0)
    course.grade("a", "--lesson", "04", roster=make_worksheet((10, *ANNA), (11, *JOHN)))
    course.grade("b", "--lesson", "04", roster=make_worksheet((12, *OTHER_JOHN)))
    assert course.moodle() == {"10": "1", "11": "2", "12": "0"}


def test_wrong_lesson_option_does_not_put_old_points_under_new_numbers(course):
    course.put(moodle_file("04", "Anna Berg", 71), 2)
    course.put(moodle_file("05", "Anna Berg", 81), solve(1, "05"))
    course.grade("04", "--lesson", "04", roster=make_worksheet((71, *ANNA)))
    assert "--lesson does not select" in course.grade("05", "--lesson", "04", roster=make_worksheet((81, *ANNA)))
    assert course.moodle() == {}
    course.grade("05", "--lesson", "05", roster=make_worksheet((81, *ANNA)))
    assert course.moodle() == {"81": "1"}
    assert course.moodle("moodle/04.csv") == {"71": "2"}


def test_first_roster_questions_the_names_that_are_not_on_it(course):
    course.put("in/Jon Smith/a.ipynb", 2)
    course.grade("in")
    for _ in range(2):
        assert "Candidates: Smith, John (102)" in course.grade("in", roster=CANVAS_ROSTER, exit_code=1)
        assert course.points()[-1] == ("Jon Smith", "2")
    course.answer({"Jon Smith": "102"})
    course.grade("in")
    assert course.points() == [("Berg, Anna", "0"), ("Smith, John", "2")]
    assert course.canvas() == {"102": "2"}


def test_key_that_fits_few_notebooks_is_rejected_before_grading(course):
    roster = "name,number\n" + "".join(f"Student {letter},700{index}\n" for index, letter in enumerate("ABCDEF"))
    for folder, handout in course.export(roster).items():
        course.put(f"in/{folder}/a.ipynb", solve(2, handout=handout))
    assert "Pass the --key" in course.grade("in", "--key", "another secret", roster=roster, exit_code=2)
    assert list(course.out.iterdir()) == []


def test_keyed_answers_count_for_names_with_particles_and_accents(course):
    roster = "name,number\nAnna Berg,7001\nJan van der Meer,7002\nAna García López,7003\n"
    handouts = course.export(roster)
    course.put("in/berganna_101_9001_a.ipynb", solve(1, handout=handouts["Anna Berg 7001"]))
    course.put("in/vandermeerjan_102_9002_a.ipynb", solve(1, handout=handouts["Jan van der Meer 7002"]))
    course.put("in/garcíalópezana_103_9003_a.ipynb", solve(1, handout=handouts["Ana García López 7003"]))
    course.grade("in", "--key", KEY, roster=roster)
    assert course.canvas() == {"101": "1", "102": "1", "103": "1"}


def test_keyed_submission_of_an_unlisted_student_is_not_judged_by_guessed_parameters(course):
    handout = course.export("name,number\nZoe Neu,7009\n")["Zoe Neu 7009"]
    course.put("in/neuzoe_377_9001_a.ipynb", solve(2, handout=handout))
    assert "on no roster" in course.grade("in", "--key", KEY, roster=CANVAS_ROSTER, exit_code=1)
    assert course.canvas() == {}
    course.answer({"377": "new"})
    course.grade("in", "--key", KEY)
    assert course.canvas() == {"377": "2"}


def test_keyed_canvas_download_needs_no_roster_if_the_handouts_came_from_canvas(course):
    course.put("in/berganna_101_9001_a.ipynb", solve(2, handout=course.export(CANVAS_ROSTER)["Berg, Anna 101"]))
    course.grade("in", "--key", KEY)
    assert course.canvas() == {"101": "2"}


def test_another_students_parameters_earn_nothing(course):
    handouts = course.export(CANVAS_ROSTER)
    assert handouts["Berg, Anna 101"] != handouts["Smith, John 102"]
    course.put("in/berganna_101_9001_a.ipynb", solve(2, handout=handouts["Smith, John 102"]))
    course.grade("in", "--key", KEY, roster=CANVAS_ROSTER)
    assert course.canvas() == {"101": "0"}


def test_parameters_survive_new_participant_numbers_and_a_new_name(course):
    first = course.export(make_worksheet((71, *ANNA), (72, *JOHN)))
    worksheet = make_worksheet((82, "Anna Neu", ANNA[1]), (81, *JOHN))
    assert course.export(worksheet, name="second")["Anna Neu 82"] == first["Anna Berg 71"]
    course.put(moodle_file("in", "Anna Neu", 82), solve(2, handout=first["Anna Berg 71"], has_setup=False))
    course.grade("in", "--lesson", "04", "--key", KEY, roster=worksheet)
    assert course.moodle() == {"82": "2"}


@pytest.mark.parametrize("has_setup", [True, False])
@pytest.mark.parametrize(
    ("roster", "seed"),
    [
        (CANVAS_ROSTER, "101"),
        (make_worksheet((71, *ANNA)), "71"),
        ("ID,Vollständiger Name,E-Mail-Adresse\nTeilnehmer/in71,Anna Berg,anna@example.org\n", "Teilnehmer/in71"),
        ("Name,Vorname\nBerg,Anna\n", "Berg"),
        ("name,email\nAnna Berg,anna@example.org\n", "Anna Berg"),
        ("Name,Matrikelnummer,Student ID\nAnna Berg,1234,0042\n", "0042"),
    ],
)
def test_handouts_of_release_ce1e980_keep_their_parameters(course, roster, seed, has_setup):
    handout = {"parameters": derive_parameters(KEY, seed, "04"), "metadata": {}}
    course.put("in/Anna Berg/a.ipynb", solve(2, handout=handout, has_setup=has_setup))
    course.grade("in", "--key", KEY, roster=roster)
    assert course.points()[0][1] == "2"


def test_passing_the_export_roster_later_corrects_a_mismatch(course):
    roster = "name,number\nAnna Berg,7001\n"
    handout = course.export(roster)["Anna Berg 7001"]
    course.put("in/berganna_101_9001_a.ipynb", solve(2, handout=handout))
    assert "--roster match the export" in course.grade("in", "--key", KEY, roster=CANVAS_ROSTER)
    course.grade("in", "--key", KEY, roster=roster)
    assert course.canvas() == {"101": "2"}


@pytest.mark.parametrize("header", ["Student,ID,Section", "name,number,group"])
def test_plain_column_of_canvas_ids_separates_namesakes_and_nicknames(course, header):
    roster = f'{header}\n"Berg, Anna",101,A\n"Smith, John",102,A\n"Smith, John",103,A\n"Roe, Robert",104,A\n'
    for name, points in {"berganna_101": 1, "smithjohn_102": 0, "smithjohn_103": 2, "roebob_104": 1}.items():
        course.put(f"in/{name}_9001_a.ipynb", points)
    course.grade("in", roster=roster)
    assert course.points() == [("Berg, Anna", "1"), ("Smith, John", "0"), ("Smith, John", "2"), ("Roe, Robert", "1")]
    assert course.canvas() == {"101": "1", "102": "0", "103": "2", "104": "1"}


def test_empty_sis_column_declares_canvas_ids(course):
    course.put("in/smithjohn_103_9001_a.ipynb", 2)
    course.grade("in", roster="name,ID,SIS User ID\nJohn Smith,102,\nJohn Smith,103,\n")
    assert course.points() == [("John Smith", "0"), ("John Smith", "2")]
