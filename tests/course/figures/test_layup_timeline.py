"""Tests that the timeline of lesson 09 shows what the library does on the virtual clock."""

import json
from dataclasses import dataclass
from functools import partial

import node
import pytest
import torch
from common import warns_if
from torch import nn

import minilayup as lu
from minilayup.runtime.comm.links import Network
from minilayup.runtime.scheduling.threads import Program

pytestmark = pytest.mark.node

SECONDS = 14
LAYER_BYTES = 64  # Stands for the figure's 100 MB.
CONGESTED = {"slow": 3.5, "latency": 0.1, "bandwidth": 50}
CASES = [
    {"slow": 2, "latency": 0.3, "bandwidth": 250},
    {"slow": 1, "latency": 0, "bandwidth": 1000},
    {"slow": 1, "latency": 1.7, "bandwidth": 450},
    CONGESTED,
]
each_case = pytest.mark.parametrize("case", CASES, ids=lambda case: "-".join(map(str, case.values())))
each_exchange = pytest.mark.parametrize("exchange", ["layer", "model"])


@dataclass(frozen=True)
class WholeModelGossip(lu.LayUp):
    """LayUp that sends its layers only after the backward pass."""

    def programs(self, run):
        def worker(i, replica):
            view = run.view(replica, run.write)
            for batch in run.batches(i):
                view.backward(view.forward(batch))
                for layer in reversed(view.layers):
                    run.put(i, 1 - i, layer)

        return [Program(i, partial(worker, i, run.replica(i))) for i in range(2)]


def train(method, case, seconds=2 * SECONDS):
    data = torch.ones(8, 4)
    task = lu.Task(
        model=lambda: nn.Sequential(*(nn.Linear(4, 4, bias=False) for _ in range(4))),
        train=data,
        test=data,
        loss=lambda model, batch: model(batch).square().mean(),
    )
    return lu.train(
        task,
        method,
        seconds=seconds,
        batch_size=1,
        engine=lu.Virtual(jitter=0),
        slow={1: float(case["slow"])},
        link=lu.Link(latency=case["latency"], bandwidth=case["bandwidth"] * LAYER_BYTES / 100),
        evaluate_every=10**9,
        progress=False,
    )


def evaluate(function, case, exchange):
    return node.node("layup_timeline", f"layup_timelineModule.{function}({json.dumps({**case, 'exchange': exchange})})")


def assert_same_passes(schedule, result):
    for worker, batches in enumerate(schedule["batches"]):
        drawn = [[part["layer"], part["start"], part["end"]] for batch in batches for part in batch["layers"]]
        events = [event for event in result.trace.events("backward") if event.worker == worker]
        assert batches[-1]["next"] >= SECONDS - 1e-9
        assert drawn == [pytest.approx([event.layer + 1, event.start, event.end]) for event in events[: len(drawn)]]


def record_calls(monkeypatch, name):
    """Record the arguments and results of a method of `Network`."""
    calls = []
    original = getattr(Network, name)

    def record(self, *args, **kwargs):
        calls.append((args, original(self, *args, **kwargs)))
        return calls[-1][1]

    monkeypatch.setattr(Network, name, record)
    return calls


@pytest.mark.sampled
@each_case
@each_exchange
def test_synchronous_timeline_matches_virtual_clock(case, exchange, monkeypatch):
    calls = record_calls(monkeypatch, "all_reduce")
    schedule = evaluate("scheduleDDP", case, exchange)
    assert_same_passes(schedule, train(lu.DDP(2) if exchange == "layer" else lu.SyncSGD(2), case))
    drawn = [reduction["done"] for reduction in schedule["reductions"]]
    assert drawn == pytest.approx([done for _, done in calls[: len(drawn)]])


@pytest.mark.sampled
@each_case
@each_exchange
def test_gossip_timeline_matches_virtual_clock(case, exchange, monkeypatch):
    calls = record_calls(monkeypatch, "send")
    method = (lu.LayUp if exchange == "layer" else WholeModelGossip)(2, probability=1.0)
    schedule = evaluate("scheduleLayUp", case, exchange)
    with warns_if(case is CONGESTED, "Gossip skipped"):
        result = train(method, case)
    assert_same_passes(schedule, result)
    for worker in range(2):
        drawn = [[m["sent"], m["arrival"]] for m in schedule["messages"] + schedule["replies"] if m["worker"] == worker]
        drawn = sorted(times for times in drawn if times[0] < SECONDS)
        sent = [times for (sender, *_), times in calls if sender == worker]
        assert len(drawn) >= 4
        assert drawn == [pytest.approx(list(times)) for times in sent[: len(drawn)]]


def test_statistics_match_a_long_run():
    case = CONGESTED
    statistics = evaluate("summarize", case, "layer")
    ddp = train(lu.DDP(2), case, seconds=280)
    with pytest.warns(UserWarning, match="Gossip skipped"):
        layup = train(lu.LayUp(2, probability=1.0), case, seconds=280)
    assert statistics["ddp"] == pytest.approx(ddp.samples / ddp.seconds, rel=0.05)
    assert statistics["layup"] == pytest.approx(layup.samples / 280, rel=0.05)
    assert statistics["waiting"] == pytest.approx(sum(ddp.waiting) / 2, abs=0.02)
    assert statistics["skipped"] == pytest.approx(layup.skipped / (4 * layup.samples), abs=0.02)


def test_answer_is_seven_batches_against_four():
    assert node.node("layup_timeline", "figure.bet.outcome(figure.bet.at)") == pytest.approx(7 / 4)
