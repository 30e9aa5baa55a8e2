"""Tests that the exported project's own test suite accepts correct solutions and explains typical mistakes."""

import json
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from minilayup.course.grading.handout import export

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
SOLUTION = ROOT / "notebooks" / "solutions" / "project" / "mylayup"
REQUEST = "self.outbox.put((self.peer, REQUEST, index, parameter.data.clone()))"
ALL_REDUCE = "self.works.append(dist.all_reduce(parameter.grad, async_op=True))"

# name: (file, {text of the reference solution: its replacement}, the test that must fail, a part of its verdict)
MISTAKES = {
    "import of minilayup": ("sync", {"import torch\n": "import torch, minilayup\n"}, "per_step", "minilayup"),
    "sum of gradients": ("sync", {"flat /= dist.get_world_size()": "pass"}, "1_sync and frozen", "You summed"),
    "frozen weights differ": (
        "sync",
        {"in model.parameters():": "in list_trainable(model):"},
        "1_sync and frozen",
        "including the frozen ones",
    ),
    "all-reduce per tensor": (
        "sync",
        {"dist.all_reduce(flat)": "[dist.all_reduce(part) for part in flat.split(8)]"},
        "per_step",
        "Concatenate",
    ),
    "blocking hook": ("overlap", {ALL_REDUCE: "dist.all_reduce(parameter.grad)"}, "late_rank", "overlap.py, line"),
    "no momentum": ("layerwise", {"mul_(self.momentum)": "zero_()"}, "with_momentum", "without momentum"),
    "moving average": (
        "layerwise",
        {"add_(parameter.grad)": "add_(parameter.grad, alpha=1 - self.momentum)"},
        "with_momentum",
        "moving average",
    ),
    "write seen by autograd": (
        "gossip",
        {"self.parameters[index].data\n": "self.parameters[index].detach()\n"},
        "middle",
        "Write to its .data",
    ),
    "one-sided exchange": ("gossip", {".data.sub_(change)": ""}, "both_copies", "Move both copies"),
    "crossed exchanges swap": ("gossip", {"change.zero_()": "pass"}, "crossed", "swap the copies"),
    "hook waits for the reply": (
        "gossip",
        {REQUEST: f"{REQUEST}; self.lock.wait_for(lambda: not self.pending)"},
        "outage",
        "Neither send nor wait",
    ),
    "requests pile up": (
        "gossip",
        {" and index not in self.pending": "", "del self.pending[index]": "self.pending.pop(index, None)"},
        "outage",
        "while its last one is unfinished",
    ),
    "thread is never stopped": (
        "gossip",
        {"self.outbox.put(((self.rank + 1) % dist.get_world_size(), STOP, 0, None))": "pass"},
        "are_sent",
        "close() returns on every rank",
    ),
}


@pytest.fixture
def starter(tmp_path):
    export(tmp_path, ["project"])
    return tmp_path / "project"


@pytest.fixture
def solved(starter):
    shutil.copytree(SOLUTION, starter / "mylayup", dirs_exist_ok=True)
    return starter


def run_pytest(folder, *arguments):
    command = [sys.executable, "-m", "pytest", *map(str, arguments)]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False).stdout


def test_reference_solution_earns_all_points_in_the_documented_autograder(tmp_path, monkeypatch):
    export(tmp_path / "source", ["project"])
    shutil.copytree(SOLUTION, tmp_path / "submission" / "mylayup")
    (tmp_path / "results").mkdir()
    script = re.search(r"# run_autograder\n(.*?)```", (ROOT / "docs" / "teaching.md").read_text("utf-8"), re.DOTALL)[1]
    script = script.replace("/autograder", shlex.quote(str(tmp_path))).replace("python3", shlex.quote(sys.executable))
    monkeypatch.setenv("PYTEST_ADDOPTS", shlex.join(["--basetemp", str(tmp_path / "temporary")]))
    subprocess.run(["bash", "-c", script], check=True)

    results = json.loads((tmp_path / "results" / "results.json").read_text())
    assert results["score"] == 80, results["output"]
    assert "not run" not in results["output"]
    race = next((tmp_path / "temporary").glob("*/race.json"))
    assert race.with_suffix(".png").stat().st_size
    assert [run["method"] for run in json.loads(race.read_text())] == ["sync", "overlap", "gossip"] * 2


def test_starter_is_unattempted(starter):
    output = run_pytest(starter, "-k", "not race")
    assert "Total: 0 of 80" in output
    assert "Not attempted" in output
    assert "Not yet" not in output


def test_another_protocol_is_accepted(solved):
    shutil.copy(Path(__file__).with_name("swapping_gossip.py"), solved / "mylayup" / "gossip.py")
    output = run_pytest(solved, "tests/test_4_gossip.py")
    assert "Total: 36 of 80" in output, output


@pytest.mark.parametrize("mistake", MISTAKES)
def test_mistake_is_explained(solved, mistake):
    name, replacements, test, explanation = MISTAKES[mistake]
    file = solved / "mylayup" / f"{name}.py"
    text = file.read_text("utf-8")
    for old, new in replacements.items():
        assert text.count(old) == 1, old
        text = text.replace(old, new)
    file.write_text(text, "utf-8")

    output = run_pytest(solved, "-k", test)
    assert "1 failed" in output, output
    assert "✘ Not yet." in output
    assert explanation in output, output
