"""Tests of the timeline recordings of lesson 10, with fake CUDA streams."""

from __future__ import annotations

import os

import pytest
import torch

import minilayup as lu
from minilayup._compat.figures import lane_view
from minilayup.course.figures import LaneView, lanes
from minilayup.runtime.gpu.view import GPUView
from minilayup.runtime.view import View

TASK = lu.tasks.fashion_mnist("small-mlp")
METHOD = lu.LocalSGD(2, steps=5)  # Each worker gets half of the batches regardless of machine load.
SETTINGS = {"samples": 20 * 8, "batch_size": 8}


class FakeStream:
    """A fake CUDA stream."""

    device = torch.device("cuda", 0)


class FakeGPUView(GPUView):
    """A view that has a fake stream but computes on the CPU."""

    def __init__(self, *arguments: object) -> None:
        View.__init__(self, *arguments)
        self.stream = FakeStream()

    forward = View.forward
    backward = View.backward
    report_loss = View.report_loss
    _finish_batch = View._finish_batch


@pytest.fixture
def full_window(monkeypatch):
    """Make recordings keep the entire run."""
    monkeypatch.setitem(lanes.WINDOW_SECONDS, "s", 600.0)


def index_passes(recording: lanes.Data, lane: str) -> dict[tuple[str, int], tuple[float, float]]:
    return {
        (kind, batch): (start, end) for name, kind, batch, start, end in recording["passes"] if name.startswith(lane)
    }


def test_threads_record_forward_before_backward(full_window):
    recording = lanes.record(TASK, METHOD, **SETTINGS)
    assert recording["lanes"] == ["thread 0", "thread 1"]
    assert recording["unit"] == "s"
    assert recording["finished"] == 20
    assert recording["speeds"][0] > 0
    passes = index_passes(recording, "thread")
    assert len(passes) == 40
    assert all(passes["forward", k][1] <= passes["backward", k][0] for k in range(20))


def test_streams_get_lanes_on_the_run_clock(monkeypatch, full_window):
    monkeypatch.setattr("minilayup.runtime.engines.assembly.View", FakeGPUView)
    recording = lanes.record(TASK, METHOD, **SETTINGS)
    assert recording["lanes"] == ["thread 0", "thread 1", "stream 0", "stream 1"]
    launched = index_passes(recording, "thread")
    computed = index_passes(recording, "stream")
    lane = {(name[:6], batch): name[-1] for name, _, batch, *_ in recording["passes"]}
    assert all(lane["thread", k] == lane["stream", k] for k in range(20))
    assert launched == computed
    assert len(launched) == 40


def test_sharing_pins_one_core_and_restores_affinity():
    if not lanes.HAS_AFFINITY:
        pytest.skip("This platform does not support CPU affinity.")
    before = os.sched_getaffinity(0)
    with lanes.sharing("cpu"):
        assert len(os.sched_getaffinity(0)) == 1
    with lanes.sharing("cuda:0"):
        assert os.sched_getaffinity(0) == before
    assert os.sched_getaffinity(0) == before


def test_banner_reports_missing_affinity_support(monkeypatch):
    monkeypatch.setattr(lanes, "HAS_AFFINITY", False)
    monkeypatch.delattr(os, "sched_setaffinity", raising=False)
    with lanes.sharing("cpu"):  # Must not call the missing function.
        assert "ALL cores" in lanes.banner("cpu")


def test_lane_view_offers_local_and_stored_gpu_recordings(monkeypatch):
    local = lanes.measure(TASK, "cpu", tries=1, batches=4)
    assert set(local["loads"]) == set(lanes.LOADS)
    assert "NO GPU" in local["banner"]
    figure = LaneView(local)
    assert figure.settings["device"] == f"yours: {local['name']}"
    assert "NO GPU HERE" in figure.text()

    gpu = {**local, "name": "cuda:0, a GPU", "banner": "ON cuda:0"}
    stored = lane_view.stored
    monkeypatch.setattr(lane_view, "stored", lambda name: {"recorded": [gpu]} if "gpu" in name else stored(name))
    figure = LaneView()
    figure.set(device="cuda:0, a GPU")
    assert figure.text().startswith("ON cuda:0")
    assert "<svg" in figure.svg()
