"""Tests that `minilayup lab` finds the notebooks in any installation and never overwrites edited ones."""

import json
import re
import shutil
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from typer.testing import CliRunner

from minilayup import ArgumentError
from minilayup.cli import app
from minilayup.course import bundled
from minilayup.course import open as open_lesson

ROOT = Path(__file__).parents[2]
LESSONS = ROOT / "notebooks"
# The project's race creates race.png, and the manual quotes the code `replicas[i](x)`.
LINK = re.compile(r'(?:\]\(|(?:href|src|srcset)=")(?!https?:|#|race\.png|x\)`)([^)"#\s]+)')


def list_packaged_files(folder: Path) -> list[Path]:
    """Return the files in the notebooks folder that pyproject.toml includes in the package."""
    setuptools = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["setuptools"]
    assert setuptools["package-dir"]["minilayup._notebooks"] == "notebooks"
    return [file for pattern in setuptools["package-data"]["minilayup._notebooks"] for file in folder.glob(pattern)]


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Simulate an installed wheel, and return an empty working directory."""
    package = tmp_path / "site" / "minilayup"
    working_folder = tmp_path / "here"
    for file in list_packaged_files(LESSONS):
        copy = package / "_notebooks" / file.relative_to(LESSONS)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, copy)
    working_folder.mkdir()
    monkeypatch.setattr(bundled, "PACKAGE", package)
    monkeypatch.chdir(working_folder)
    return working_folder


def test_package_includes_notebooks_but_not_solutions() -> None:
    excluded = {"__pycache__", ".ipynb_checkpoints", "solutions", "gossip_ranks.py"}  # Lesson 08 writes the script.
    assert set(list_packaged_files(LESSONS)) == {file for file in LESSONS.rglob("*.*") if not excluded & {*file.parts}}


@pytest.mark.slow
def test_installed_package_copies_only_missing_notebooks(installed: Path) -> None:
    folder = bundled.lesson_folder(Path("mine"))
    assert folder == installed / "mine"
    assert all((folder / file.relative_to(LESSONS)).exists() for file in list_packaged_files(LESSONS))
    (folder / "00_start_here.ipynb").write_text("my answers")
    (folder / "01_sync_sgd.ipynb").unlink()
    assert bundled.lesson_folder(Path("mine")) == folder
    assert (folder / "00_start_here.ipynb").read_text() == "my answers"
    assert (folder / "01_sync_sgd.ipynb").exists()
    assert bundled.lesson_folder() == installed / "minilayup-lessons"


def git(folder, *arguments):
    identity = ["-c", "user.name=Test", "-c", "user.email=test@example.org"]
    return subprocess.run(["git", *identity, *arguments], cwd=folder, check=True, capture_output=True, text=True).stdout


def replace_text(file, old, new):
    text = file.read_text("utf-8")
    assert old in text
    file.write_text(text.replace(old, new), "utf-8")


class Course:
    """A repository with two lessons and the project, and a student's clone of it."""

    FIRST, SECOND, PROJECT = "00_start_here.ipynb", "04_hogwild.ipynb", "project/mylayup/sync.py"

    def __init__(self, root):
        self.upstream, self.clone = root / "upstream", root / "a clone"
        self.tracked, self.own = self.clone / "notebooks", self.clone / "minilayup-lessons"
        names = [self.FIRST, self.SECOND, self.PROJECT, "project/REPORT.md", "solutions/lesson_04.py"]
        for name in [".gitignore", "minilayup/core/methods.py", *(f"notebooks/{name}" for name in names)]:
            (self.upstream / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(ROOT / name, self.upstream / name)
        for arguments in (["init"], ["add", "."], ["commit", "-m", "Release"], ["clone", ".", self.clone]):
            git(self.upstream, *arguments)

    def answer(self, folder, value="90.625"):
        replace_text(folder / self.FIRST, "answer_00_1 = ...", f"answer_00_1 = {value}")

    def release(self):
        """Change every file upstream, including the line that `answer` changes."""
        notebooks = self.upstream / "notebooks"
        replace_text(notebooks / self.FIRST, "# A percentage.", "# New release.")
        replace_text(notebooks / self.SECOND, "## Summary", "## New release.")
        for file in (notebooks / self.PROJECT, self.upstream / "minilayup/core/methods.py"):
            file.write_text(file.read_text("utf-8") + "# New release.\n", "utf-8")
        git(self.upstream, "commit", "-am", "Next release")

    def read(self, name):
        return (self.own / name).read_text("utf-8")


@pytest.fixture
def course(tmp_path, monkeypatch):
    course = Course(tmp_path)
    monkeypatch.setattr(bundled, "PACKAGE", course.clone / "minilayup")
    monkeypatch.chdir(course.clone)
    return course


@pytest.mark.slow
def test_answers_do_not_block_a_pull_and_only_untouched_files_are_updated(course, capsys):
    assert bundled.lesson_folder() == course.own
    assert not list(course.own.rglob("solutions"))
    course.answer(course.own)
    opened = json.loads(course.read(course.SECOND))  # JupyterLab saves such changes without any input.
    opened["metadata"]["language_info"] = {"version": "3.99"}
    opened["cells"][3]["metadata"]["trusted"] = True
    (course.own / course.SECOND).write_text(json.dumps(opened))
    bundled.lesson_folder()
    assert "3.99" in course.read(course.SECOND)  # Another JupyterLab may have it open.
    assert not capsys.readouterr().out
    assert not git(course.clone, "status", "--porcelain")

    course.release()
    git(course.clone, "pull")
    bundled.lesson_folder()
    assert "90.625" in course.read(course.FIRST)
    assert all("New release." in course.read(name) for name in (course.SECOND, course.PROJECT))
    assert re.findall(r"\w+\.(?:ipynb|py)", capsys.readouterr().out) == [course.FIRST]

    bundled.lesson_folder()
    assert "90.625" in course.read(course.FIRST)
    (course.own / course.FIRST).rename(course.own / "mine.ipynb")
    bundled.lesson_folder()
    assert "New release." in course.read(course.FIRST)
    assert "90.625" in course.read("mine.ipynb")
    assert not capsys.readouterr().out


@pytest.mark.sampled
@pytest.mark.parametrize("change", ["run", "damaged", "project", "no record", "damaged record"])
def test_upgrade_keeps_any_work(course, change, capsys):
    bundled.lesson_folder()
    file = course.own / (course.PROJECT if change == "project" else course.SECOND)
    if change == "run":  # Its outputs may be measurements.
        replace_text(file, '"execution_count": null', '"execution_count": 1')
    else:
        file.write_bytes(file.read_bytes()[:-40] + b"\xe9")
    if change == "no record":
        (course.own / bundled.RECORD).unlink()
    elif change == "damaged record":
        (course.own / bundled.RECORD).write_text("{")
    work = file.read_bytes()
    course.release()
    git(course.clone, "pull")
    bundled.lesson_folder()
    assert file.read_bytes() == work
    assert file.name in capsys.readouterr().out


@pytest.mark.parametrize(
    "record", ["[]", "null", "7", '"text"', *(f'{{"NAME": {x}}}' for x in ("7", "null", "{}", "[7]"))]
)
def test_record_of_the_wrong_type_keeps_the_work(course, record):
    course.answer(bundled.lesson_folder())
    (course.own / bundled.RECORD).write_text(record.replace("NAME", course.FIRST))
    bundled.lesson_folder()
    assert "90.625" in course.read(course.FIRST)


def test_lessons_link_every_file_of_the_package_that_they_name():
    for file in LESSONS.glob("*.ipynb"):
        cells = json.loads(file.read_bytes())["cells"]
        text = "\n".join("".join(cell["source"]) for cell in cells if cell["cell_type"] == "markdown")
        unlinked = re.sub(r"\[[^\]]*\]\([^)]*\)", "", text)
        assert re.findall(r"\b(?:minilayup|docs|data|bench)/[\w/.-]+\.\w+", unlinked) == [], file.name


def test_only_real_links_to_the_repository_change(course):
    link = "[i](../minilayup/core/methods.py)"
    text = (
        f"f[i](x), [mine](gone.md), [up](../gone), `{link}`, ``a`{link}``, \\{link}\n\n    {link}\n\n~~~\n{link}\n~~~\n"
    )

    def make_notebook(real_link):
        code = {"cell_type": "code", "source": link, "outputs": [{"text": link, "data": {"text/markdown": link}}]}
        markdown = {"cell_type": "markdown", "source": (text + real_link).splitlines(keepends=True)}
        return {"cells": [code, {"cell_type": "raw", "source": link}, markdown]}

    (course.tracked / course.FIRST).write_text(json.dumps(make_notebook(link)))
    (course.tracked / "notes.md").write_text(text + link)
    (course.tracked / "damaged.ipynb").write_text(link)
    bundled.lesson_folder()
    redirected = link.replace("..", "reference")
    assert json.loads(course.read(course.FIRST)) == make_notebook(redirected)
    assert course.read("notes.md") == text + redirected
    assert course.read("damaged.ipynb") == link


@pytest.mark.sampled
@pytest.mark.parametrize("place", ["notebooks/project", "minilayup-lessons", "minilayup-lessons/project"])
def test_start_from_a_subfolder_of_a_moved_clone_opens_the_answers(course, place, monkeypatch):
    course.answer(bundled.lesson_folder())
    monkeypatch.chdir(course.upstream)
    moved = course.clone.rename(course.clone.with_name("moved"))
    monkeypatch.setattr(bundled, "PACKAGE", moved / "minilayup")
    monkeypatch.chdir(moved / place)
    assert "90.625" in (bundled.lesson_folder() / course.FIRST).read_text("utf-8")


def test_lab_leaves_ctrl_c_to_jupyterlab_and_keeps_its_notes_visible(course, monkeypatch):
    def run_jupyterlab(command, env):
        assert "--log-level=ERROR" in command
        assert signal.getsignal(signal.SIGINT) not in (handler, signal.SIG_IGN)
        signal.raise_signal(signal.SIGINT)
        print("Shut down?")
        return 7

    course.answer(bundled.lesson_folder())
    course.release()
    git(course.clone, "pull")
    handler = signal.getsignal(signal.SIGINT)
    monkeypatch.setattr("minilayup.commands.lab.find_spec", lambda name: object())
    monkeypatch.setattr(subprocess, "call", run_jupyterlab)
    result = CliRunner().invoke(app, ["lab"])
    assert result.exit_code == 7
    assert [part.count("Kept your edited") for part in result.stdout.split("Shut down?")] == [1, 1]
    assert signal.getsignal(signal.SIGINT) == handler


@pytest.mark.sampled
@pytest.mark.parametrize("before", ["nothing", "copied by hand", "staged", "earlier start"])
def test_copy_of_a_file_that_was_edited_in_the_checkout_is_never_replaced(course, before):
    if before == "earlier start":
        bundled.lesson_folder()
    (course.tracked / course.PROJECT).write_text("my code")
    if before == "copied by hand":
        shutil.copytree(course.tracked / "project", course.own / "project")
    elif before == "staged":
        git(course.clone, "add", "notebooks")
    bundled.lesson_folder()
    git(course.clone, "restore", "--staged", "--worktree", "notebooks")
    bundled.lesson_folder()
    assert course.read(course.PROJECT) == "my code"


@pytest.mark.parametrize("variable", ["GIT_DIR", "PATH"], ids=["Git fails", "Git is missing"])
def test_copy_is_never_replaced_if_git_could_not_list_the_edits(course, variable, monkeypatch, tmp_path):
    (course.tracked / course.PROJECT).write_text("my code")
    with monkeypatch.context() as without_git:
        without_git.setenv(variable, str(tmp_path / "missing"))
        bundled.lesson_folder()
    git(course.clone, "restore", "notebooks")
    bundled.lesson_folder()
    assert course.read(course.PROJECT) == "my code"


def test_copy_of_a_notebook_that_was_run_in_the_checkout_is_never_replaced(course):
    (course.clone / ".git").rename(course.clone / "not a repository")
    course.answer(course.tracked)
    replace_text(course.tracked / course.FIRST, '"execution_count": null', '"execution_count": 1')
    bundled.lesson_folder()
    shutil.copyfile(LESSONS / course.FIRST, course.tracked / course.FIRST)  # As by unpacking a newer archive.
    bundled.lesson_folder()
    assert "90.625" in course.read(course.FIRST)


def test_edited_copy_of_the_library_is_updated_and_kept(course, capsys):
    bundled.lesson_folder()
    file = course.own / "reference/minilayup/core/methods.py"
    file.write_text("my method")
    course.release()
    git(course.clone, "pull")
    bundled.lesson_folder()
    (other,) = file.parent.glob("methods_*.py")
    assert "New release." in file.read_text("utf-8")
    assert other.read_text() == "my method"
    assert other.name in capsys.readouterr().out


@pytest.mark.sampled
@pytest.mark.parametrize("case", ["default", "chosen", "earlier release", "without git"])
def test_git_clean_spares_the_answers(course, monkeypatch, case):
    with monkeypatch.context() as patch:
        if case == "without git":
            patch.setenv("PATH", "")
        folder = bundled.lesson_folder(Path("week 1/mine") if case == "chosen" else None)
    course.answer(folder)
    if case == "earlier release":
        shutil.rmtree(folder / ".git")
        bundled.lesson_folder()
    git(course.clone, "clean", "-xdf")
    assert "90.625" in (folder / course.FIRST).read_text("utf-8")


def test_lessons_can_be_added_to_a_repository_of_the_student(course, tmp_path):
    git(tmp_path, "init", "homework")
    bundled.lesson_folder(tmp_path / "homework/lessons")
    assert f"lessons/{course.FIRST}" in git(tmp_path / "homework", "add", "--verbose", ".")


def test_links_in_html_lead_to_the_copies(course):
    page = '<a href="{}#top"><img src="logo.png" {}></a> `<img src="code.png">`'
    (course.clone / "guide.md").write_text(page.format(f"notebooks/{course.FIRST}", 'srcset="missing.png"'))
    (course.clone / "logo.png").write_bytes(b"")
    (course.tracked / "notes.md").write_text("[a](../guide.md)")
    bundled.lesson_folder()
    assert course.read("reference/guide.md") == page.format(f"../{course.FIRST}", "")
    assert (course.own / "reference/logo.png").exists()


def test_authors_open_the_notebooks_themselves(course):
    assert bundled.lesson_folder(Path("notebooks")) == course.tracked
    assert not git(course.clone, "status", "--porcelain", "--ignored")


@pytest.mark.slow
def test_folder_of_a_checkout_has_working_links_and_solutions_only_through_reveal(tmp_path, monkeypatch, capsys):
    folder = bundled.lesson_folder(tmp_path)
    for file in [*folder.glob("*.ipynb"), *folder.rglob("*.md")]:
        for link in LINK.findall(file.read_text("utf-8")):
            assert (file.parent / link).is_file(), (file, link)
    assert {file.name for file in (folder / "reference/minilayup/core").glob("*.py")} == {
        file.name for file in (ROOT / "minilayup/core").glob("*.py")
    }
    assert not list(folder.rglob("lesson_*.py"))

    monkeypatch.chdir(folder)
    lesson = open_lesson("04")
    lesson.check("04.1", 1)
    lesson.reveal("04.1")
    assert "answer_04_1 = " in capsys.readouterr().out


@pytest.mark.slow
def test_copies_of_the_manual_have_an_anchor_for_every_link_to_a_section(tmp_path):
    folder = bundled.lesson_folder(tmp_path)
    links = [
        (file.parent / path if path else file, anchor)
        for file in [*folder.glob("*.ipynb"), *folder.rglob("*.md")]
        for path, anchor in re.findall(r"\]\(([\w./-]*)#([^)\s]+)\)", file.read_text("utf-8"))
    ]
    assert len(links) > 18
    for page, anchor in links:
        assert re.search(rf'<a id="{anchor}"></a>\n\n#', page.read_text("utf-8")), (page, anchor)


def test_only_headings_of_the_manual_get_anchors(course):
    page = "# Time to DDP's `loss`\n\n```sh\n# A comment\n```\n"
    (course.clone / "guide.md").write_text(page)
    (course.tracked / "notes.md").write_text("# Mine\n[a](../guide.md#time-to-ddps-loss)")
    bundled.lesson_folder()
    assert course.read("reference/guide.md") == f'<a id="time-to-ddps-loss"></a>\n\n{page}'
    assert course.read("notes.md") == "# Mine\n[a](reference/guide.md#time-to-ddps-loss)"


def test_unwritable_folder_is_rejected(installed: Path) -> None:
    (installed / "file").write_text("in the way")
    with pytest.raises(ArgumentError, match="cannot be written to"):
        bundled.lesson_folder(Path("file"))


@pytest.mark.slow
def test_lab_starts_jupyterlab_in_notebook_folder(installed: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    commands: list[list[str]] = []
    monkeypatch.setattr("minilayup.commands.lab.find_spec", lambda name: object())
    monkeypatch.setattr(subprocess, "call", lambda command, env: commands.append(command) or 0)
    result = CliRunner().invoke(app, ["lab", "mine", "--allow-root", "--port", "9000", "--no-browser"])
    assert result.exit_code == 0
    assert f"The notebooks are in {installed / 'mine'}." in result.stdout
    CliRunner().invoke(app, ["lab"])
    first = "--LabApp.default_url=/lab/tree/00_start_here.ipynb"
    options = ["--port=9000", "--ServerApp.port_retries=0", "--no-browser", "--allow-root"]
    assert commands[0][2:] == ["jupyterlab", f"--notebook-dir={installed / 'mine'}", first, *options]
    assert CliRunner().invoke(app, ["lab", "--port", "70000"]).exit_code == 2

    monkeypatch.setattr(bundled, "PACKAGE", ROOT / "minilayup")
    CliRunner().invoke(app, ["lab", str(LESSONS)])
    assert commands[-1] == [
        sys.executable,
        "-m",
        "jupyterlab",
        f"--notebook-dir={ROOT}",
        "--LabApp.default_url=/lab/tree/notebooks/00_start_here.ipynb",
    ]


@pytest.mark.slow
def test_every_link_in_a_student_folder_opens(installed: Path) -> None:
    shutil.copytree(ROOT / "docs", bundled.PACKAGE / "_docs")
    shutil.copytree(ROOT / "data", bundled.PACKAGE / "_data")
    for name in ("core", "standalone"):
        shutil.copytree(ROOT / "minilayup" / name, bundled.PACKAGE / name)
    folder = bundled.lesson_folder(Path("mine"))
    for file in [*folder.glob("*.ipynb"), *folder.rglob("*.md")]:
        for link in LINK.findall(file.read_text("utf-8")):
            assert (file.parent / link).resolve().is_relative_to(folder), (file, link)
            assert (file.parent / link).is_file(), (file, link)
    lesson = (folder / "09_layup.ipynb").read_text("utf-8")
    assert "](race.png)" in (folder / "project/REPORT.md").read_text("utf-8")
    assert "(reference/docs/glossary.md)" in lesson
    assert "(reference/minilayup/core/methods.py)" in lesson

    (folder / "reference/minilayup/core/methods.py").write_text("an earlier version")
    bundled.lesson_folder(Path("mine"))
    assert "def layup" in (folder / "reference/minilayup/core/methods.py").read_text("utf-8")


def test_cells_find_the_commands_of_an_environment_that_is_not_activated(installed, monkeypatch):
    environments = []
    monkeypatch.setenv("PATH", str(installed))
    monkeypatch.setattr("minilayup.commands.lab.find_spec", lambda name: object())
    monkeypatch.setattr(subprocess, "call", lambda command, env: environments.append(env) or 0)
    CliRunner().invoke(app, ["lab"])
    path = environments[0]["PATH"]
    assert shutil.which("minilayup", path=path)
    assert shutil.which("torchrun", path=path)
    assert path.endswith(str(installed))
