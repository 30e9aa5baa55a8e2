"""Tests for downloads as they arrive: zipped again, nested, with stray files or with unusual file names."""

import zipfile

import pytest

from tests.course.grading.harness import CANVAS_ROSTER, judge_without_kernel, solve

ROSTER = "name\nAnna Berg\nJohn Smith\n"
LAYOUTS = {
    "canvas": ("berganna_101_9001_04_hogwild.ipynb", "smithjohn_LATE_102_9002_04_hogwild.ipynb"),
    "moodle": ("Anna Berg_71_assignsubmission_file/a.ipynb", "John Smith_72_assignsubmission_file_a.ipynb"),
    "folders": ("Anna Berg/04_hogwild.ipynb", "John Smith/04_hogwild/04_hogwild.ipynb"),
    "lesson first": ("04_hogwild_anna_berg.ipynb", "04_hogwild_john_smith.ipynb"),
    "lesson last": ("anna.berg-04_hogwild.ipynb", "john.smith-04_hogwild.ipynb"),
    "sections": ("Section A/Anna Berg/a.ipynb", "Section B/John Smith/a.ipynb"),
}


@pytest.mark.sampled
@pytest.mark.parametrize("roster", [ROSTER, None], ids=["roster", "no roster"])
@pytest.mark.parametrize("prefix", ["", "submissions/", "cs101/", "export/cs101/"])
@pytest.mark.parametrize("is_zipped", [False, True], ids=["folder", "zip"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_students_are_told_apart(course, layout, is_zipped, prefix, roster):
    files = {prefix + name: points for name, points in zip(LAYOUTS[layout], (1, 2))}
    files |= {"__MACOSX/._a.ipynb": "\0", f"{prefix}.DS_Store": "\0"}
    if is_zipped:
        course.put_zip("in", files)
    else:
        for name, content in files.items():
            course.put(f"in/{name}", content)
    course.grade("in", *["--lesson", "04"] * (layout == "moodle"), roster=roster)
    assert [points for _, points in course.points()] == ["1", "2"]
    assert len(course.read("files.csv")) == 2


@pytest.mark.parametrize("name", ["submissions.zip", "cs101.zip"])
def test_download_inside_another_archive_is_found(course, name):
    inner = course.put_zip(name, dict(zip(LAYOUTS["canvas"], (1, 2))))
    course.put_zip("outer.zip", {f"week 4/{name}": inner.read_bytes()})
    course.grade("outer.zip")
    assert course.canvas() == {"101": "1", "102": "2"}


@pytest.mark.parametrize("roster", [ROSTER, None], ids=["roster", "no roster"])
@pytest.mark.parametrize("folder", ["late", "late/Anna Berg"])
@pytest.mark.parametrize(
    "names",
    [
        ("04_hogwild.ipynb", "04_hogwild (1).ipynb"),
        ("04_hogwild.ipynb", "04_hogwild_final.ipynb", "helper.py"),
        ("draft/04_hogwild.ipynb", "final/04_hogwild.ipynb"),
    ],
)
def test_one_students_versions_stay_together(course, names, folder, roster):
    for points, name in enumerate(names):
        course.put(f"late/Anna Berg/{name}", points if name.endswith("ipynb") else "")
    course.grade(folder, roster=roster)
    assert course.points()[0] == ("Anna Berg", "1")
    assert len(course.points()) == (2 if roster else 1)


@pytest.mark.parametrize("roster", [ROSTER, None], ids=["roster", "no roster"])
@pytest.mark.parametrize("folder", ["submissions", "cs101"])
@pytest.mark.parametrize("name", ["04_hogwild{}.ipynb", "solution{}.ipynb", "homework{}/04_hogwild.ipynb"])
def test_attachments_without_names_are_not_merged_into_one_student(course, name, folder, roster):
    course.put(f"{folder}/{name.format('')}", 1)
    course.put(f"{folder}/{name.format(' (1)')}", 2)
    course.grade(folder, roster=roster, exit_code=1)
    assert [row["outcome"] for row in course.read("files.csv")] == ["unmatched", "unmatched"]
    assert len(course.read("matches.csv")) == 2


def test_students_repository_is_one_submission(course):
    course.out = course.folder / "homework" / "grades"
    for name, content in {"04_hogwild.ipynb": 1, "START.md": "", "env/pyvenv.cfg": "", "env/lib/a.ipynb": 2}.items():
        course.put(f"homework/{name}", content)
    course.grade("homework")
    assert "0 graded" in course.grade("homework")
    assert course.points() == [("homework", "1")]


@pytest.mark.parametrize("extra", ["04_hogwild-Copy1.ipynb", "Untitled.ipynb", "scratch.ipynb", "old/04_hogwild.ipynb"])
def test_git_repository_with_further_notebooks_is_one_submission(course, extra):
    for name, content in {"04_hogwild.ipynb": 2, extra: 1, ".git/HEAD": ""}.items():
        course.put(f"minilayup/{name}", content)
    course.grade("minilayup")
    assert course.points() == [("minilayup", "2")]


@pytest.mark.parametrize("name", ["{}_2026_10_12.ipynb", "{}_4_1_final.ipynb", "hw_4_7001_{}.ipynb"])
def test_numbers_in_file_names_are_not_taken_for_a_canvas_id(course, name):
    course.put(f"in/{name.format('anna')}", 1)
    course.put(f"in/{name.format('john')}", 2)
    course.grade("in")
    assert [points for _, points in course.points()] == ["1", "2"]
    assert course.canvas() == {}


def test_folder_named_like_a_student_number_can_enclose_the_class(course):
    course.put_zip("in.zip", {"04/Anna Berg/a.ipynb": 1, "04/John Smith/a.ipynb": 2})
    course.grade("in.zip", roster="name,number\nAnna Berg,1\nJohn Smith,2\nWei Li,4\n")
    assert [points for _, points in course.points()] == ["1", "2", "0"]


@pytest.mark.parametrize("file", ["04_hogwild.ipynb", "env/04_hogwild.ipynb"])
def test_virtual_environment_hides_no_notebook_beside_it(course, file):
    course.put(f"in/Anna Berg/{file}", 1).with_name("pyvenv.cfg").touch()
    course.grade("in")
    assert course.points() == [("Anna Berg", "1")]


def test_same_name_in_two_sections_is_questioned_without_a_roster(course):
    course.put("in/section A/John Smith/a.ipynb", 1)
    course.put("in/section B/John Smith/a.ipynb", 1)
    course.grade("in", exit_code=1)
    course.answer({"section B": "new"})
    course.grade("in")
    assert course.points() == [("John Smith", "1"), ("John Smith", "1")]


@pytest.mark.parametrize("page", ["link", "text"])
def test_canvas_link_or_text_entry_belongs_to_its_author(course, page):
    course.put("in/berganna_101_9001_a.ipynb", 1)
    course.put(f"in/smithjohn_LATE_102_{page}.html", "<p>See Colab</p>")
    course.grade("in", roster=CANVAS_ROSTER)
    assert course.canvas() == {"101": "1"}
    assert "contains no notebook" in course.read("points.csv")[1]["remarks"]


def test_stray_files_are_listed_but_the_roster_is_not(course):
    for name in ("README.txt", "Zoe Neu.pdf"):
        course.put(f"in/{name}", "")
    course.put("in/berganna_101_9001_a.ipynb", 1)
    assert "Ignored (1): README" in course.grade(
        "in", "--roster", course.put("in/class.csv", CANVAS_ROSTER), exit_code=1
    )
    assert [row["file"] for row in course.read("matches.csv")] == ["Zoe Neu.pdf"]
    assert len(course.read("files.csv")) == 3


@pytest.mark.parametrize("roster", [ROSTER + "Wei Li\nEva Novak\n", None], ids=["roster", "no roster"])
@pytest.mark.parametrize("folders", [("A", "B"), ("04", "05"), ("Sub", "Sub")])
@pytest.mark.parametrize("file", ["{}/a.ipynb", "{}.ipynb"])
def test_class_in_several_folders_next_to_a_readme(course, file, folders, roster):
    names = ["Anna Berg", "John Smith", "Wei Li", "Eva Novak"]
    for index, name in enumerate(names):
        course.put(f"in/{folders[index // 2]}/{file.format(name)}", index % 3)
    course.put("in/README.txt", "")
    course.grade("in", roster=roster)
    assert dict(course.points()) == dict(zip(names, "0120"))


def test_link_is_accounted_for_but_not_followed(course):
    (course.folder / "in/Anna Berg").mkdir(parents=True)
    (course.folder / "in/Anna Berg/a.ipynb").symlink_to(course.put("in/John Smith/a.ipynb", 2))
    course.grade("in", roster=ROSTER)
    assert course.points() == [("Anna Berg", "0"), ("John Smith", "2")]
    assert "it is a link" in course.read("points.csv")[0]["remarks"]
    assert len(course.read("files.csv")) == 2


def test_german_worksheet_has_names_and_participant_numbers(course):
    worksheet = '\ufeffID,"Vollständiger Name",E-Mail-Adresse\nTeilnehmer/in71,"Anna Berg",a@example.org\n'
    course.put("in/Anna Berg_71_assignsubmission_file/a.ipynb", 1)
    course.grade("in", "--lesson", "04", roster=worksheet)
    assert course.points() == [("Anna Berg", "1")]
    assert list(course.export(worksheet)) == ["Anna Berg 71"]


def test_unusual_member_names_stop_nobody_and_overwrite_nothing(course):
    members = {
        "Anna Berg\\a.ipynb": 1,
        f"John Smith/{'x' * 300}.ipynb": 2,
        f"John Smith/{'deep/' * 1000}a.txt": "",
        "John Smith/data": "",
        "John Smith/data/a.txt": "",
        "../../John Smith/b.txt": "",
    }
    with zipfile.ZipFile(course.put_zip("in.zip", members), "a") as archive, pytest.warns(match="Duplicate name"):
        archive.writestr("Anna Berg\\a.ipynb", solve(0))
    course.grade("in.zip", roster=ROSTER)
    assert course.points() == [("Anna Berg", "1"), ("John Smith", "2")]
    assert len(course.read("files.csv")) == 7


def test_undeclared_utf8_member_names_are_decoded(course):
    archive = course.put_zip("in.zip", {"J--rg M++ller/a.ipynb": 1})
    archive.write_bytes(archive.read_bytes().replace(b"J--rg M++ller", "Jörg Müller".encode()))
    course.grade("in.zip", roster="name\nJörg Müller\n")
    assert course.points() == [("Jörg Müller", "1")]


def test_corrupt_download_is_one_message(course):
    archive = course.put_zip("in.zip", {"a.ipynb": "".join(map(str, range(2000)))})
    content = archive.read_bytes()
    archive.write_bytes(content[:37] + bytes(100) + content[137:])
    assert "cannot be unpacked" in course.grade("in.zip", exit_code=2)


def test_oversized_submission_is_rejected_without_being_read(course):
    course.put("in/John Smith/a.ipynb", 1)
    course.put("in/Anna Berg/a.ipynb", 1)
    with open(course.folder / "in/Anna Berg/data.bin", "wb") as file:
        file.truncate(10**12)  # Sparse. Hashing it would exceed the test's time limit.
    course.grade("in", exit_code=1)
    assert course.points() == [("Anna Berg", ""), ("John Smith", "1")]
    assert "limit of 1 GB" in course.read("points.csv")[0]["remarks"]


@pytest.mark.parametrize("remedy", ["resubmit", "ignore"])
@pytest.mark.parametrize(
    ("limit", "suffix"),
    [("notebook.MAX_NOTEBOOK_BYTES", "ipynb"), ("files.MAX_BYTES", "ipynb"), ("files.MAX_BYTES", "zip")],
)
def test_oversized_submission_waits_for_the_instructor(course, monkeypatch, limit, suffix, remedy):
    monkeypatch.setattr(f"minilayup.course.grading.{limit}", 5_000)
    name, content = f"in/berganna_101_9001_a.{suffix}", solve(2, comment="x" * 5_000)
    file = course.put_zip(name, {"a.ipynb": content}) if suffix == "zip" else course.put(name, content)
    course.put("in/smithjohn_102_9002_a.ipynb", 1)
    for _ in range(2):
        assert "too large or the grader failed (1): berganna_101" in course.grade("in", exit_code=1)
        assert [row["ID"] for row in course.read("canvas/04.csv")] == ["", "102"]

    if remedy == "resubmit":
        file.unlink()
        course.put("in/berganna_101_9003_a.ipynb", 2)
    else:
        course.write_matches([{"submission": "berganna_101", "student": "ignore"}])
    assert "graded because" not in course.grade("in")
    assert course.canvas().get("101") == ("2" if remedy == "resubmit" else None)


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (["berganna_101_9001_a.ipynb", "berganna_101_9002_my_helper.py"], ["a.ipynb", "my_helper.py"]),
        (["berganna_101_9001_a-1.ipynb", "berganna_101_9002_b-1.py"], ["a-1.ipynb", "b-1.py", "b.py"]),
        (["Anna_71_assignsubmission_file_a.ipynb", "Anna_71_assignsubmission_file_b.py"], ["a.ipynb", "b.py"]),
        (["Anna/a.ipynb", "Anna/b.py"], ["a.ipynb", "b.py"]),
        (["anna.ipynb"], ["anna.ipynb"]),
    ],
)
def test_notebook_sees_only_its_authors_files_under_their_original_names(course, monkeypatch, names, expected):
    seen = []

    def judge(*arguments, source_folder, **options):
        seen.extend(sorted(path.name for path in source_folder.iterdir()))
        return judge_without_kernel(*arguments, **options)

    monkeypatch.setattr("minilayup.course.grading.runner.judge", judge)
    for name in names:
        course.put(f"in/{name}", 1 if name.endswith("ipynb") else "")
    course.put("in/smithjohn_102_9003_answers.pdf", "%PDF")
    course.grade("in", "--lesson", "04")
    assert seen == expected
