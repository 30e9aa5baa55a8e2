"""What lesson 10's lanes are made of; a GPU's part with stand-ins for a stream and its events."""

from __future__ import annotations

import os
import time

import pytest
import torch

import minilayup as lu
from minilayup.course.figures import LaneView, lane_view, lanes
from minilayup.runtime.gpu.view import GPUView
from minilayup.view import View

TASK = lu.tasks.fashion_mnist("small-mlp")
TWO = lu.LocalSGD(2, steps=5)  # each worker has half of the batches, however busy the machine is
SETTINGS = {"samples": 20 * 8, "batch_size": 8}


class Event:
    """A CUDA event, whose stream is always idle."""

    def __init__(self, enable_timing: bool) -> None:
        assert enable_timing

    def record(self, stream: object) -> None:
        self.at = time.perf_counter()

    def synchronize(self) -> None:
        pass

    def elapsed_time(self, later: Event) -> float:
        return 1e3 * (later.at - self.at)


class Stream:
    """A GPU's stream."""

    device = torch.device("cuda", 0)


class Late(GPUView):
    """A view that has a stream, and computes as on the CPU."""

    def __init__(self, *arguments: object) -> None:
        View.__init__(self, *arguments)
        self.stream = Stream()

    forward, backward, know, _written = View.forward, View.backward, View.know, View._written


@pytest.fixture
def whole(monkeypatch):
    """Recordings keep the whole run."""
    monkeypatch.setitem(lanes.SHOWN, "s", 600.0)


def by_batch(recording: lanes.Data, lane: str) -> dict[tuple[str, int], tuple[float, float]]:
    return {(kind, batch): (start, end) for own, kind, batch, start, end in recording["passes"] if own.startswith(lane)}


def test_a_thread_computes_forward_then_backward(whole):
    found = lanes.record(TASK, TWO, **SETTINGS)
    assert found["lanes"] == ["thread 0", "thread 1"] and found["unit"] == "s"
    assert found["finished"] == 20 and found["speeds"][0] > 0
    passes = by_batch(found, "thread")
    assert len(passes) == 40 and all(passes["forward", k][1] <= passes["backward", k][0] for k in range(20))


def test_a_stream_has_lanes_of_its_own_on_the_same_clock(monkeypatch, whole):
    monkeypatch.setattr("minilayup.runtime.engines.assembly.View", Late)
    monkeypatch.setattr(torch.cuda, "Event", Event)
    found = lanes.record(TASK, TWO, **SETTINGS)
    assert found["lanes"] == ["thread 0", "thread 1", "stream 0", "stream 1"]
    launched, computed = by_batch(found, "thread"), by_batch(found, "stream")
    lane = {(own[:6], batch): own[-1] for own, _, batch, *_ in found["passes"]}
    assert all(lane["thread", k] == lane["stream", k] for k in range(20))
    assert launched.keys() == computed.keys() and len(launched) == 40
    for key in launched:  # not before it is launched
        assert all(late >= early - 2e-5 for early, late in zip(launched[key], computed[key]))


def test_one_core_is_shared_only_inside():
    if not lanes.PINS:
        pytest.skip("this system lets no program choose its cores")
    before = os.sched_getaffinity(0)
    with lanes.sharing("cpu"):
        assert len(os.sched_getaffinity(0)) == 1
    with lanes.sharing("cuda:0"):
        assert os.sched_getaffinity(0) == before
    assert os.sched_getaffinity(0) == before


def test_a_system_without_the_choice_of_a_core_is_said_so(monkeypatch):
    monkeypatch.setattr(lanes, "PINS", False)
    monkeypatch.delattr(os, "sched_setaffinity", raising=False)
    with lanes.sharing("cpu"):  # does not ask for what is not there
        assert "ALL cores" in lanes.banner("cpu")


def test_the_figure_offers_what_is_measured_here_and_what_a_gpu_has_recorded(monkeypatch):
    own = lanes.measure(TASK, "cpu", tries=1, batches=4)
    assert set(own["loads"]) == set(lanes.LOADS) and "NO GPU" in own["banner"]
    figure = LaneView(own)
    assert figure.settings["device"] == f"yours: {own['name']}" and "NO GPU HERE" in figure.text()

    gpu = {**own, "name": "cuda:0, a GPU", "banner": "ON cuda:0"}
    stored = lane_view.stored
    monkeypatch.setattr(lane_view, "stored", lambda name: {"recorded": [gpu]} if "gpu" in name else stored(name))
    figure = LaneView()
    figure.set(device="cuda:0, a GPU")
    assert figure.text().startswith("ON cuda:0") and "<svg" in figure.svg()
