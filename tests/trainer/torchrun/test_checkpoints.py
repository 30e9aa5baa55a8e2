"""A torchrun job keeps a checkpoint that it can resume from, whatever ends it."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import fault_task
import pytest
import rank_run
import torch
from common import warns_if
from ranks import LOOPBACK, TIMEOUT, check_agreement, format_options, free_port, outcome
from torch.nn.utils import parameters_to_vector

import minilayup as lu
from minilayup.trainer.checkpoint.file import read, write
from minilayup.trainer.checkpoint.group import Group
from minilayup.trainer.checkpoint.single_rank import write_single_rank
from minilayup.trainer.checks.divergence import Health
from minilayup.trainer.engines.saving import Saver

slow = pytest.mark.slow


@pytest.fixture
def path(tmp_path):
    return tmp_path / "run.pt"


def check_resumes(world_size, path):
    samples = read(path)["samples"] + 400
    result = check_agreement(outcome(world_size, "", resume=path, samples=samples))
    assert result["samples"] >= samples
    assert result["lost"] == {}
    assert result["total_mass"] == [world_size] * 3
    return result


@slow
def test_job_resumes_after_losing_its_leader_and_then_another_rank(path):
    options = {"fault": "kill", "save": path}
    _, *survivors = outcome(3, "push-sum", victim=0, silence=TIMEOUT, save_every=800, **options)
    result = check_agreement(survivors)
    assert sorted(read(path)["ranks"]) == ["1", "2"]
    model = lu.resume(path, samples=0, task=fault_task.task(32)).model
    assert parameters_to_vector(model.parameters())[:200].tolist() == result["head"]
    torch.testing.assert_close(lu.load_state_dict(path), model.state_dict(), rtol=0, atol=0)

    *survivors, _ = outcome(3, "", victim=2, resume=path, **options)
    assert list(check_agreement(survivors)["lost"]) == ["2"]
    result = check_resumes(3, path)
    assert result["samples"] == 8 * result["updates"]


@slow
def test_synchronous_job_resumes_from_the_checkpoint_before_a_loss(path):
    outcome(2, "sync-sgd", fault="kill", victim=1, save=path, save_every=320)
    assert read(path)["samples"] == 320
    check_resumes(2, path)


@pytest.mark.parametrize(("method", "victim"), [("average", 1), pytest.param("sync-sgd", [0, 1], marks=slow)])
def test_sigterm_saves_and_stops_all_ranks(path, method, victim):
    for report in outcome(2, method, fault="terminate", victim=victim, save=path):
        assert (report["error"], report["message"]) == ("SystemExit", "143")
        assert "Checkpoint saved" in report["stderr"]
    assert sorted(read(path)["ranks"]) == ["0", "1"]


@slow
def test_failed_write_is_reported_on_all_ranks(path):
    result = check_agreement(outcome(2, "average", samples=80, save=path, write_fault="disk-full"))
    assert "No space left" in result["unsaved"]


@slow
@pytest.mark.parametrize("is_saved", [False, True])
def test_divergence_in_the_last_step_is_raised_on_all_ranks(path, is_saved):
    for report in outcome(2, "sync-sgd", samples=16, nan=[False, True], save=path if is_saved else None):
        assert report["error"] == "Diverged"
    assert not path.exists()


@slow
def test_successor_saves_if_the_leader_dies_while_writing(path):
    _, *survivors = outcome(3, "push-sum", samples=240, save=path, write_fault=["kill", None, None])
    result = check_agreement(survivors)
    assert list(result["lost"]) == ["0"]
    assert not result["unsaved"]
    assert sorted(read(path)["ranks"]) == ["1", "2"]
    check_resumes(3, path)


def make_state(ranks, attempts, world_size=4):
    lost = {rank: "lost" for rank in range(world_size) if str(rank) not in ranks}
    return {"samples": 8, "ranks": dict.fromkeys(ranks), "lost": lost, "attempts": attempts}


@pytest.mark.parametrize(
    ("ours", "theirs", "attempt", "is_evicted", "is_replaced"),
    [
        pytest.param("0123", "123", "same", False, False, id="stale leader"),
        pytest.param("3", "012", "same", False, False, id="smaller side"),
        pytest.param("01", "23", "same", False, False, id="equal sides"),
        pytest.param("012", "3", "same", False, True, id="larger side"),
        pytest.param("12", "123", "same", False, True, id="second loss"),
        pytest.param("012", "123", "earlier", False, True, id="loss after rejoining"),
        pytest.param("3", "0123", "later", False, False, id="restarted job"),
        pytest.param("0123", "0123", "same", True, False, id="evicted"),
    ],
)
def test_checkpoint_that_other_ranks_write_meanwhile(ours, theirs, attempt, is_evicted, is_replaced, path, monkeypatch):
    saver = Saver(path, {"attempts": ["first"]}, Group())
    attempts = {"earlier": ["first"], "same": saver.attempts, "later": [*saver.attempts, "third"]}

    def write_theirs(descriptor):
        monkeypatch.undo()
        monkeypatch.setattr(Group, "is_evicted", is_evicted)
        write(path, make_state(theirs, attempts[attempt]))

    monkeypatch.setattr(os, "fsync", write_theirs)
    state = make_state(ours, saver.attempts)
    is_kept = is_replaced and not set(ours) <= set(theirs)
    with warns_if(is_kept, r"run\.1\.pt"):
        _, unsaved = saver.save(state.copy, SimpleNamespace(complete=True), Health(), False)
    assert "".join(read(path)["ranks"]) == (ours if is_replaced else theirs)
    assert bool(unsaved) == path.with_name("run.doubtful.pt").exists() != is_replaced


@slow
def test_all_ranks_learn_that_one_has_a_missing_or_different_checkpoint(path):
    check_agreement(outcome(2, "average", samples=80, save=path))
    other = path.with_name("other.pt")
    for report in outcome(2, "", resume=[path, other], samples=8000):
        assert "other.pt cannot be read" in report["message"]

    write(other, {**read(path), "seconds": 1.0})
    for report in outcome(2, "", resume=[path, other], samples=8000):
        assert "Rank 1 was started with a different checkpoint" in report["message"]


def test_single_rank_replaces_only_its_own_checkpoint(path):
    for value in range(2):
        state = {"samples": value, "ranks": {"1": value}, "lost": {}, "attempts": ["first"]}
        write_single_rank(path, state)
        assert read(path) == state

    complete = {"ranks": {"0": 0, "1": 0}}
    write(path, complete)
    with pytest.warns(UserWarning, match="only the leader"):
        write_single_rank(path, {"ranks": {"1": 2}})
    assert read(path) == complete
    assert list(path.parent.iterdir()) == [path]


STAND_INS = {
    "srun": 'while [[ $1 == --* ]]; do shift; done; echo $$ > task; SLURM_NODEID=0 exec "$@"',
    "scancel": '[ "$*" = "--signal=TERM 7" ] && kill -TERM "$(cat task)"',
    "scontrol": f'if [ "$1" = show ]; then echo {LOOPBACK}; else [ "$*" = "requeue 7" ] && cp run.pt requeued.pt; fi',
    "torchrun": f'exec "{sys.executable}" -m torch.distributed.run "$@"',
}


@slow
def test_documented_slurm_script_saves_before_it_requeues(tmp_path):
    manual = (Path(__file__).parents[3] / "docs/multi-node.md").read_text(encoding="utf-8")
    (script,) = re.findall(r"```bash\n(.*?)```", manual, re.DOTALL)
    for name, body in {**STAND_INS, "job.sh": script}.items():
        (tmp_path / name).write_text(f"#!/bin/bash\n{body}\n")
        (tmp_path / name).chmod(0o755)
    environment = {
        **os.environ,
        "PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}",
        "MASTER_ADDR": "",
        "MASTER_PORT": str(free_port()),
        "SLURM_JOB_ID": "7",
        "SLURM_JOB_NUM_NODES": "1",
    }

    options = format_options(fault="external", victim=1, save="run.pt", resume=True)
    command = ["./job.sh", rank_run.__file__, "push-sum", *options]
    with subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True) as job:
        try:
            assert "ready for the fault" in job.stdout.readline()
        finally:
            job.send_signal(signal.SIGUSR1)
        job.communicate(timeout=TIMEOUT)
    assert job.returncode == 0

    path = tmp_path / "requeued.pt"
    saved = read(path)
    result = check_agreement(outcome(2, "push-sum", samples=saved["samples"] + 80, save=path, resume=True))
    assert result["seconds"] > saved["seconds"]
