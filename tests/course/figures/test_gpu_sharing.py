"""Tests that the model of lesson 10's figure agrees with the virtual clock."""

import json

import node
import pytest

import minilayup as lu
from minilayup.course.figures.gpu_sharing import Sharing

pytestmark = pytest.mark.skipif(not node.found(), reason="Node.js is not installed. On Debian: apt install nodejs")


@pytest.mark.sampled
@pytest.mark.parametrize("workers, gpus, loading", [(1, 1, 1.5), (2, 1, 1.5), (3, 2, 0.5), (4, 1, 9), (4, 2, 0)])
def test_schedule_matches_virtual_clock(workers, gpus, loading):
    settings = json.dumps({"workers": workers, "gpus": gpus, "loading": loading})
    batches = node.node("gpu_sharing", f"gpu_sharingModule.schedule({settings})")
    method = Sharing(workers, devices=gpus, away=loading)
    run = lu.train(lu.tasks.quadratic(), method, seconds=48, batch_size=1, engine=lu.Virtual(jitter=0), progress=False)
    expected = [(event.worker, event.end) for event in run.trace.events("backward") if event.layer == 0]
    drawn = [(batch["worker"], batch["end"]) for batch in batches]
    assert sorted(pair for pair in drawn if pair[1] <= 36) == sorted(pair for pair in expected if pair[1] <= 36)


def test_speedup_is_the_limit_of_a_long_schedule():
    cases = [
        {"workers": workers, "gpus": gpus, "loading": loading}
        for workers in (1, 2, 3, 4)
        for gpus in (1, 2)
        for loading in (0, 1.5, 3, 7.5)
    ]
    measure = "s => [gpu_sharingModule.speedup(s), gpu_sharingModule.schedule(s, 6000).length * (3 + s.loading) / 6000]"
    for formula, simulated in node.node("gpu_sharing", f"{json.dumps(cases)}.map({measure})"):
        assert formula == pytest.approx(simulated, rel=0.01)
