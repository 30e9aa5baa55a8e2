"""The file of a saved run: whole or not at all, and never executed."""

import os
import pickle
import subprocess
import sys

import pytest
import torch

from minilayup.errors import ArgumentError, DataError
from minilayup.runtime.checkpoint import file as checkpoint
from minilayup.runtime.checkpoint.file import read, write


def test_round_trip(tmp_path):
    big = torch.arange(100_000.0)
    state = {"a": [1, 2.5, None, True, "x"], 3: (big[10:13], torch.tensor(7), torch.ones(2, dtype=torch.bfloat16))}
    write(tmp_path / "run", state)
    back = read(tmp_path / "run")
    assert back["a"] == state["a"] and all(torch.equal(a, b) for a, b in zip(back[3], state[3]))
    assert (tmp_path / "run").stat().st_size < 10_000  # the view alone, not all that it is a view of
    assert os.listdir(tmp_path) == ["run"]


class Hostile:
    def __reduce__(self):
        return os.mkdir, ("executed",)


def test_what_is_not_ours_is_refused_and_not_executed(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write("run", {"x": torch.ones(3)})
    good = open("run", "rb").read()
    bad = {
        "empty": b"", "cut off": good[:-1], "damaged": good[:100] + bytes([good[100] ^ 1]) + good[101:],
        "not a saved run": pickle.dumps(Hostile()),
    }  # fmt: skip
    for phrase, content in bad.items():
        with open("bad", "wb") as file:
            file.write(content)
        with pytest.raises(DataError, match=phrase):
            read("bad")
    with pytest.raises(ArgumentError, match=r"state"):
        write("run", {"x": Hostile()})
    with pytest.raises(DataError):
        read(tmp_path)
    assert not os.path.exists("executed") and open("run", "rb").read() == good


def test_a_file_of_a_newer_version_is_said_to_be_one(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint, "FORMAT", checkpoint.FORMAT + 1)
    write(tmp_path / "run", {"x": 1})
    assert read(tmp_path / "run") == {"x": 1}
    monkeypatch.undo()
    with pytest.raises(
        DataError, match=r"made by a newer version of minilayup: its format is 3, this version reads up to 2"
    ):
        read(tmp_path / "run")


def test_without_locks_a_file_is_closed_before_it_is_renamed(tmp_path, monkeypatch):
    """As Windows wants it."""
    replace, opened = os.replace, []

    def strict(part, path):
        opened.extend(file for file in written if not file.closed)
        replace(part, path)

    def remembered(*arguments):
        written.append(open(*arguments))
        return written[-1]

    written = []
    monkeypatch.setitem(sys.modules, "fcntl", None)
    monkeypatch.setattr(os, "replace", strict)
    monkeypatch.setattr(checkpoint, "open", remembered, raising=False)
    for k in range(2):
        write(tmp_path / "run", {"k": k})
        assert read(tmp_path / "run") == {"k": k}
    assert written and not opened and os.listdir(tmp_path) == ["run"]


WRITER = """
import sys, torch
from minilayup.runtime.checkpoint.file import write
print("ready", flush=True)
k = 0
while True:
    k += 1
    write(sys.argv[1], {"k": k, "x": torch.full((200_000,), float(k))})
"""


def test_a_writer_that_is_killed_leaves_the_old_file_or_the_new_one(tmp_path):
    path = tmp_path / "run"
    write(path, {"k": 0, "x": torch.zeros(200_000)})
    for kill in range(4):
        process = subprocess.Popen([sys.executable, "-c", WRITER, str(path)], stdout=subprocess.PIPE, text=True)
        assert process.stdout.readline() == "ready\n"
        while kill and read(path)["k"] < kill:  # at another moment each time
            pass
        process.kill()
        process.communicate()
        state = read(path)
        assert torch.equal(state["x"], torch.full((200_000,), float(state["k"])))
    write(path, {"k": 1})
    assert os.listdir(tmp_path) == ["run"]
