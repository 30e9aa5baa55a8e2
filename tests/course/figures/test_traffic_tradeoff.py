"""Tests that lesson 11's figure shows the stored runs, and that these follow the lesson's formulas."""

import node
import pytest

import minilayup as lu
from minilayup.course import stored

RESULTS = stored("lesson11")


@pytest.mark.node
def test_figure_shows_stored_runs_by_decreasing_volume():
    rows = node.node("traffic_tradeoff", "figure.start({task: 'gpt', evaluated: 'averaged'}, data).rows")
    assert {row["method"]: row["seeds"] for row in rows} == {name: row["all"] for name, row in RESULTS["gpt"].items()}
    volumes = [row["megabytes"] for row in rows]
    assert volumes == sorted(volumes, reverse=True)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "name, method, local_steps",
    [
        ("sync", lu.SyncSGD(4), 1),
        ("local5", lu.LocalSGD(4, steps=5), 5),
        ("local20", lu.LocalSGD(4, steps=20), 20),
        ("diloco20", lu.DiLoCo(4, steps=20), 20),
    ],
)
def test_volume_formula_matches_stored_runs_and_library(name, method, local_steps):
    def predict(model_bytes, steps):
        return steps / local_steps * 2 * (4 - 1) * model_bytes

    expected = predict(4 * RESULTS["sizes"]["gpt"]["weights"], 200) / 1e6
    assert RESULTS["gpt"][name]["MB_mean"] == pytest.approx(expected, rel=1e-3)

    task = lu.tasks.quadratic([1.0] * 32)  # A size that needs no padding in memory.
    run = lu.train(task, method, samples=4 * 20, batch_size=1, engine="virtual", progress=False)
    assert run.bytes_put == predict(sum(parameter.nbytes for parameter in run.model.parameters()), 20)
