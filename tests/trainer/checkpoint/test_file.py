"""Checkpoint files are written atomically, verified on reading and never executed."""

import itertools
import os
import pickle
import sys

import pytest
import torch
from forked import Forked

from minilayup.errors import ArgumentError, DataError
from minilayup.trainer.checkpoint import file as checkpoint
from minilayup.trainer.checkpoint.file import read, write


def test_state_survives_a_round_trip(tmp_path):
    big = torch.arange(100_000.0)
    state = {"a": [1, 2.5, None, True, "x"], 3: (big[10:13], torch.tensor(7), torch.ones(2, dtype=torch.bfloat16))}
    write(tmp_path / "run", state)
    loaded = read(tmp_path / "run")
    assert loaded["a"] == state["a"]
    assert all(torch.equal(a, b) for a, b in zip(loaded[3], state[3]))
    assert (tmp_path / "run").stat().st_size < 10_000  # The view is stored without its base tensor.
    assert os.listdir(tmp_path) == ["run"]


class ExecutesWhenUnpickled:
    def __reduce__(self):
        return os.mkdir, ("executed",)


def test_invalid_files_are_rejected_without_executing_code(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write("run", {"x": torch.ones(3)})
    good = (tmp_path / "run").read_bytes()
    bad = {
        "empty": b"",
        "truncated": good[:-1],
        "corrupt": good[:100] + bytes([good[100] ^ 1]) + good[101:],
        "not a minilayup checkpoint": pickle.dumps(ExecutesWhenUnpickled()),
    }
    for phrase, content in bad.items():
        with open("bad", "wb") as file:
            file.write(content)
        with pytest.raises(DataError, match=phrase):
            read("bad")
    with pytest.raises(ArgumentError, match=r"state"):
        write("run", {"x": ExecutesWhenUnpickled()})
    with pytest.raises(DataError):
        read(tmp_path)
    assert not os.path.exists("executed")
    assert (tmp_path / "run").read_bytes() == good


def test_newer_format_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint, "FORMAT", checkpoint.FORMAT + 1)
    write(tmp_path / "run", {"x": 1})
    assert read(tmp_path / "run") == {"x": 1}
    monkeypatch.undo()
    with pytest.raises(DataError, match=r"format 4, .* up to 3\. Upgrade"):
        read(tmp_path / "run")


def test_file_is_closed_before_renaming_on_systems_without_locks(tmp_path, monkeypatch):
    """Windows cannot rename an open file."""
    replace = os.replace
    written = []
    open_during_rename = []

    def recording_replace(temporary, path):
        open_during_rename.extend(file for file in written if not file.closed)
        replace(temporary, path)

    def recording_open(path, mode, **options):
        file = open(path, mode, **options)
        if mode == "xb":
            written.append(file)
        return file

    monkeypatch.setitem(sys.modules, "fcntl", None)
    monkeypatch.setattr(os, "replace", recording_replace)
    monkeypatch.setattr(checkpoint, "open", recording_open, raising=False)
    for k in range(2):
        write(tmp_path / "run", {"k": k})
        assert read(tmp_path / "run") == {"k": k}
    assert written
    assert not open_during_rename
    assert os.listdir(tmp_path) == ["run"]


def write_step(path, step):
    write(path, {"step": step, "x": torch.full((200_000,), float(step))})


def write_forever(path):
    print("ready", flush=True)
    for step in itertools.count(1):
        write_step(path, step)


def test_killed_writer_leaves_a_complete_checkpoint(tmp_path):
    path = tmp_path / "run"
    for kill_after in range(4):
        write_step(path, 0)
        process = Forked(__name__, [path], {}, entry="write_forever")
        try:
            process.wait_for("ready")
            while process.returncode is None and read(path)["step"] < kill_after:
                pass
            assert process.returncode is None
        finally:
            process.kill()
            process.wait()

        state = read(path)
        assert torch.equal(state["x"], torch.full((200_000,), float(state["step"])))

    write_step(path, 0)
    assert os.listdir(tmp_path) == ["run"]  # The abandoned temporary files have been deleted.
