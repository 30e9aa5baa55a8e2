"""Tests that the exported project's own test suite accepts correct solutions and explains typical mistakes."""

import json
import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
import torch
from forked import Forked

from minilayup.course.grading.handout import export

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
SOLUTION = ROOT / "notebooks" / "solutions" / "project" / "mylayup"
REQUEST = "self.outbox.put((self.peer, REQUEST, index, parameter.data.clone()))"
ALL_REDUCE = "self.works.append(dist.all_reduce(parameter.grad, async_op=True))"
UPDATE = "super().on_gradient(index, parameter)"
APPLY_REPLY = "self.parameters[index].data.sub_(change)"
LOCK = "with self.lock:\n            "
NO_LOCK = "if True:\n            "
NO_REQUEST = {"self.peer is not None and index not in self.pending": "False"}
AVERAGE = "[dist.all_reduce(weights.data.div_(dist.get_world_size())) for weights in self.parameters]"

# name: {text of the reference solution: its replacement}
WITHOUT_GOSSIP = {
    "no message": NO_REQUEST,
    "messages are ignored": {"(theirs - weights) / 2": "0 * theirs"},
    "mean in close": NO_REQUEST | {"super().close()": f"super().close(); {AVERAGE}"},
    "all-reduce": NO_REQUEST | {"super().step(inputs, targets)": f"super().step(inputs, targets); {AVERAGE}"},
    "all-reduce in the background": NO_REQUEST
    | {UPDATE: f"{UPDATE}; dist.all_reduce(parameter.data.div_(dist.get_world_size()), async_op=True)"},
}

# name: (correct design, {its text: its replacement}, the test that must fail, a part of its verdict)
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
    "only the last all-reduce is awaited": (
        "overlap",
        {"in self.works:": "in self.works[-1:]:"},
        "2_overlap and equals",
        "Wait for every all-reduce",
    ),
    "only the last bucket is averaged": (
        "bucketed_overlap",
        {"in self.sent:": "in self.sent[-1:]:"},
        "2_overlap and equals",
        "copy every bucket back",
    ),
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
    "crossed exchanges swap between servers": ("server_gossip", {"change.zero_()": "pass"}, "crossed", "swap the"),
    "update without the lock": ("gossip", {LOCK + UPDATE: NO_LOCK + UPDATE}, "is_lost", "Hold the same lock"),
    "request without the lock": (
        "gossip",
        {LOCK + "midpoint": NO_LOCK + "midpoint"},
        "is_lost",
        "a request changed it",
    ),
    "reply without the lock": (
        "gossip",
        {LOCK + APPLY_REPLY: f"{APPLY_REPLY}\n        {LOCK}"},
        "is_lost",
        "a reply changed it",
    ),
    "close does not wait for replies": (
        "gossip",
        {"self.lock.wait_for(lambda: not self.pending)": "pass"},
        "nothing_behind",
        "Apply every reply before close() returns",
    ),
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


def edit(file, replacements):
    text = file.read_text("utf-8")
    for old, new in replacements.items():
        assert text.count(old) == 1, old
        text = text.replace(old, new)
    file.write_text(text, "utf-8")


def install(project, design):
    """Return the file of a part, such as "gossip". A design from this folder, such as "server_gossip", replaces it."""
    variant, _, part = design.rpartition("_")
    file = project / "mylayup" / f"{part}.py"
    if variant:
        shutil.copy(Path(__file__).with_name(f"{design}.py"), file)
    return file


def main(folder, *arguments):
    os.chdir(folder)
    pytest.main(list(arguments))


def run_pytest(folder, *arguments):
    process = Forked(__name__, [folder, *arguments], {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"})
    try:
        return "".join(process.communicate(timeout=240))
    finally:
        process.kill()
        process.wait()


def run_autograder(folder):
    """Run the manual's script for Gradescope, and return its results."""
    (folder / "results").mkdir()
    script = re.search(r"# run_autograder\n(.*?)```", (ROOT / "docs" / "teaching.md").read_text("utf-8"), re.DOTALL)[1]
    script = script.replace("/autograder", shlex.quote(str(folder)))
    script = script.replace("/opt/env/bin/python", shlex.quote(sys.executable))
    subprocess.run(["bash", "-c", script], check=True)
    return json.loads((folder / "results" / "results.json").read_text())


def test_reference_solution_earns_all_points_in_the_documented_autograder(tmp_path, monkeypatch):
    export(tmp_path / "source", ["project"])
    shutil.copytree(SOLUTION, tmp_path / "submission" / "project" / "mylayup")
    monkeypatch.setenv("PYTEST_ADDOPTS", shlex.join(["--basetemp", str(tmp_path / "temporary")]))

    results = run_autograder(tmp_path)
    assert results["score"] == 80, results["output"]
    assert "not run" not in results["output"]
    race = next((tmp_path / "temporary").glob("*/race.json"))
    assert race.with_suffix(".png").stat().st_size
    assert [run["method"] for run in json.loads(race.read_text())] == ["sync", "overlap", "gossip"] * 2


@pytest.mark.parametrize(
    ("files", "score"),
    [
        (["mylayup/sync.py"], 12),
        (["sync.py"], 12),
        (["my work/mylayup/sync.py", "__MACOSX/my work/mylayup/._sync.py"], 12),
        (["REPORT.md"], 0),
        (["old/mylayup/sync.py", "new/mylayup/sync.py"], 0),
    ],
)
def test_autograder_finds_the_upload_or_says_why_not(tmp_path, files, score):
    export(tmp_path / "source", ["project"])
    (tmp_path / "source" / "project" / "pytest.py").write_text("print(open('mylayup/sync.py').read())")  # A stand-in.
    for file in (tmp_path / "submission" / name for name in files):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("Total: 12 of 80")

    results = run_autograder(tmp_path)
    assert (results["score"], results["output_format"]) == (score, "text")
    assert score or "exactly one folder named mylayup" in results["output"]


def test_race_commands_do_not_need_the_host_name(starter):
    text = "".join((starter / name).read_text("utf-8") for name in ("README.md", "race.py"))
    (command,) = set(re.findall(r"torchrun --.*race\.py", text))
    assert "--local-addr 127.0.0.1" in command


@pytest.mark.parametrize(("gpus", "device"), [(2, torch.device("cuda:1")), (1, None)])
def test_race_binds_nccl_to_the_ranks_gpu(gpus, device, starter, monkeypatch):
    monkeypatch.setitem(sys.modules, "mylayup", Mock())
    monkeypatch.setattr("sys.argv", ["race.py"])
    monkeypatch.setattr("torch.cuda.device_count", lambda: gpus)
    monkeypatch.setattr("torch.cuda.set_device", lambda device: None)
    monkeypatch.setattr("torch.distributed.rendezvous", lambda url: iter([(torch.distributed.HashStore(), 3, 4)]))
    with (
        patch.dict(os.environ, RANK="3", WORLD_SIZE="4", LOCAL_RANK="1", LOCAL_WORLD_SIZE="2"),
        patch("torch.distributed.init_process_group", side_effect=InterruptedError) as init,
        pytest.raises(InterruptedError),
    ):
        runpy.run_path(starter / "race.py")["main"]()
    assert init.call_args.kwargs["device_id"] == device


def test_race_fills_a_bucket_before_the_backward_pass_reaches_the_convolutions(starter, monkeypatch):
    monkeypatch.setitem(sys.modules, "mylayup", Mock())
    model = runpy.run_path(starter / "race.py")["make_model"](seed=0, device="cpu")
    assert sum(weights.nbytes for weights in model.parameters() if weights.ndim == 2) > 2**20


def test_starter_is_unattempted(starter):
    output = run_pytest(starter)
    assert "Total: 0 of 80" in output
    assert "Not attempted" in output
    assert "Not yet" not in output


@pytest.mark.ci_cases("bucketed_overlap-*")
@pytest.mark.parametrize(
    ("design", "points"), [("bucketed_overlap", 12), ("swapping_gossip", 36), ("server_gossip", 36)]
)
def test_another_design_is_accepted(solved, design, points):
    output = run_pytest(solved, "-k", f"_{install(solved, design).name}")
    assert f"Total: {points} of 80" in output, output


@pytest.fixture
def short_time_limit(solved):
    """Shorten the wait for a trainer that would never finish."""
    edit(solved / "tests" / "ranks.py", {"TIME_LIMIT = 8": "TIME_LIMIT = 1"})


@pytest.mark.ci_cases("mean in close")
@pytest.mark.parametrize("design", WITHOUT_GOSSIP)
def test_parts_4_and_5_earn_nothing_without_gossip(solved, short_time_limit, design):
    edit(install(solved, "gossip"), WITHOUT_GOSSIP[design])
    output = run_pytest(solved, "-k", "test_4 or test_5")
    assert "Total: 0 of 80" in output, output
    assert "parts 4 and 5 earn no points" in output
    assert "not run" not in output


@pytest.mark.exhaustive
def test_polling_of_isend_is_explained(solved, short_time_limit):
    send = "send(torch.tensor([kind, index]), peer, self.group, tag=HEADER_TAG)"
    polling = f"work = dist.i{send}\n            while not work.is_completed(): pass"
    edit(install(solved, "gossip"), {f"dist.{send}": polling})
    assert "Do not poll is_completed()" in run_pytest(solved, "-k", "both_copies")
    assert "is_completed()" in (solved / "README.md").read_text("utf-8")


@pytest.mark.ci_cases("sum of gradients", "no momentum", "update without the lock")
@pytest.mark.parametrize("mistake", MISTAKES)
def test_mistake_is_explained(solved, mistake):
    design, replacements, test, explanation = MISTAKES[mistake]
    edit(install(solved, design), replacements)

    output = run_pytest(solved, "-k", test)
    assert "1 failed" in output, output
    assert "✘ Not yet." in output
    assert explanation in output, output
