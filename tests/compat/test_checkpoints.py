"""Checkpoints of each release give the model, and resume to the result, that the release itself computed."""

import re
import sys
from collections import Counter
from pathlib import Path

import pytest
import torch

import minilayup as lu
from minilayup import gossip
from minilayup.core.gossip import merge_weights
from minilayup.errors import DataError
from minilayup.trainer.checkpoint.file import read, write
from tests.compat import make_jobs
from tests.compat.make_checkpoints import resume_copy

CHECKPOINTS = sorted(path for path in Path(__file__).parent.glob("checkpoints/*/*.pt") if path.stem != "expected")
FORMAT_3_JOBS = {path.parent for path in Path(__file__).parent.glob("jobs/*/*-stateful.pt")}
# The last commits of releases 0.3 to 0.11, which have no section in the changelog.
EARLY_RELEASES = ["1d36fb8", "bf91c5b", "62d90c3", "7840a4a", "638ff2d", "fce3862", "7263785", "ce40a4b", "7ddd3ff"]


def test_every_release_has_checkpoints():
    counts = Counter(path.parent.name for path in CHECKPOINTS)
    commits = re.findall(r"(?m)^## .*`(\w+)`", (Path(__file__).parents[2] / "CHANGELOG.md").read_text("utf-8"))
    assert counts == dict.fromkeys([*commits, *EARLY_RELEASES], 16) | {"9e1a84e": 9, "ce1e980": 11}


@pytest.mark.sampled
@pytest.mark.parametrize("path", CHECKPOINTS, ids=lambda path: f"{path.parent.name}-{path.stem}")
def test_old_checkpoint_resumes_to_same_result(path, monkeypatch):
    expected = torch.load(path.with_name("expected.pt"))[path.stem]
    actual = resume_copy(path)
    if path.stem == "layup_link" and path.parent.name in ("1d36fb8", "bf91c5b"):
        # These releases did not halve crossed exchanges. That must be the only difference.
        assert 2e-5 < (actual["weights"] - expected["weights"]).abs().max() < 1e-3
        monkeypatch.setattr(gossip, "merge_weights", lambda theirs, weights, scale: merge_weights(theirs, weights))
        actual = resume_copy(path)
    assert actual["samples"] == expected["samples"]
    assert actual["updates"] == expected["updates"]
    assert actual["seconds"] == pytest.approx(expected["seconds"], rel=1e-12)
    # CPUs with different vector instructions round differently, by about 2e-7 after these steps. In float16, one
    # activation that rounds the other way changes by a thousandth.
    tolerance = 1e-3 if "float16" in path.stem else 2e-6
    torch.testing.assert_close(actual["weights"], expected["weights"], rtol=1e-5, atol=tolerance)
    assert actual["score"] == pytest.approx(expected["score"], abs=2 / 512)


@pytest.mark.parametrize("engine", ["virtual", "threads", "processes", "torchrun"])
@pytest.mark.parametrize("release", sorted({path.parent.name for path in CHECKPOINTS}))
def test_old_checkpoint_of_every_engine_gives_its_model(release, engine):
    folder = Path(__file__).parent / "jobs" / release
    result = lu.resume(folder / f"{engine}.pt", samples=0, task=make_jobs.task())
    torch.testing.assert_close(result.model.state_dict(), torch.load(folder / "expected.pt")[engine])


@pytest.mark.parametrize("engine", ["virtual", "threads", "processes", "torchrun"])
@pytest.mark.parametrize("folder", sorted(FORMAT_3_JOBS), ids=lambda folder: folder.name)
def test_checkpoint_of_format_3_gives_its_frozen_weights_and_attributes(folder, engine):
    path = folder / f"{engine}-stateful.pt"
    expected = torch.load(folder / "expected.pt")
    model = lu.resume(path, samples=0, task=make_jobs.stateful_task()).model
    for state_dict in (lu.load_state_dict(path), model.state_dict()):
        torch.testing.assert_close(state_dict, expected[path.stem])
    torch.testing.assert_close([model.steps, model.statistics], expected[f"{engine}-attributes"])


@pytest.mark.parametrize(
    ("release", "stored", "expected"),
    [
        ("c9b27ae9", "Processes(start=None, patience=60.0)", lu.Processes()),
        ("c9b27ae9", "Processes(start=None, patience=60)", lu.Processes(patience=60)),
        ("c9b27ae9", "Torchrun(start=120.0, silence=6.0, patience=60.0)", lu.Torchrun()),
        ("c9b27ae9", "Torchrun(start=120.0, silence=6.05, patience=160.0)", lu.Torchrun(silence=6.05, patience=160.0)),
        ("format3", "Processes(start=None, patience=60.0)", lu.Processes(patience=60.0)),
    ],
)
def test_only_default_timeouts_of_an_old_checkpoint_are_replaced(release, stored, expected, tmp_path, monkeypatch):
    state = read(Path(__file__).parent / "jobs" / release / "processes.pt")
    state["what"]["engine"] = stored
    write(tmp_path / "old.pt", state)
    lu.resume(tmp_path / "old.pt", samples=0, task=make_jobs.task()).save(tmp_path / "converted.pt")
    assert read(tmp_path / "converted.pt")["what"]["engine"] == repr(expected)

    if isinstance(expected, lu.Processes):  # Torchrun needs a launcher.
        monkeypatch.setattr(sys.modules["minilayup.trainer.resume"], "run_plan", lambda plan, engine, *_, **__: engine)
        assert lu.resume(tmp_path / "old.pt", samples=10**6, task=make_jobs.task()) == expected


@pytest.mark.parametrize("release", ["c9b27ae9", "format3"])
def test_state_dict_of_a_single_rank_points_to_the_leaders_file(release, tmp_path):
    state = read(Path(__file__).parent / "jobs" / release / "torchrun.pt")
    del state["ranks"]["0"]
    write(tmp_path / "rank1.pt", state)
    with pytest.raises(DataError, match="file that the leader saved"):
        lu.load_state_dict(tmp_path / "rank1.pt")
