"""Counters that store only their nonzero entries."""

import pytest

import minilayup as lu
from minilayup.weights.memory import SPARSE_FROM, Memory
from tests.experiments.tiny_task import make_tiny_task


def test_sparse_counters_are_saved_and_loaded_like_lists():
    dense, sparse = Memory(), Memory()
    expected, counters = dense.integers(SPARSE_FROM), sparse.counters(SPARSE_FROM)
    for values in (expected, counters):
        values[3] += 2
        values[-1] += 5
    assert sparse.save() == dense.save()
    assert counters.total() == 7

    expected[3] = 0
    sparse.load(dense.save())
    assert list(counters) == expected
    with pytest.raises(IndexError):
        counters[SPARSE_FROM] = 1


@pytest.mark.slow
def test_run_with_sparse_counters_resumes_exactly(tmp_path):
    task, method = make_tiny_task(), lu.LayUp(SPARSE_FROM)
    options = {"batch_size": 1, "engine": "virtual", "evaluate_every": 10**9, "progress": False, "save_every": 256}
    whole = lu.train(task, method, samples=512, save=tmp_path / "whole.pt", **options)
    lu.train(task, method, samples=256, save=tmp_path / "run.pt", **options)
    resumed = lu.resume(tmp_path / "run.pt", task=task, samples=512, progress=False)
    assert resumed.points[-1] == whole.points[-1]
    assert list(resumed.trace.events("write"))[-1] == list(whole.trace.events("write"))[-1]
