"""Notebooks as students hand them in, run in real kernels: the grader says what the notebook's own check has said."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import zipfile
from pathlib import Path

import psutil
import pytest

from minilayup import ArgumentError
from minilayup.course.bundled import notebook, shipped_notebooks
from minilayup.course.grading.grade import grade
from minilayup.course.grading.gradebook import Gradebook
from minilayup.course.grading.judge import judge
from minilayup.course.grading.sandbox import MARK, mine
from minilayup.course.lesson import LESSONS
from minilayup.course.notebook import source

pytestmark = pytest.mark.grading


def solutions(lesson):
    """The reference answers of a lesson, as one cell."""
    return (shipped_notebooks() / "solutions" / f"lesson_{lesson}.py").read_text("utf-8")


def cells(lesson):
    """A lesson's code cells, as they are handed out: {id: text}."""
    book = json.loads(notebook(lesson).read_text("utf-8"))
    return {cell["id"]: source(cell) for cell in book["cells"] if cell["cell_type"] == "code"}


def hand_in(path, texts):
    made = [{"cell_type": "code", "source": text, "metadata": {}, "outputs": []} for text in texts]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps({"cells": made, "metadata": {}, "nbformat": 4, "nbformat_minor": 4}), encoding="utf-8")


def passed(said):
    return [id for id, verdict in said.verdicts.items() if verdict.passed]


def test_what_students_write_beside_their_answers_costs_them_nothing(tmp_path):
    """All at once, for each kernel takes seconds."""
    (tmp_path / "my_helper.py").write_text("largest = 8")
    (tmp_path / "numbers.json").write_text('{"workers": 8}')
    given = cells("04")
    own = [
        "%matplotlib inline\nimport numpy as np",
        "name = input('Your name: ')",
        "open(r'C:\\Users\\Anna\\notes.txt')",
        "for t in range(9)\n    print(t)",
        "import sys\nsys.exit('done')",
        "exit()",
        "import threading, time\nthreading.Thread(target=lambda: time.sleep(10**6)).start()",
        "for k in range(200_000):\n    print(k, 'x' * 40)",
        "import json\nfrom my_helper import largest\nassert json.load(open('numbers.json'))['workers'] == largest",
        "check = 8",
        "%%time\nanswer_04_1 = np.int64(largest)",
        given["stub-04-1"],  # the untouched stub below the answer
    ]
    said = judge("04", [*given.values(), *own], tmp_path)
    assert "04.1" in passed(said)
    notes = " ".join(said.notes)
    assert (
        all(word in notes for word in ("name = input", "FileNotFoundError", "SyntaxError")) and "largest" not in notes
    )


def test_answers_are_found_where_a_notebook_leaves_them():
    given = cells("04")
    reversed_order = judge("04", ["answer_04_1 = 8", *given.values()][::-1])
    assert passed(reversed_order) == ["04.1"]
    typed = judge("04", [given["setup"], 'check("04.1", 8)', given["stub-04-1"]])
    assert passed(typed) == ["04.1"]
    changed_later = judge("04", ["answer_04_1 = 8", "answer_04_1 = 7", "check('04.1', 8)"])
    assert passed(changed_later) == [] and changed_later.verdicts["04.1"].tried


def test_the_numbers_that_the_exercise_asked_with_decide():
    """04.1 with η = 0.04 in place of 0.05: 10 workers are right."""
    other = {"04.1": {"lr": 0.04}}
    setup = cells("04")["setup"].replace('course.open("04")', f'course.open("04", numbers={other})')
    assert passed(judge("04", [setup, "answer_04_1 = 10"])) == ["04.1"]
    assert passed(judge("04", ["answer_04_1 = 10"], numbers=other)) == ["04.1"]
    said = judge("04", [setup, "answer_04_1 = 10"], numbers={"04.1": {"lr": 0.06}})
    assert passed(said) == [] and said.notes == ["lesson 04 asks with other numbers than this student was given"]


def test_a_name_of_a_deleted_cell_is_found():
    """The lesson's own cells had run before the student deleted them."""
    given = cells("10")
    name = next(line.split(" = ")[0] for line in given["setup"].splitlines() if line.startswith("where = "))
    assert judge("10", [f"answer_10_1 = {{'mfu': {name} and 0.3155, 'most': 3.17}}"]).verdicts["10.1"].tried
    said = judge("05", ["missing_everywhere", "answer_05_1 = 1"])
    assert said.notes == ["the cell that begins with “missing_everywhere” ended with NameError: name "
                          "'missing_everywhere' is not defined"]  # fmt: skip


def test_a_cell_that_ends_python_or_cannot_be_stopped_is_left_out():
    deaf = "while True:\n    try:\n        import time; time.sleep(1)\n    except BaseException:\n        pass"
    own = ["import os\nos._exit(3)", "while True: pass", deaf, solutions("00")]
    said = judge("00", [*cells("00").values(), *own], seconds=2)
    assert {"00.1", "00.2"} <= set(passed(said))
    ended, stuck, late = said.notes
    assert "it ended Python" in ended and "did not stop" in stuck and "more than 2 seconds" in late


def test_an_answer_that_never_ends_costs_only_itself(monkeypatch):
    monkeypatch.setattr("minilayup.course.grading.judge.CHECK", 20.0)
    forever = "def answer_00_2():\n    while True: pass"
    said = judge("00", [solutions("00"), forever])
    assert "00.1" in passed(said) and "more than 20 seconds" in said.verdicts["00.2"].yours


def test_nothing_that_one_student_does_reaches_another(tmp_path):
    """Installed packages, files at home, processes of their own session."""
    wheel = tmp_path / "only_mine-1-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as package:
        package.writestr("only_mine.py", "x = 8")
        package.writestr("only_mine-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: only-mine\nVersion: 1\n")
        package.writestr(
            "only_mine-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
        )
        package.writestr("only_mine-1.dist-info/RECORD", "")
    first = [
        f"%pip install --no-index {wheel}",
        "import only_mine\nfrom pathlib import Path\n(Path.home() / 'mine.txt').write_text('8')",
        "import subprocess, sys\n"
        "subprocess.Popen([sys.executable, '-c', 'import time; time.sleep(600)'], start_new_session=True)",
        "answer_04_1 = only_mine.x",
    ]
    second = [
        "import only_mine\nanswer_04_1 = 8",
        "from pathlib import Path\nanswer_04_1 = (Path.home() / 'mine.txt').read_text()",
    ]
    said = judge("04", first)
    assert passed(said) == ["04.1"], said.notes
    said = judge("04", second)
    assert not said.verdicts["04.1"].tried and "only_mine" in said.notes[0] and "mine.txt" in said.notes[1]
    assert [one for one in psutil.process_iter() if _environment(one).get(MARK, "").startswith(mine())] == []
    assert subprocess.run([sys.executable, "-c", "import only_mine"], capture_output=True, check=False).returncode == 1


def test_no_student_can_read_the_key(monkeypatch):
    monkeypatch.setenv("MINILAYUP_KEY", "secret")
    said = judge("04", ["import os\nanswer_04_1 = 'MINILAYUP_KEY' not in os.environ and 8"])
    assert passed(said) == ["04.1"], said


def _environment(process):
    try:
        return process.environ()
    except psutil.Error:
        return {}


def test_a_class_that_was_interrupted_goes_on(tmp_path):
    """Killed after the first student; then only the others are graded, and the book is as if nothing had happened."""
    for name in ("ann", "ben", "cem"):
        hand_in(tmp_path / "in" / f"{name}.ipynb", ["answer_04_1 = 8"])
    command = [sys.executable, "-m", "minilayup", "course", "grade", "in", "--out", "out", "--jobs", "1"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as process:
        process.stdout.readline()  # how long a notebook takes
        first = process.stdout.readline()
        process.send_signal(signal.SIGKILL)
    assert first.startswith("ann: 04: 1")
    book = Gradebook(tmp_path / "out")
    assert [one.name for one in book] == ["ann"]
    assert {one.name for one in grade(tmp_path / "in", book)} == {"ben", "cem"}
    assert grade(tmp_path / "in", book) == [] and [one.points(["04"]) for one in book] == [1, 1, 1]


@pytest.mark.parametrize("wrong", [{"jobs": 0}, {"seconds": -1.0}, {"seconds": float("nan")}])
def test_a_limit_that_is_none_is_refused(tmp_path, wrong):
    hand_in(tmp_path / "in" / "ann.ipynb", ["answer_04_1 = 8"])
    with pytest.raises(ArgumentError, match=next(iter(wrong))):
        grade(tmp_path / "in", Gradebook(tmp_path), **wrong)


@pytest.mark.parametrize("lesson", LESSONS)
def test_the_references_get_all_points_and_an_untouched_notebook_none(lesson):
    untouched = judge(lesson, list(cells(lesson).values()))
    assert untouched.notes == [] and not any(verdict.tried for verdict in untouched.verdicts.values())
    right = judge(lesson, [*cells(lesson).values(), solutions(lesson)])
    assert right.notes == [] and set(passed(right)) == set(right.verdicts)


def test_the_kernels_of_a_stopped_grader_end(tmp_path):
    hand_in(tmp_path / "in" / "ann.ipynb", ["answer_04_1 = 8\nimport time\ntime.sleep(600)"])
    command = [sys.executable, "-m", "minilayup", "course", "grade", "in"]
    with subprocess.Popen(
        command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        kernel = _kernel(process)
        process.send_signal(signal.SIGINT)
        said, _ = process.communicate(timeout=60)
    assert process.returncode == 130 and "goes on from here" in said and "Traceback" not in said
    assert not psutil.pid_exists(kernel) and not list(Path(tmp_path).rglob("*.part"))


def _kernel(grader):
    """The number of the first kernel that a grader has started."""
    while grader.poll() is None:
        for child in psutil.Process(grader.pid).children(recursive=True):
            if MARK in _environment(child) and "ipykernel_launcher" in " ".join(child.cmdline()):
                return child.pid
    raise AssertionError(grader.stdout.read())


def test_only_lessons_that_count_give_points(tmp_path):
    hand_in(tmp_path / "in" / "ann" / "other.ipynb", ["answer_05_1 = 8"])
    (ann,) = grade(tmp_path / "in", Gradebook(tmp_path), lessons=["04"])
    assert ann.books == [] and ann.notes == ["other.ipynb belongs to lesson 05, which does not count here"]
    assert grade(tmp_path / "in", Gradebook(tmp_path), lessons=["04"]) == []
