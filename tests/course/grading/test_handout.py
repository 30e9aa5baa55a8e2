"""Tests for exported handouts: their files, links, exercise parameters and metadata for other graders."""

import csv
import doctest
import json
import re
import runpy
import shutil
import sys
from dataclasses import replace
from pathlib import Path
from urllib.parse import unquote

import nbformat
import pytest
from typer.testing import CliRunner

from minilayup import ArgumentError, __version__, course
from minilayup.cli import app
from minilayup.course.bundled import shipped_notebooks
from minilayup.course.grading.handout import export
from minilayup.course.grading.notebook import read_notebook
from minilayup.course.grading.otter import write_tests
from minilayup.course.grading.parameters import (
    derive_parameters,
    find_parameterized_exercises,
    get_default_parameters,
    read_parameters,
)
from minilayup.course.lesson import LESSONS
from minilayup.course.notebook import source
from minilayup.course.origin import Origin

HOME = "https://github.com/somebody/minilayup"
INSTALLATION = (Path(__file__).parents[3] / "docs" / "installation.md").read_text("utf-8")
PROJECT = (Path(__file__).parents[3] / "pyproject.toml").read_text("utf-8")
KEY = "a secret of 2026"


def read_cells(folder, lesson="04"):
    """Return an exported notebook's cells by ID."""
    notebook = json.loads((folder / f"{lesson}_{LESSONS[lesson]}.ipynb").read_text("utf-8"))
    return {cell["id"]: cell for cell in notebook["cells"]}


def run_command(*arguments):
    """Run a `minilayup course` subcommand in this process."""
    return CliRunner().invoke(app, ["course", *map(str, arguments)])


def find_links(file):
    """Return the link and image targets in a notebook or Markdown file."""
    text = file.read_text("utf-8")
    if file.suffix == ".ipynb":
        text = "\n".join(source(cell) for cell in json.loads(text)["cells"] if cell["cell_type"] == "markdown")
    text = re.sub(r"```.*?```|`[^`]*`", "", text, flags=re.DOTALL)
    return re.findall(r"\]\(([^)]*)\)", text) + re.findall(r"(?:href|src)=[\"']([^\"']*)", text)


@pytest.mark.parametrize("home", ["", HOME])
@pytest.mark.parametrize(
    "lessons", [[], *[[number] for number in LESSONS]], ids=lambda values: values[0] if values else "all"
)
def test_all_links_resolve(tmp_path, lessons, home):
    files = export(tmp_path, lessons, home=home)
    assert not list(tmp_path.rglob("*.py"))
    assert len(files) == len(lessons or LESSONS) + 1
    for file in files:
        if file.suffix in (".ipynb", ".md"):
            for link in find_links(file):
                if link.startswith(f"{HOME}/blob/HEAD/"):
                    path, _, _ = link.removeprefix(f"{HOME}/blob/HEAD/").partition("#")
                    assert (Path(__file__).parents[3] / unquote(path)).exists()
                elif not link.startswith(("https://", "http://", "#", "data:image/svg+xml;")):
                    assert (file.parent / unquote(link)).is_file(), f"{file.name}: {link}"


def store_outputs(file, text):
    """Give each code cell of a notebook an output and an execution count."""
    document = nbformat.read(file, 4)
    for cell in document.cells:
        if cell.cell_type == "code":
            cell.update(outputs=[nbformat.v4.new_output("stream", text=text)], execution_count=1)
    nbformat.write(document, file)


@pytest.mark.parametrize(
    "options",
    [[], ["--otter"], ["--numbers", "numbers.json"], ["--roster", "class.txt", "--key", KEY]],
    ids=["plain", "otter", "numbers", "keyed"],
)
def test_handout_has_no_outputs(tmp_path, monkeypatch, options):
    monkeypatch.chdir(tmp_path)
    Path("numbers.json").write_text('{"04.1": {"lr": 0.04}}')
    Path("class.txt").write_text("Anna Berg\n")
    originals = {"04": tmp_path / "04_hogwild.ipynb", "quick_gpu_experiment": tmp_path / "quick_gpu_experiment.ipynb"}
    for file in originals.values():
        store_outputs(shutil.copy(shipped_notebooks() / file.name, file), "A stored result")
    Path("figures").symlink_to(shipped_notebooks() / "figures")
    monkeypatch.setattr("minilayup.course.grading.handout._list_notebooks", lambda lessons: originals)

    assert run_command("export", "out", *originals, *options).exit_code == 0
    documents = [nbformat.read(file, 4) for file in Path("out").rglob("*.ipynb")]
    assert len(documents) == 2
    for document in documents:
        nbformat.validate(document)
        assert not any(cell.get("outputs") or cell.get("execution_count") for cell in document.cells)


def test_stored_outputs_change_neither_the_lesson_nor_its_parameters(tmp_path):
    file, _ = export(tmp_path, ["04"])
    without_outputs = read_notebook(file)
    store_outputs(file, '04.1 ✔ Passed.\ncourse.open("04", numbers={"04.1": {"lr": 1}})\n' + "answer_07_1 = 8\n" * 9)
    assert replace(read_notebook(file), outputs="") == replace(without_outputs, outputs="")


def test_link_outside_handout_becomes_plain_text(tmp_path):
    export(tmp_path, ["99"])
    text = source(read_cells(tmp_path, "99")["next"])
    assert "The guide to writing a method shows how." in text
    assert "](" not in text


def test_export_rejects_existing_files_and_invalid_arguments(tmp_path):
    before = {file: file.read_bytes() for file in export(tmp_path, ["04"])}
    with pytest.raises(ArgumentError, match="already exists"):
        export(tmp_path, ["05"])  # Would overwrite START.md.
    with pytest.raises(ArgumentError, match="Did you mean"):
        export(tmp_path / "other", ["0"])
    with pytest.raises(ArgumentError, match=r"home='github\.com/somebody'"):
        export(tmp_path / "other", ["04"], home="github.com/somebody")
    (tmp_path / "file").touch()
    with pytest.raises(ArgumentError, match="cannot be written to"):
        export(tmp_path / "file" / "folder", ["04"])
    assert {file: file.read_bytes() for file in before} == before
    assert not (tmp_path / "other").exists()


def test_instructions_install_cpu_torch_and_package(tmp_path):
    export(tmp_path, ["00"], home=f"{HOME}.git")
    text = (tmp_path / "START.md").read_text("utf-8")
    cpu_install = re.search(r"pip (install torch torchvision --index-url \S+)", INSTALLATION)
    assert cpu_install is not None
    assert text.count(f"-m pip {cpu_install[1]}\n") == 2
    assert text.count(f'-m pip install "minilayup[lab] @ {HOME}/archive/HEAD.zip"\n') == 2
    assert re.search(r'\nlab = \[\n(  .*\n)*  "jupyterlab', PROJECT)
    export(tmp_path / "own", ["00"], start=tmp_path / "START.md")  # An instructor's custom file.
    assert (tmp_path / "own" / "START.md").read_text("utf-8") == text
    export(tmp_path / "elsewhere", ["00"], home="https://git.example.org/minilayup/")
    assert '@ git+https://git.example.org/minilayup"' in (tmp_path / "elsewhere" / "START.md").read_text("utf-8")


@pytest.mark.parametrize("lesson", LESSONS)
def test_lesson_of_exported_notebook_is_detected(tmp_path, lesson):
    notebook = read_notebook(export(tmp_path, [lesson])[0])
    assert (notebook.lesson, notebook.notes) == (lesson, [])


def test_check_cells_have_nbgrader_metadata(tmp_path):
    export(tmp_path, ["04"])
    cells = read_cells(tmp_path)
    assert "nbgrader" not in cells.pop("install")["metadata"]
    metadata = {id: cell["metadata"]["nbgrader"] for id, cell in cells.items() if "nbgrader" in cell["metadata"]}
    assert {id: (fields["points"], fields["grade_id"]) for id, fields in metadata.items()} == {
        f"check-04-{k}": (points, f"check-04-{k}") for k, points in [(1, 1), (2, 1), (3, 0), (4, 1)]
    }


def test_failed_check_raises_only_under_nbgrader(monkeypatch, capsys):
    lesson = course.open("04")
    lesson.check("04.1", 7)
    message = capsys.readouterr().out
    assert message.startswith("04.1 ✘ Not yet.")
    monkeypatch.setenv("NBGRADER_EXECUTION", "autograde")
    with pytest.raises(AssertionError, match="Not yet") as error:
        lesson.check("04.1", 7)
    assert f"{error.value}\n" == message
    with pytest.raises(AssertionError, match="not tried yet"):
        lesson.check("04.1", ...)
    capsys.readouterr()
    lesson.check("04.1", 8)
    lesson.check("04.3", ...)  # An optional exercise never raises.
    assert "✔ Passed." in capsys.readouterr().out


def test_check_suppresses_stderr_under_nbgrader(monkeypatch, capsys):
    monkeypatch.setenv("NBGRADER_EXECUTION", "autograde")
    lesson = course.open("04")
    monkeypatch.setattr(lesson, "grade", lambda *_: sys.stderr.write("a warning") and course.Verdict(True, "", ""))
    lesson.check("04.1", 8)
    assert capsys.readouterr().err == ""


def test_otter_tests_use_handout_parameters(tmp_path):
    (folder,) = write_tests(tmp_path, ["04"], {"04.1": {"lr": 0.04}}, Origin(HOME))
    assert sorted(file.name for file in folder.rglob("*.py")) == ["q04_1.py", "q04_2.py", "q04_4.py"]
    assert f"minilayup[lab] @ {HOME}/archive/HEAD.zip\n" in (folder / "requirements.txt").read_text("utf-8")
    assert run_otter_test(folder / "tests" / "q04_1.py", answer_04_1=10) == ""
    assert "Not yet" in run_otter_test(folder / "tests" / "q04_1.py", answer_04_1=8)


def test_otter_test_passes_an_answer_that_prints(tmp_path):
    (folder,) = write_tests(tmp_path, ["04"], {}, Origin(HOME))
    solution = runpy.run_path(shipped_notebooks() / "solutions" / "lesson_04.py")["answer_04_4"]

    def answer(*arguments, **options):
        print("Training")
        return solution(*arguments, **options)

    assert run_otter_test(folder / "tests" / "q04_4.py", answer_04_4=answer) == ""


def run_otter_test(file, **answers):
    """Run a test as Otter does, as a doctest in the notebook's namespace, and return its failures."""
    assert file.read_bytes().isascii()
    code = runpy.run_path(file)["test"]["suites"][0]["cases"][0]["code"]
    failures = []
    doctest.DocTestRunner(verbose=False).run(
        doctest.DocTestParser().get_doctest(code, answers, file.name, None, 0), out=failures.append
    )
    return "".join(failures)


def test_project_is_exported_on_request_and_without_its_solution(tmp_path):
    export(tmp_path / "lessons")
    assert not (tmp_path / "lessons" / "project").exists()

    result = CliRunner().invoke(app, ["course", "export", str(tmp_path / "out"), "project", "02", "--otter"])
    assert result.exit_code == 0, result.output
    assert {file.name for file in (tmp_path / "out").iterdir()} == {"START.md", "02_data_parallel.ipynb", "project"}
    project = tmp_path / "out" / "project"
    assert all((project / name).exists() for name in ("README.md", "pytest.ini", "race.py", "tests/conftest.py"))
    assert "raise NotImplementedError" in (project / "mylayup" / "gossip.py").read_text("utf-8")


def test_instructions_send_project_students_on_before_the_steps_for_notebooks(tmp_path):
    export(tmp_path, ["project"])
    text = (tmp_path / "START.md").read_text("utf-8").partition("applies only to notebooks")[0]
    assert "source env/bin/activate" in text
    assert "project/README.md" in text
    assert ".ipynb" not in text


def test_options_for_lessons_warn_if_only_the_project_is_exported(tmp_path):
    result = CliRunner().invoke(app, ["course", "export", str(tmp_path / "out"), "project", "--otter"])
    assert result.exit_code == 0
    assert "affect only lessons" in result.output


def test_lesson_02_and_instructions_send_windows_users_to_wsl(tmp_path):
    export(tmp_path, ["02"])
    for name in ("START.md", "02_data_parallel.ipynb"):
        assert re.search(r"On Windows[^\n]*WSL", (tmp_path / name).read_text("utf-8")), name


def test_parameters_in_a_code_page_are_rejected(tmp_path):
    (tmp_path / "numbers.json").write_bytes('{"04.1": {"größe": 1}}'.encode("cp1252"))
    with pytest.raises(ArgumentError, match="Save it with the encoding UTF-8"):
        read_parameters(tmp_path / "numbers.json")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
def test_parameter_overrides_reach_text_and_check(tmp_path, encoding):
    file = tmp_path / "numbers.json"
    file.write_bytes('{"04.1":\r\n {"lr": 0.04}}\r\n'.encode(encoding))
    export(tmp_path / "out", ["04"], read_parameters(file))
    exported = read_cells(tmp_path / "out")
    assert "η = 0.04" in source(exported["exercise-04-1"])
    assert "h = 4" in source(exported["exercise-04-1"])
    open_call = re.search(r"course\.open\(.*\)\n", source(exported["setup"]))
    assert eval(open_call[0], {"course": course}).grade("04.1", 10).passed
    export(tmp_path / "other", ["05"], read_parameters(file))  # Overrides for other lessons are ignored.
    assert "numbers" not in source(read_cells(tmp_path / "other", "05")["setup"])


def test_every_parameter_appears_in_exercise_text(tmp_path):
    numbers = {id: {name: values[name] + 1 for name in values} for id, values in get_default_parameters().items()}
    export(tmp_path, numbers=numbers)  # Raises if an exercise's text does not state a parameter.
    for id, exercise in find_parameterized_exercises().items():
        text = source(read_cells(tmp_path, id[:2])[f"exercise-{id.replace('.', '-')}"])
        assert all(parameter.told.format(numbers[id][name]) in text for name, parameter in exercise.asked.items())
        assert f'open("{id[:2]}", numbers={{"' in source(read_cells(tmp_path, id[:2])["setup"])


def test_numbers_command_lists_and_writes_defaults(tmp_path):
    result = run_command("numbers", "--write", tmp_path / "numbers.json")
    others = ", ".join(f"{other:g}" for other in find_parameterized_exercises()["04.1"].asked["lr"].others)
    assert result.exit_code == 0
    assert re.search(f"04.1 +lr +0.05 +{others} +η = 0.05\n", result.output)
    assert read_parameters(tmp_path / "numbers.json") == get_default_parameters()
    repeated = run_command("numbers", "--write", tmp_path / "numbers.json")
    assert repeated.exit_code == 2
    assert "already exists" in repeated.output


def test_per_student_handouts_do_not_contain_key(tmp_path, monkeypatch):
    (tmp_path / "class.csv").write_text("Name;Number\nMüller, Jörg;0042\nAnna Berg;0043\n", encoding="utf-8")
    monkeypatch.setenv("MINILAYUP_KEY", KEY)
    result = run_command("export", tmp_path / "out", "04", "--roster", tmp_path / "class.csv")
    assert result.exit_code == 0, result.output
    folders = [tmp_path / "out" / name for name in ("Müller, Jörg 0042", "Anna Berg 0043")]
    assert sorted((tmp_path / "out").iterdir()) == sorted(folders)
    for folder, student in zip(folders, ("0042", "0043")):
        assert json.dumps(derive_parameters(KEY, student, "04")) in source(read_cells(folder)["setup"])
        assert (folder / "START.md").is_file()
    written = [file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()]
    assert written
    assert not any(KEY.encode() in content for content in written)


def test_export_without_a_roster_says_that_the_key_does_not_apply(tmp_path, monkeypatch):
    monkeypatch.setenv("MINILAYUP_KEY", KEY)
    assert "MINILAYUP_KEY applies only with --roster" in run_command("export", tmp_path, "04").output
    assert "numbers=" not in source(read_cells(tmp_path)["setup"])


def test_otter_tests_are_written_outside_handout(tmp_path):
    result = run_command("export", tmp_path / "out", "04", "--otter")
    assert result.exit_code == 0
    assert "not for students" in result.output
    assert "ADDRESS" in result.output
    assert "/archive/HEAD.zip" in result.output  # pip cannot install from the repository's web page.
    assert (tmp_path / "out-otter" / "04" / "tests").is_dir()
    assert not list((tmp_path / "out").rglob("*.py"))


def test_export_rejects_inconsistent_roster_options(tmp_path, monkeypatch):
    monkeypatch.delenv("MINILAYUP_KEY", raising=False)
    (tmp_path / "class.txt").write_text("Anna Berg\n", encoding="utf-8")
    for arguments, message in [
        (["--key", KEY], "--roster"),
        (["--roster", tmp_path / "class.txt"], "MINILAYUP_KEY"),
        (["--roster", tmp_path / "class.txt", "--key", KEY, "--otter"], "same for all"),
    ]:
        result = run_command("export", tmp_path / "out", "04", *arguments)
        assert result.exit_code == 2
        assert message in result.output
        assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("installed", ["0.1.0", "0.9.2", __version__, "0.100.0", "1.0.0.dev1"])
def test_setup_cell_tells_an_older_installation_how_to_upgrade(installed, tmp_path, monkeypatch, capsys):
    export(tmp_path, ["04"], home=HOME)
    monkeypatch.setattr("minilayup.__version__", installed)
    namespace = {}
    exec(source(read_cells(tmp_path)["setup"]), namespace)
    command = f'%pip install --upgrade "minilayup[notebook] @ {HOME}/archive/HEAD.zip"'
    assert (command in capsys.readouterr().out.splitlines()) == (installed in ("0.1.0", "0.9.2"))  # As numbers.
    assert namespace["lesson"].number == "04"  # The exercises can still be checked.


@pytest.mark.parametrize("column, id", [("email", "gamma{}@example.org"), ("login", "gx{}"), ("Canvas ID", "70{}")])
def test_namesakes_without_student_numbers_can_be_told_apart(column, id, tmp_path):
    ids = [id.format(k) for k in (1, 2)]
    roster = tmp_path / "class.csv"
    roster.write_text(f"name,{column}\n" + "".join(f"Gamma Example,{id}\n" for id in ids))
    run_command("export", tmp_path / "handout", "04", "--roster", roster, "--key", KEY)
    assert sorted(path.name for path in (tmp_path / "handout").iterdir()) == [f"Gamma Example {id}" for id in ids]

    submission = tmp_path / "in" / f"Gamma Example {ids[1]}"
    submission.mkdir(parents=True)
    (submission / "04_hogwild.pdf").write_bytes(b"%PDF-1.4\n")  # Needs no kernel.
    options = ["--out", tmp_path / "grades", "--roster", roster, "--lesson", "04", "--unconfined"]
    run_command("grade", submission.parent, *options)
    rows = csv.DictReader((tmp_path / "grades" / "points.csv").read_text("utf-8-sig").splitlines())
    assert {row["number"]: "PDF" in str(row).upper() for row in rows} == {ids[0]: False, ids[1]: True}
