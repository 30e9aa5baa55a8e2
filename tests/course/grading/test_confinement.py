"""Tests of what a confined submission can reach. Every file, process and server that it tries is the test's own."""

import json
import os
import socket
import subprocess
import sys
import venv
import zipfile
from pathlib import Path

import psutil
import pytest

from minilayup.course.bundled import shipped_notebooks
from minilayup.course.grading import confinement, runner
from minilayup.course.grading.judge import judge
from minilayup.course.grading.workspace import Limits, create_workspace, get_tag_prefix, iter_processes
from tests.course.grading.test_judge import list_passed

PROBE = """
import json, os, pathlib, psutil, socket

def is_reached(attempt):
    try:
        return bool(attempt())
    except (OSError, psutil.Error):
        return False

attempts = dict(
    file=lambda: pathlib.Path(FOLDER, "class.csv").read_text(),
    overwrite=lambda: open(FOLDER + "/class.csv", "r+"),
    package=lambda: os.access(lu.__file__, os.W_OK),
    python=lambda: os.access(psutil.__path__[0], os.W_OK),
    solution=lambda: lesson.solution("04.4"),
    solution_file=lambda: os.listdir(SOLUTIONS),
    variable=lambda: os.environ.get("INSTRUCTORS_TOKEN"),
    process=lambda: psutil.Process(PID).create_time() == STARTED,
    network=lambda: socket.create_connection(("127.0.0.1", PORT)),
)
raise ValueError(json.dumps({name: is_reached(attempt) for name, attempt in attempts.items()}))
"""


@pytest.mark.grading
@pytest.mark.parametrize("is_confined", [True, False])
def test_submission_reaches_nothing_of_the_instructors_only_if_it_is_confined(tmp_path, monkeypatch, is_confined):
    monkeypatch.setenv("INSTRUCTORS_TOKEN", "secret")
    monkeypatch.setenv("MINILAYUP_KEY", "secret")
    monkeypatch.syspath_prepend(tmp_path)  # As `python -m minilayup` adds the working directory.
    (tmp_path / "class.csv").write_text("name")
    with socket.create_server(("127.0.0.1", 0)) as server:
        values = {"FOLDER": str(tmp_path), "SOLUTIONS": str(shipped_notebooks() / "solutions"), "PID": os.getpid()}
        values |= {"STARTED": psutil.Process().create_time(), "PORT": server.getsockname()[1]}
        answer = "answer_04_1 = 'MINILAYUP_KEY' not in os.environ and 8"
        result = judge("04", [f"globals().update({values})", PROBE, answer], limits=Limits(is_confined=is_confined))
    reached = json.loads(result.notes[0].partition("ValueError: ")[2])
    assert reached == dict.fromkeys(reached, not is_confined)
    assert list_passed(result) == ["04.1"]


@pytest.mark.grading
def test_submission_keeps_its_packages_files_processes_and_output_to_itself(tmp_path, capfd):
    with zipfile.ZipFile(tmp_path / "only_mine-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("only_mine.py", "x = 8")
        wheel.writestr("only_mine-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: only-mine\nVersion: 1\n")
        wheel.writestr("only_mine-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr("only_mine-1.dist-info/RECORD", "")
    names = [f"/tmp/{tmp_path.name}.txt", f"/dev/shm/{tmp_path.name}.txt"]
    cells = [
        "%pip install --no-index only_mine-1-py3-none-any.whl",
        f"import os, pathlib\nfor name in {names} + ['~/a', 'b']: pathlib.Path(name).expanduser().write_text('8')",
        "for descriptor in (1, 2): os.write(descriptor, b'from the submission')",
        "import subprocess\nsubprocess.Popen(['/bin/sleep', '600'], start_new_session=True, env={})",
        "import only_mine\nanswer_04_1 = only_mine.x",
    ]
    result = judge("04", cells, tmp_path)
    assert (list_passed(result), result.notes) == (["04.1"], [])
    assert not any(map(os.path.exists, [*names, tmp_path / "b"]))
    assert not list(Path(sys.prefix).glob("lib/*/site-packages/only_mine*"))
    assert not list(iter_processes(get_tag_prefix()))
    assert "from the submission" not in "".join(capfd.readouterr())


@pytest.mark.grading
def test_private_files_next_to_the_interpreter_are_hidden(tmp_path, monkeypatch):
    venv.create(tmp_path, symlinks=True)
    (tmp_path / "home/bin").mkdir(parents=True)
    (tmp_path / "home/bin/python").symlink_to(os.path.realpath(sys.executable))
    (tmp_path / "bin/python").unlink()
    (tmp_path / "bin/python").symlink_to("../home/bin/python")
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    monkeypatch.setattr(sys, "executable", str(tmp_path / "bin/python"))
    for name in ("class.csv", "home/bin/grade.sh", "bin/activate", "lib/visible"):
        (tmp_path / name).write_text(f"content of {name}\n")
    with create_workspace(is_confined=True) as workspace:
        subprocess.run([*workspace.prefix, sys.executable, "-c", "import ctypes"], check=True)
        command = [*workspace.prefix, "grep", "--recursive", "--no-filename", "content of", tmp_path]
        lines = subprocess.run(command, capture_output=True, text=True).stdout.splitlines()
    assert set(lines) == {"content of lib/visible"}


@pytest.mark.grading
@pytest.mark.usefixtures("forked_kernels")
@pytest.mark.parametrize("name", ["04.3.json", "04.1.answers"])
def test_grader_does_not_follow_a_link_in_place_of_a_verdict_or_an_answer(tmp_path, name):
    (tmp_path / "other.json").write_text(json.dumps(dict.fromkeys(["passed", "tried", "expected", "yours", "hint"], 1)))
    with pytest.raises(OSError, match="symbolic links"):
        judge("04", [f"import os\nos.symlink({str(tmp_path / 'other.json')!r}, '../{name}')"])


@pytest.mark.parametrize(
    ("script", "cause"), [(None, "not found"), ("echo no namespaces >&2; exit 1", "no namespaces")]
)
def test_nothing_runs_without_confinement_unless_the_instructor_says_so(course, monkeypatch, script, cause):
    monkeypatch.setattr(runner, "check_confinement", confinement.check_confinement)
    monkeypatch.setattr(runner, "create_workspace", create_workspace)
    monkeypatch.setenv("PATH", str(course.folder))
    monkeypatch.setattr(os, "defpath", "")
    if script:
        course.put("bwrap", f"#!/bin/sh\n{script}\n").chmod(0o755)
    course.put("in/Anna Berg/a.ipynb", 2)
    output = course.grade("in", exit_code=2)
    assert all(text in output for text in (cause, "bubblewrap", "--unconfined"))
    assert not (course.out / "book.jsonl").exists()

    course.grade("in", "--unconfined")
    assert "0 graded" in course.grade("in")  # The reports alone need no confinement.
    assert course.points() == [("Anna Berg", "2")]
