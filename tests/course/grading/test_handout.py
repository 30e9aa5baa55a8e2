"""Hand-outs: what is in them, and whose numbers they ask with."""

from __future__ import annotations

import json
import re
from pathlib import Path
from urllib.parse import unquote

import pytest
from typer.testing import CliRunner

from minilayup import ArgumentError, course
from minilayup.cli import app
from minilayup.course.grading.handout import export
from minilayup.course.grading.notebook import read as received
from minilayup.course.grading.otter import write_tests
from minilayup.course.grading.parameters import as_they_are, asking, own_numbers, read
from minilayup.course.lesson import LESSONS
from minilayup.course.notebook import source

HOME = "https://github.com/somebody/minilayup"
README = (Path(__file__).parents[3] / "README.md").read_text("utf-8")
PROJECT = (Path(__file__).parents[3] / "pyproject.toml").read_text("utf-8")
KEY = "a secret of 2026"


def cells(folder, lesson="04"):
    """A notebook's cells by their ids."""
    book = json.loads((folder / f"{lesson}_{LESSONS[lesson]}.ipynb").read_text("utf-8"))
    return {cell["id"]: cell for cell in book["cells"]}


def run(*words):
    """`minilayup course …`."""
    return CliRunner().invoke(app, ["course", *map(str, words)])


# -- what is handed out ------------------------------------------------------------------------------------------------
def links(file):
    """All that a file links to, or shows."""
    text = file.read_text("utf-8")
    if file.suffix == ".ipynb":
        text = "\n".join(source(cell) for cell in json.loads(text)["cells"] if cell["cell_type"] == "markdown")
    text = re.sub(r"```.*?```|`[^`]*`", "", text, flags=re.DOTALL)
    return re.findall(r"\]\(([^)]*)\)", text) + re.findall(r"(?:href|src)=[\"']([^\"']*)", text)


@pytest.mark.parametrize("home", ["", HOME])
@pytest.mark.parametrize("lessons", [[], *[[number] for number in LESSONS]], ids=lambda own: own[0] if own else "all")
def test_all_links_lead_somewhere(tmp_path, lessons, home):
    files = export(tmp_path, lessons, home=home)
    assert not list(tmp_path.rglob("*.py")) and len(files) == 2 * len(lessons or LESSONS) + 1
    for file in files:
        if file.suffix in (".ipynb", ".md"):
            for link in links(file):
                if link.startswith(f"{HOME}/blob/HEAD/"):
                    assert (Path(__file__).parents[3] / unquote(link.removeprefix(f"{HOME}/blob/HEAD/"))).exists()
                elif not link.startswith(("https://", "http://", "#")):
                    assert (file.parent / unquote(link)).is_file(), f"{file.name}: {link}"


def test_a_link_to_what_is_not_handed_out_is_plain_text(tmp_path):
    export(tmp_path, ["99"])
    text = source(cells(tmp_path, "99")["next"])
    assert "* Your own model: the methods side by side" in text and "](" not in text


def test_nothing_is_overwritten_and_wrong_names_are_refused(tmp_path):
    before = {file: file.read_bytes() for file in export(tmp_path, ["04"])}
    with pytest.raises(ArgumentError, match="already there"):
        export(tmp_path, ["05"])  # START.md
    with pytest.raises(ArgumentError, match="Did you mean"):
        export(tmp_path / "other", ["0"])
    with pytest.raises(ArgumentError, match="no web address"):
        export(tmp_path / "other", ["04"], home="github.com/somebody")
    (tmp_path / "file").touch()
    with pytest.raises(ArgumentError, match="cannot be written to"):
        export(tmp_path / "file" / "folder", ["04"])
    assert {file: file.read_bytes() for file in before} == before and not (tmp_path / "other").exists()


def test_start_says_how_to_install_the_small_way(tmp_path):
    export(tmp_path, ["00"], home=f"{HOME}.git")
    text = (tmp_path / "START.md").read_text("utf-8")
    small = re.search(r"pip (install torch torchvision --index-url \S+)", README)
    assert small is not None and text.count(f"-m pip {small[1]}\n") == 2
    assert text.count(f'-m pip install "minilayup[lab] @ {HOME}/archive/HEAD.zip"\n') == 2
    assert '\nlab = [\n  "jupyterlab' in PROJECT
    export(tmp_path / "own", ["00"], start=tmp_path / "START.md")  # as an instructor has edited it
    assert (tmp_path / "own" / "START.md").read_text("utf-8") == text
    export(tmp_path / "elsewhere", ["00"], home="https://git.example.org/minilayup/")
    assert '@ git+https://git.example.org/minilayup"' in (tmp_path / "elsewhere" / "START.md").read_text("utf-8")


@pytest.mark.parametrize("lesson", LESSONS)
def test_an_untouched_copy_is_known_again(tmp_path, lesson):
    book = received(export(tmp_path, [lesson])[0])
    assert (book.lesson, book.notes) == (lesson, [])


# -- for nbgrader and Otter; tests/grading has the real ones -----------------------------------------------------------
def test_checks_are_marked_for_nbgrader(tmp_path):
    export(tmp_path, ["04"])
    marks = {id: cell["metadata"]["nbgrader"] for id, cell in cells(tmp_path).items() if cell["metadata"]}
    assert {id: (mark["points"], mark["grade_id"]) for id, mark in marks.items()} == {
        f"check-04-{k}": (points, f"check-04-{k}") for k, points in [(1, 1), (2, 1), (3, 0)]
    }


def test_a_check_raises_only_where_nbgrader_runs_it(monkeypatch, capsys):
    lesson = course.open("04")
    lesson.check("04.1", 7)
    said = capsys.readouterr().out
    assert said.startswith("04.1 ✘ Not yet.")
    monkeypatch.setenv("NBGRADER_EXECUTION", "autograde")
    with pytest.raises(AssertionError, match="Not yet") as error:
        lesson.check("04.1", 7)
    assert f"{error.value}\n" == said
    with pytest.raises(AssertionError, match="not tried yet"):
        lesson.check("04.1", ...)
    capsys.readouterr()
    lesson.check("04.1", 8)
    lesson.check("04.3", ...)  # optional
    assert "✔ Passed." in capsys.readouterr().out


def test_a_warning_costs_no_points_in_nbgrader(monkeypatch, capsys):
    import sys

    monkeypatch.setenv("NBGRADER_EXECUTION", "autograde")
    lesson = course.open("04")
    monkeypatch.setattr(lesson, "grade", lambda *_: sys.stderr.write("a warning") and course.Verdict(True, "", ""))
    lesson.check("04.1", 8)
    assert capsys.readouterr().err == ""


def test_otters_tests_ask_with_the_numbers_of_the_handout(tmp_path):
    (folder,) = write_tests(tmp_path, ["04"], {"04.1": {"lr": 0.04}}, HOME)
    assert sorted(file.name for file in folder.rglob("*.py")) == ["q04_1.py", "q04_2.py"]
    assert f"minilayup[lab] @ {HOME}/archive/HEAD.zip\n" in (folder / "requirements.txt").read_text("utf-8")
    found = {}
    exec((folder / "tests" / "q04_1.py").read_text("ascii"), found)
    code = found["test"]["suites"][0]["cases"][0]["code"].replace(">>> ", "")
    exec(code, {"answer_04_1": 10})
    with pytest.raises(AssertionError, match="Not yet"):
        exec(code, {"answer_04_1": 8})


# -- numbers -----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("coding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
def test_an_instructors_numbers_are_in_text_and_check(tmp_path, coding):
    file = tmp_path / "numbers.json"
    file.write_bytes('{"04.1":\r\n {"lr": 0.04}}\r\n'.encode(coding))
    export(tmp_path / "out", ["04"], read(file))
    found = cells(tmp_path / "out")
    assert "η = 0.04" in source(found["exercise-04-1"]) and "λ = 4" in source(found["exercise-04-1"])
    opened = re.search(r"course\.open\(.*\)\n", source(found["setup"]))
    assert eval(opened[0], {"course": course}).grade("04.1", 10).passed
    export(tmp_path / "other", ["05"], read(file))  # one file serves the whole course
    assert "numbers" not in source(cells(tmp_path / "other", "05")["setup"])


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('{"04.1": {"curvatur": 2}}', "Did you mean 'curvature'"),
        ('{"4.1": {"lr": 0.04}}', "Did you mean '04.1'"),
        ('{"04.1": {"lr": 0,04}}', "line 1, column"),
        ('{"04.1": {"lr": "0.04"}}', "finite number"),
        ('{"04.1": {"lr": 0}}', "above 0"),
        ('{"04.1": 0.04}', "must name exercises"),
        ("", "no JSON"),
    ],
)
def test_wrong_numbers_are_named(tmp_path, text, said):
    (tmp_path / "numbers.json").write_text(text, encoding="utf-8")
    with pytest.raises(ArgumentError, match=re.escape(said)):
        read(tmp_path / "numbers.json")


def test_all_numbers_that_can_be_changed_are_told_in_the_text(tmp_path):
    numbers = {id: {name: own[name] + 1 for name in own} for id, own in as_they_are().items()}
    export(tmp_path, numbers=numbers)  # or `told` raises
    for id, exercise in asking().items():
        text = source(cells(tmp_path, id[:2])[f"exercise-{id.replace('.', '-')}"])
        assert all(one.told.format(numbers[id][name]) in text for name, one in exercise.asked.items())
        assert f'open("{id[:2]}", numbers={{"' in source(cells(tmp_path, id[:2])["setup"])


def test_the_numbers_are_listed_and_written_to_begin_from(tmp_path):
    listed = run("numbers", "--write", tmp_path / "numbers.json")
    others = ", ".join(f"{other:g}" for other in asking()["04.1"].asked["lr"].others)
    assert listed.exit_code == 0 and re.search(f"04.1 +lr +0.05 +{others} +η = 0.05\n", listed.output)
    assert read(tmp_path / "numbers.json") == as_they_are()
    again = run("numbers", "--write", tmp_path / "numbers.json")
    assert again.exit_code == 2 and "already there" in again.output


def test_each_student_has_numbers_of_their_own():
    assert own_numbers(KEY, "0042", "04") == own_numbers(KEY, "0042", "04")
    assert own_numbers(KEY, "Mu\u0308ller", "04") == own_numbers(KEY, "M\u00fcller", "04")
    asked = asking()["04.1"].asked
    drawn = [own_numbers(KEY, str(student), "04")["04.1"] for student in range(200)]
    for name, one in asked.items():
        assert {own[name] for own in drawn} == {one.own, *one.others}
    assert drawn != [own_numbers("another key", str(student), "04")["04.1"] for student in range(200)]


def test_the_key_never_leaves_the_instructor(tmp_path, monkeypatch):
    (tmp_path / "class.csv").write_text("Name;Number\nMüller, Jörg;0042\nAnna Berg;0043\n", encoding="cp1252")
    monkeypatch.setenv("MINILAYUP_KEY", KEY)
    done = run("export", tmp_path / "out", "04", "--roster", tmp_path / "class.csv")
    assert done.exit_code == 0, done.output
    folders = [tmp_path / "out" / name for name in ("Müller, Jörg 0042", "Anna Berg 0043")]
    assert sorted((tmp_path / "out").iterdir()) == sorted(folders)
    for folder, student in zip(folders, ("0042", "0043")):
        assert json.dumps(own_numbers(KEY, student, "04")) in source(cells(folder)["setup"])
        assert (folder / "START.md").is_file()
    written = [file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()]
    assert written and not any(KEY.encode() in content for content in written)


def test_otters_tests_lie_outside_of_what_students_get(tmp_path):
    done = run("export", tmp_path / "out", "04", "--otter")
    assert done.exit_code == 0 and "not for students" in done.output and "ADDRESS" in done.output
    assert "/archive/HEAD.zip" in done.output  # with the repository's page alone pip can do nothing
    assert (tmp_path / "out-otter" / "04" / "tests").is_dir() and not list((tmp_path / "out").rglob("*.py"))


def test_a_key_needs_students_and_students_a_key(tmp_path, monkeypatch):
    monkeypatch.delenv("MINILAYUP_KEY", raising=False)
    (tmp_path / "class.txt").write_text("Anna Berg\n", encoding="utf-8")
    for words, said in [
        (["--key", KEY], "--roster"),
        (["--roster", tmp_path / "class.txt"], "MINILAYUP_KEY"),
        (["--roster", tmp_path / "class.txt", "--key", KEY, "--otter"], "same for all"),
    ]:
        refused = run("export", tmp_path / "out", "04", *words)
        assert refused.exit_code == 2 and said in refused.output and not (tmp_path / "out").exists()
