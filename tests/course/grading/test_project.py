"""Tests of how the project's submissions are found, matched and reported. A stand-in replaces pytest."""

import io
import tarfile
import tempfile
import threading
import zipfile
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from minilayup.course.grading import project_judge
from minilayup.course.grading.project import list_parts
from minilayup.course.grading.records import get_points
from minilayup.course.grading.statistics import render_page
from tests.course.grading.harness import CANVAS_ROSTER, make_worksheet

ROSTER = "name\nAnna Berg\nJohn Smith\n"
PROJECT = ("--lesson", "project")
RIGHT = "# right"
NOT_ATTEMPTED = "Failed: – Not attempted: sync.py, line 12"


def fail(yours, hint="Try again."):
    return f"Failed: ✘ Not yet.\n  expected: something else\n  yours:    {yours}\n  hint:     {hint}"


def run_without_pytest(self, workspace, tests):
    """Pass a part's tests if its module is `RIGHT`. A module that starts with "Failed" is their error."""
    assert "edited" not in "".join(file.read_text() for file in workspace.work.glob("project/*.*"))
    assert "edited" not in "".join(file.read_text() for file in workspace.work.glob("project/tests/*.*"))
    module = tests[0].partition(".py")[0].split("_")[-1].replace("race", "gossip")
    text = (workspace.work / f"project/mylayup/{module}.py").read_text("utf-8")
    error = "" if text == RIGHT else text if text.startswith("Failed") else NOT_ATTEMPTED
    return {test.partition("::")[2]: error for test in tests}, ""


@contextmanager
def create_folder(is_confined):
    with tempfile.TemporaryDirectory() as name:
        yield SimpleNamespace(work=Path(name))


@pytest.fixture(autouse=True)
def without_pytest(monkeypatch):
    monkeypatch.setattr(project_judge.ProjectJudge, "_run_pytest", run_without_pytest)
    monkeypatch.setattr(project_judge, "create_workspace", create_folder)


def make_zip(members):
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        for name, text in members.items():
            archive.writestr(name, text)
    return content.getvalue()


def solve_two_parts(folder):
    return {f"{folder}sync.py": RIGHT, f"{folder}overlap.py": RIGHT}


EDITED = ["tests/test_1_sync.py", "tests/conftest.py", "conftest.py", "pytest.ini", "race.py", "REPORT.md"]
WHOLE = solve_two_parts("project/mylayup/") | {f"project/{name}": "edited" for name in EDITED}
# Each is one student's files, and earns 24 points.
UPLOADS = {
    "package": solve_two_parts("mylayup/") | {"REPORT.md": "", "race-1.png": ""},
    "project": WHOLE,
    "handout": {f"handout-project/{name}": text for name, text in (WHOLE | {"START.md": ""}).items()},
    "loose": solve_two_parts(""),
    "loose in project": solve_two_parts("project/"),
    "renamed": solve_two_parts("my code/"),
    "zip": {"mylayup.zip": make_zip(solve_two_parts("mylayup/") | {"__MACOSX/mylayup/._gossip.py": RIGHT})},
    "flat zip": {"project.zip": make_zip(solve_two_parts(""))},
    "checkpoints": solve_two_parts("mylayup/") | {".ipynb_checkpoints/gossip.py": RIGHT},
    "subpackage": solve_two_parts("mylayup/") | {"mylayup/trainers/gossip.py": RIGHT},
    "two copies": solve_two_parts("mylayup/") | {"attempt/mylayup/sync.py": RIGHT, "mylayup_old/sync.py": ""},
    "other packages": solve_two_parts("mylayup/")
    | dict.fromkeys(["venv/site-packages/requests/gossip.py", "minilayup/gossip.py", "minilayup/cli.py"], RIGHT),
    "clone": WHOLE | {"notebooks/solutions/project/mylayup/gossip.py": RIGHT},
}


def test_ids_and_points_of_the_tests_stay_as_grade_books_store_them():
    assert [(len(part.tests), part.points_per_test) for part in list_parts()] == [(3, 4)] * 3 + [(9, 4), (1, 8)]
    assert sum(get_points("project").values()) == 80


@pytest.mark.sampled
@pytest.mark.ci_cases("*-no roster-class zip", "project-*")
@pytest.mark.parametrize("wrapper", ["", "project/", "mylayup/"], ids=["folder", "class zip", "named like the package"])
@pytest.mark.parametrize("roster", [ROSTER, None], ids=["roster", "no roster"])
@pytest.mark.parametrize("upload", UPLOADS)
def test_package_is_found_and_no_folder_of_it_is_a_student(course, upload, roster, wrapper):
    files = {f"{wrapper}Anna Berg/{name}": content for name, content in UPLOADS[upload].items()}
    files[f"{wrapper}John Smith/mylayup/layerwise.py"] = RIGHT
    if wrapper:
        course.put_zip("in", files)
    else:
        for name, content in files.items():
            course.put(f"in/{name}", content)
    course.grade("in", *PROJECT, roster=roster)
    assert course.points() == [("Anna Berg", "24"), ("John Smith", "12")]


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("upload", UPLOADS)
def test_only_student_of_a_zip_is_one_student(course, upload):
    course.put_zip("in", {f"Anna Berg/{name}": content for name, content in UPLOADS[upload].items()})
    course.grade("in", *PROJECT)
    assert course.points() == [("Anna Berg", "24")]


@pytest.mark.parametrize("stray", ["mylayup", "project/mylayup"])
def test_class_folder_with_a_package_of_its_own_is_not_one_student(course, stray):
    for folder in (stray, "Anna Berg/mylayup", "John Smith/mylayup"):
        course.put(f"in/Spring Term/{folder}/sync.py", RIGHT)
    course.grade("in", *PROJECT, roster=ROSTER, exit_code=1)  # The stray package has no author.
    assert course.points()[:2] == [("Anna Berg", "12"), ("John Smith", "12")]


def test_package_without_an_author_is_left_to_the_instructor(course):
    course.put("in/Anna Berg/mylayup/sync.py", RIGHT)
    course.put("in/john_smith_project.zip", make_zip(WHOLE))
    course.put("in/mylayup/gossip.py", RIGHT)
    course.grade("in", *PROJECT, roster=ROSTER, exit_code=1)
    assert [points for _, points in course.points()] == ["12", "24", ""]


def make_tar(members):
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w:gz") as archive:
        for name, text in members.items():
            member = tarfile.TarInfo(name)
            member.size = len(text)
            archive.addfile(member, io.BytesIO(text.encode()))
    return content.getvalue()


def mark_as_encrypted(archive):
    """Set the flag of a zip's first member, which is all that a reader without the password sees."""
    flags = archive.index(b"PK\x01\x02") + 8
    return archive[:flags] + b"\x01" + archive[flags + 1 :]


TAR = make_tar(WHOLE)
UNOPENED = {  # The file's name, its content and the reason.
    "tar": ("mylayup.tar.gz", TAR, "the grader opens only zip archives"),
    "tar in zip": ("all.zip", make_zip({"mylayup.tgz": TAR}), "the grader opens only zip archives"),
    "corrupt": ("all.zip", make_zip(WHOLE)[:-30], "File is not a zip file"),
    "encrypted": ("all.zip", mark_as_encrypted(make_zip(WHOLE)), "the archive is protected by a password"),
    "nested": ("all.zip", make_zip({"b.zip": make_zip({"c.zip": make_zip(WHOLE)})}), "archives are nested more than"),
}


@pytest.mark.sampled
@pytest.mark.parametrize("other", ["REPORT.md", "mylayup/sync.py"])
@pytest.mark.parametrize("kind", UNOPENED)
def test_unopened_archive_is_reported_to_the_student_and_the_instructor(course, kind, other):
    name, content, reason = UNOPENED[kind]
    course.put(f"in/Anna Berg/{name}", content)
    course.put(f"in/Anna Berg/{other}", RIGHT)
    output = course.grade("in", *PROJECT, exit_code=int(kind == "nested"))
    feedback = (course.out / "feedback-project/Anna Berg/feedback.txt").read_text("utf-8")
    outcome = next(row["outcome"] for row in course.read("files.csv") if row["file"] == f"Anna Berg/{name}")
    for text in (output, feedback, outcome):
        assert f"cannot be unpacked: {reason}" in text
        assert "contains no" not in text
    assert "graded for" not in outcome or kind in ("tar in zip", "nested")


@pytest.mark.parametrize("name", ["{}.tar.gz", "{}/mylayup.tar.gz", "{}/mylayup.7z"])
def test_authors_of_unopened_archives_are_told_apart(course, name):
    course.put_zip("in", {f"project/{name.format(student)}": TAR for student in ("Anna Berg", "John Smith")})
    course.grade("in", *PROJECT)
    assert course.points() == [("Anna Berg", "0"), ("John Smith", "0")]


def test_canvas_gets_points_and_feedback_beside_the_lessons(course):
    course.put("week1/berganna_101_9001_a.ipynb", 1)
    course.grade("week1", roster=CANVAS_ROSTER)
    course.put("in/berganna_101_9002_sync.py", "an earlier attempt")
    course.put("in/berganna_101_9003_sync-1.py", RIGHT)
    course.put("in/berganna_101_9004_gossip-2.py", RIGHT)
    course.put("in/smithjohn_LATE_102_9005_project-1.zip", make_zip(WHOLE))
    output = course.grade("in", *PROJECT)

    assert "For the project alone" in output
    assert "Not in the zip" not in output
    assert course.read("canvas/project.csv")[0]["minilayup project"] == "80"
    assert (course.canvas("project"), course.canvas("04")) == ({"101": "56", "102": "24"}, {"101": "1"})
    assert course.points() == [("Berg, Anna", "57"), ("Smith, John", "24")]
    with zipfile.ZipFile(course.out / "canvas/project.zip") as archive:
        assert "Part 4: gossip: 36 of 36 points" in archive.read("berganna_101_9004_gossip-2.py").decode()
        with zipfile.ZipFile(archive.open("smithjohn_LATE_102_9005_project-1.zip")) as inner:
            assert "The project: 24 of 80 points" in inner.read("feedback.txt").decode()
    assert "0 graded" in course.grade("in", *PROJECT)


def test_moodle_gets_points_and_feedback(course):
    course.put("in/Anna Berg_71_assignsubmission_file/sync.py", RIGHT)
    course.put("in/John Smith_72_assignsubmission_file_gossip.py", RIGHT)
    course.put("in/Wei Li_73_assignsubmission_file/REPORT.md", "")
    worksheet = make_worksheet((71, "Anna Berg", ""), (72, "John Smith", ""), (73, "Wei Li", ""))
    worksheet = worksheet.replace("Grade\n", "Maximum grade\n").replace(",\n", ",100\n")
    assert "but the project is worth 80 points" in course.grade("in", *PROJECT, roster=worksheet)
    assert course.moodle("moodle/project.csv") == {"71": "12", "72": "44", "73": ""}
    (feedback,) = course.out.glob("feedback-project/Wei Li_73_*/feedback.txt")
    assert "(REPORT.md) contains no file of mylayup" in feedback.read_text("utf-8")


@pytest.mark.parametrize(
    ("yours", "is_open"),
    [
        ("on rank 0, ModuleNotFoundError: No module named 'einops'", True),
        ("no end after 8 seconds", True),
        ("on rank 0, ModuleNotFoundError: import of minilayup halted; None in sys.modules", False),
        ("on rank 0, AttributeError: module 'torch.distributed' has no attribute 'allreduce'", False),
        ("on rank 0, ModuleNotFoundError: No module named 'mylayup.helper'", False),
        ("rank 0 of 2 is off by up to 0.1", False),
    ],
)
def test_grade_is_open_only_if_the_graders_conditions_may_have_cost_points(course, yours, is_open):
    course.put("in/berganna_101_9001_sync.py", fail(yours))
    course.put("in/berganna_101_9002_overlap.py", RIGHT)
    course.grade("in", *PROJECT, exit_code=int(is_open))
    assert course.canvas("project") == ({} if is_open else {"101": "12"})
    course.grade("in", *PROJECT, "--confirm", "all")
    assert course.canvas("project") == {"101": "12"}


def test_part_that_timed_out_beside_a_classmate_runs_again_alone(course, monkeypatch):
    both = threading.Barrier(2)
    started = set()
    running = []

    def run(self, workspace, tests):
        running.append(workspace)
        try:
            if threading.get_ident() not in started:
                started.add(threading.get_ident())
                both.wait()
            elif "sync" not in tests[0] or (len(running) == 1 and not self._slots.acquire(blocking=False)):
                return run_without_pytest(self, workspace, tests)
            return {test.partition("::")[2]: fail("no end after 8 seconds") for test in tests}, ""
        finally:
            running.remove(workspace)

    monkeypatch.setattr(project_judge.ProjectJudge, "_run_pytest", run)
    for name in ("Anna Berg", "John Smith"):
        course.put(f"in/{name}/sync.py", RIGHT)
    course.grade("in", *PROJECT, "--jobs", "2")
    assert course.points() == [("Anna Berg", "12"), ("John Smith", "12")]


@pytest.mark.slow
def test_class_page_has_the_tests_hints_but_no_students_code(course, monkeypatch):
    monkeypatch.setattr("minilayup.course.grading.report.render_page", render_page)
    course.put("in/Anna Berg/sync.py", fail("off", "You summed the gradients. Divide by the number of ranks."))
    course.put("in/Anna Berg/overlap.py", fail("an error", "It was raised here:\n a.py, line 3, in step: each rank"))
    course.grade("in", *PROJECT)
    page = (course.out / "class.html").read_text("utf-8")
    assert "You summed the gradients" in page
    assert "in step" not in page


@pytest.mark.parametrize("option", ["--lesson", "--numbers"])
def test_project_is_graded_without_lessons_and_parameters(course, option):
    course.put("in/Anna Berg/mylayup/sync.py", RIGHT)
    value = "04" if option == "--lesson" else course.put("numbers.json", "{}")
    assert "assignment of its own" in course.grade("in", *PROJECT, option, value, exit_code=2)


def test_project_that_was_skipped_says_so_and_is_graded_later(course):
    course.put("in/Anna Berg/mylayup/sync.py", RIGHT)
    assert "the project is not being graded" in course.grade("in", roster=ROSTER)
    course.grade("in", *PROJECT)
    anna, _ = course.read("points.csv")
    assert (anna["points"], anna["remarks"]) == ("12", "")
