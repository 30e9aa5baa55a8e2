"""Saving keeps every file that the run does not continue, and the permissions of a checkpoint."""

import errno
import os
import shutil
import signal
import stat
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from recipes import ENGINES, make_task, train
from typer.testing import CliRunner

import minilayup as lu
from minilayup.cli import app
from minilayup.errors import DataError
from minilayup.trainer.checkpoint import file, overwrite
from minilayup.trainer.checkpoint.file import read, write
from minilayup.trainer.checkpoint.overwrite import write_with_doubt
from tests.trainer.checkpoint.test_frozen import find_frozen_file, start_script

posix = pytest.mark.skipif(os.name != "posix", reason="needs POSIX permissions")


@pytest.fixture
def path(tmp_path):
    return tmp_path / "run.pt"


def warns_about(name):
    return pytest.warns(UserWarning, match=rf"does not continue.* is now .*{name}")


def count_samples(folder):
    return {file.name: read(file)["samples"] for file in folder.iterdir()}


def resume(path, samples, save=None):
    return lu.resume(path, task=make_task(), samples=samples, save=save, progress=False)


@pytest.mark.parametrize("engine", ENGINES)
def test_repeated_call_keeps_each_earlier_run_once(path, engine):
    train(save=path)
    for name, samples in {"run.1.pt": 32, "run.2.pt": 48}.items():
        with warns_about(name):
            assert not train(engine=engine, samples=samples, save=path, save_every=16).unsaved
    train(engine=engine, samples=64, save=path, resume=True)
    assert count_samples(path.parent) == {"run.1.pt": 96, "run.2.pt": 32, "run.pt": 64}


def test_ctrl_c_in_a_repeated_call_keeps_the_finished_run(path):
    def interrupt(point, model):
        if point.samples == 8:
            signal.raise_signal(signal.SIGINT)

    train(save=path)
    with warns_about("run.1.pt"), pytest.raises(KeyboardInterrupt):
        train(save=path, evaluate_every=8, on_evaluation=interrupt)
    assert count_samples(path.parent) == {"run.1.pt": 96, "run.pt": 8}


def train_twice_on_ranks(path):
    for samples in (96, 32):
        train(method=lu.SyncSGD(2), engine="torchrun", samples=samples, save=path, save_every=16)


@pytest.mark.slow
def test_ranks_keep_an_earlier_run_once(path, monkeypatch):
    monkeypatch.setenv("PYTHONWARNINGS", "default")
    lu.launch(train_twice_on_ranks, 2, path)
    assert count_samples(path.parent) == {"run.1.pt": 96, "run.pt": 32}


FOREIGN = {
    "text": lambda path: path.write_text("notes"),
    "state dict": lambda path: torch.save({"state": {"weight": torch.ones(2)}}, path),
    "tensor": lambda path: torch.save(torch.ones(2), path),
    "truncated": lambda path: path.write_bytes(train(samples=8).save(path).read_bytes()[:-50]),
    "another run": lambda path: train(samples=8, save=path),
}
WRITERS = {
    "train": lambda path: train(samples=16, save=path),
    "resume": lambda path: resume(train(samples=8).save(path.with_name("first.pt")), 16, path),
    "Result.save": lambda path: train(samples=16).save(path),
}


@pytest.mark.sampled
@pytest.mark.parametrize("writer", WRITERS)
@pytest.mark.parametrize("kind", FOREIGN)
def test_other_file_is_kept_without_hard_links_or_locks(path, kind, writer, monkeypatch):
    FOREIGN[kind](path)
    content = path.read_bytes()
    monkeypatch.delattr(os, "link")
    monkeypatch.setitem(sys.modules, "fcntl", None)
    with warns_about("run.1.pt"):
        WRITERS[writer](path)
    assert path.with_name("run.1.pt").read_bytes() == content
    assert read(path)["samples"] == 16


@pytest.mark.parametrize("samples", [40, 96])
def test_resuming_an_earlier_copy_keeps_the_later_checkpoint_of_the_same_attempt(path, samples):
    early = path.with_name("early.pt")

    def copy(point, model):
        if point.samples == 48:
            shutil.copy(path, early)

    train(samples=64, save=path, save_every=32, evaluate_every=16, on_evaluation=copy)
    with warns_about("run.1.pt"):
        resume(early, samples, save=path)
    assert count_samples(path.parent) == {"early.pt": 32, "run.1.pt": 64, "run.pt": samples}


def test_result_replaces_its_own_file_but_keeps_a_later_one(path):
    first = train(samples=32, save=path)
    first.save(path)
    resume(path, 64).save(path)
    with warns_about("run.1.pt"):
        first.save(path)
    assert count_samples(path.parent) == {"run.1.pt": 64, "run.pt": 32}


def test_older_checkpoints_with_the_same_counts_are_told_apart(path):
    other = path.with_name("other.pt")
    for target, lr in {path: 0.1, other: 0.2}.items():
        train(samples=32, lr=lr, save=target)
        write(target, {key: value for key, value in read(target).items() if key not in ("attempts", "resumed_at")})
    with warns_about("other.1.pt"):
        resume(path, 64, save=other)
    resume(path, 64, save=path)
    assert count_samples(path.parent) == {"other.1.pt": 32, "other.pt": 64, "run.pt": 64}


def test_file_that_appears_between_two_checkpoints_is_kept(path):
    def overwrite(point, model):
        if point.samples == 48:
            path.write_text("notes")

    with warns_about("run.1.pt"):
        train(save=path, save_every=32, evaluate_every=16, on_evaluation=overwrite)
    assert path.with_name("run.1.pt").read_text() == "notes"


def test_empty_placeholder_is_replaced(path):
    path.touch()
    train(samples=8, save=path)
    assert count_samples(path.parent) == {"run.pt": 8}


def test_target_of_a_symbolic_link_is_kept_in_its_own_folder(path):
    target = path.parent / "store" / "model"
    target.parent.mkdir()
    target.with_name("model.1").symlink_to("missing")
    train(samples=8, save=target)
    path.symlink_to(target)
    with warns_about("model.2"):
        train(samples=16, save=path)
    assert path.is_symlink()
    assert [read(each)["samples"] for each in (target.with_name("model.2"), target)] == [8, 16]


def make_state(attempt, samples=8, doubt=""):
    return {"attempts": [attempt], "samples": samples, "ranks": {}, "lost": {}, "doubt": doubt}


def save(path, state):
    return write_with_doubt(path, state, lambda _: "")


def test_side_file_of_another_run_is_kept(path):
    save(path, make_state("a"))
    save(path, make_state("a", 16, "Diverged"))
    save(path, make_state("a", 24, "Diverged"))
    with warns_about("run.doubtful.1.pt"):
        save(path, make_state("b", 32, "Diverged"))
    assert count_samples(path.parent) == {"run.pt": 8, "run.doubtful.1.pt": 24, "run.doubtful.pt": 32}


@pytest.mark.parametrize("failing", ["run.pt", ".part"])
def test_failed_rename_leaves_the_other_file_in_place(path, failing):
    def replace(source, target, replace=os.replace):
        if str(source).endswith(failing):
            raise OSError(errno.EIO, "Input/output error")
        replace(source, target)

    save(path, make_state("a"))
    with patch.object(os, "replace", replace), pytest.raises(DataError, match="unchanged"):
        save(path, make_state("b", 16))
    assert count_samples(path.parent) == {"run.pt": 8}


@posix
def test_simultaneous_writers_keep_each_others_file(path, monkeypatch):
    """The second writer arrives after the first has found no file, and before it renames its own."""
    may_continue = threading.Event()
    messages = []
    pool = ThreadPoolExecutor(1)
    second = []

    def lock(opened, wait, lock=file._lock):
        if second and opened.name.endswith(".lock"):
            may_continue.set()
        return lock(opened, wait)

    def replace(source, target, replace=os.replace):
        if not second:
            second.append(None)
            second[0] = pool.submit(save, path, make_state("b", 16))
            second[0].add_done_callback(lambda _: may_continue.set())
            may_continue.wait()
        replace(source, target)

    monkeypatch.setattr(overwrite, "warn", messages.append)
    monkeypatch.setattr(file, "_lock", lock)
    monkeypatch.setattr(os, "replace", replace)
    with pool:
        save(path, make_state("a"))
        second[0].result()
    assert count_samples(path.parent) == {"run.1.pt": 8, "run.pt": 16}
    assert len(messages) == 1


def test_resume_command_updates_its_checkpoint_unless_it_only_reads_or_saves_elsewhere(path, monkeypatch):
    def invoke(command):
        result = CliRunner().invoke(app, command.split(), catch_exceptions=False)
        assert result.exit_code == 0, result.output
        return count_samples(Path())

    monkeypatch.chdir(path.parent)
    invoke("train sgd --task quadratic --samples 64 --save run.pt")
    assert invoke("resume run.pt --samples 192 --save-every 64") == {"run.pt": 192}
    version = file.get_file_version(path)
    invoke("resume run.pt")
    invoke("resume run.pt --samples 0")
    assert invoke("resume run.pt --samples 256 --save new.pt") == {"run.pt": 192, "new.pt": 256}
    assert file.get_file_version(path) == version
    with warns_about("new.1.pt"):
        assert invoke("train sgd --task quadratic --samples 64 --save new.pt")["new.1.pt"] == 256


# Permissions


def get_mode(path):
    return stat.S_IMODE(path.stat().st_mode)


@pytest.fixture
def umask():
    previous = os.umask(0o022)
    yield
    os.umask(previous)


@posix
@pytest.mark.parametrize("mode", [0o600, 0o640, 0o664, 0o400], ids=oct)
def test_checkpoint_keeps_its_permissions_and_no_other_file_is_more_readable(path, mode, umask, monkeypatch):
    train(start_script(1), samples=8, save=path)
    assert get_mode(path) == get_mode(find_frozen_file(path)) == 0o644
    path.chmod(mode)
    temporary_modes = set()

    def record(descriptor):
        if stat.S_ISREG(status := os.fstat(descriptor).st_mode):
            temporary_modes.add(stat.S_IMODE(status))

    monkeypatch.setattr(os, "fsync", record)
    train(start_script(1), samples=16, save=path, resume=True)
    save(path, make_state("a", doubt="Diverged"))
    with warns_about("run.1.pt"):
        train(start_script(2), samples=8, save=path)
    assert temporary_modes == {get_mode(path)} == {mode}
    assert len(os.listdir(path.parent)) == 5
    assert not any(get_mode(each) & 0o077 & ~mode for each in path.parent.iterdir())


@posix
def test_private_side_files_stay_private(path, umask):
    result = train(start_script(1), samples=8, save=path)
    side, _ = save(path, make_state("a", doubt="Diverged"))
    for each in (side, find_frozen_file(path)):
        each.chmod(0o600)
    save(path, make_state("a", 16, "Diverged"))
    result.save(path)
    assert [get_mode(each) for each in (side, find_frozen_file(path), path)] == [0o600, 0o600, 0o644]


@pytest.mark.skipif(os.name != "posix" or os.geteuid() != 0, reason="needs root, to choose any group")
def test_checkpoint_keeps_its_group_or_becomes_private(path, umask):
    result = train(start_script(1), samples=8, save=path)
    os.chown(path, 1234, 5678)
    path.chmod(0o640)
    result.save(path)
    assert (path.stat().st_uid, path.stat().st_gid, get_mode(path)) == (1234, 5678, 0o640)
    assert get_mode(find_frozen_file(path)) == 0o600  # It belongs to another group.
    with patch.object(os, "chown", side_effect=PermissionError):
        result.save(path)
    assert get_mode(path) == 0o600
