"""Runs on the standard libraries of two Pythons are never mixed."""

from types import SimpleNamespace

import pytest
import torch

import minilayup as lu
from minilayup.data import datasets
from minilayup.errors import DataError
from minilayup.experiments.trials import Trial
from minilayup.trainer.checkpoint.file import read, write

OPTIONS = {"batch_size": 4, "engine": "virtual", "evaluate_every": 8, "progress": False}


@pytest.fixture
def make_task(tmp_path, monkeypatch):
    """Return a function that creates the task from a small library. Two names give texts of equal length."""

    def make(name):
        for module in (*datasets.PYTHON_TRAIN, *datasets.PYTHON_TEST):
            path = tmp_path / "library" / f"{module}.py"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"{name} = {module!r}\n" * 10)
        return lu.tasks.python_source("small-gpt")

    library = str(tmp_path / "library")
    monkeypatch.setattr(datasets, "sysconfig", SimpleNamespace(get_path=lambda name: library))
    return make


@pytest.fixture
def path(tmp_path):
    return tmp_path / "run.pt"


def train(task, samples=8, **options):
    return lu.train(task, lu.SGD(), samples=samples, **OPTIONS, **options)


def test_cache_keys_and_comparisons_tell_texts_apart(make_task):
    tasks = [make_task(name) for name in ("old", "old", "new")]
    old_key, same_key, new_key = (Trial(task, lu.SGD(), {"samples": 8}).key() for task in tasks)
    assert old_key == same_key != new_key

    old, same, new = map(train, tasks)
    assert old.settings["data_hash"] == same.settings["data_hash"] != new.settings["data_hash"]
    assert "final loss" in str(lu.Comparison("Equal texts", {"a": [old], "b": [same]}))
    mixed = lu.Comparison("Two texts", {"a": [old], "b": [new]})
    for report in (mixed.table, mixed.rank, mixed.plot, mixed.rows, mixed.to_dict):
        with pytest.raises(lu.ArgumentError, match="different data"):
            report()


def test_checkpoint_continues_only_on_its_own_text(make_task, path):
    first = train(make_task("old"), save=path)
    assert lu.resume(path, samples=16, progress=False).settings["data_hash"] == first.settings["data_hash"]

    task = make_task("new")
    content = path.read_bytes()
    with pytest.raises(DataError, match="trained on other data"):
        lu.resume(path, samples=16, save=path)
    with pytest.raises(DataError, match="trained on other data"):
        train(task, samples=16, save=path, resume=True)
    assert path.read_bytes() == content

    with pytest.warns(UserWarning, match="not comparable"):
        result = lu.resume(path, samples=0)
    assert result.settings["data_hash"] == "unknown"
    torch.testing.assert_close(result.model.state_dict(), first.model.state_dict(), rtol=0, atol=0)


def test_checkpoint_without_a_hash_continues_but_is_not_compared(make_task, path):
    task = make_task("new")
    fresh = train(task, save=path)
    state = read(path)
    del state["what"]["data_hash"]
    write(path, state)

    with pytest.warns(UserWarning, match="not comparable"):
        restarted = train(task, samples=16, save=path, resume=True)
    with pytest.warns(UserWarning, match="not comparable"):
        resumed = lu.resume(path, samples=24, progress=False)
    assert (restarted.samples, resumed.samples) == (16, 24)
    for result in (fresh, restarted):
        with pytest.raises(lu.ArgumentError, match="'unknown'"):
            lu.Comparison("Two texts", {"a": [resumed], "b": [result]}).table()
