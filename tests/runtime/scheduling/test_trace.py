"""The event trace and its observers: completeness, ordering, staleness, disabled tracing and Chrome trace export."""

import json
import math
from collections import Counter
from itertools import pairwise, product
from pathlib import Path

import pytest
import torch

import minilayup as lu
from minilayup.runtime.run import Run
from minilayup.runtime.scheduling.threads import Program
from minilayup.runtime.scheduling.trace import Trace, TraceEvent
from minilayup.runtime.view import View
from tests.trainer.results.helpers import BATCHES, train


def make_event(kind: str = "write", program: int = 0, layer: int = 0, read: int = 0, version: int = 1, at: float = 0):
    return TraceEvent(
        worker=program,
        program=program,
        kind=kind,
        layer=layer,
        batch=0,
        read=read,
        version=version,
        start=at,
        end=at + 1,
    )


METHODS = [lu.SGD(), lu.SyncSGD(2), lu.Hogwild(3), lu.PDASGD(1, 2), lu.LayUp(2, probability=1.0)]


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["virtual", "threads"])
@pytest.mark.parametrize("method", METHODS, ids=str)
def test_events_are_complete_and_in_order(method: lu.Method, engine: str) -> None:
    trace = train(method, engine=engine).trace
    assert trace.dropped == 0
    events = trace.events()
    assert [event.start for event in events] == sorted(event.start for event in events)
    assert all(0 <= event.start <= event.end and 0 <= event.read <= event.version for event in events)

    once_each = Counter((batch, layer) for batch in range(BATCHES) for layer in range(2))
    for kind in ("forward", "backward", "write"):
        assert Counter((event.batch, event.layer) for event in trace.events(kind)) == once_each
        assert len(trace.events(kind)) == 2 * BATCHES
    assert {event.kind for event in events} <= {"forward", "backward", "write", "put", "all-reduce"}
    assert len(trace.events("put")) == (2 * BATCHES if isinstance(method, lu.LayUp) else 0)

    for program in range(method.threads):  # The passes of one thread never overlap.
        computed = [event for event in events if event.program == program and event.kind in ("forward", "backward")]
        assert all(before.end <= after.start for before, after in pairwise(computed))


@pytest.mark.parametrize("method", METHODS, ids=str)
def test_each_batch_runs_forward_then_backward_then_update(method: lu.Method) -> None:
    trace = train(method).trace

    def select(kind: str, batch: int) -> list[TraceEvent]:
        return [event for event in trace.events(kind) if event.batch == batch]

    for batch in range(BATCHES):
        forward = select("forward", batch)
        backward = select("backward", batch)
        assert [event.layer for event in forward] == [0, 1]
        assert [event.layer for event in backward] == [1, 0]
        assert forward[-1].end <= backward[0].start

        backward_ends = {event.layer: event.end for event in backward}
        for update in select("write", batch):
            assert update.start >= backward_ends[update.layer]
            assert update.read == forward[update.layer].read  # Staleness counts from this batch's read.


def test_each_update_increments_shared_layer_version() -> None:
    trace = train(lu.Hogwild(3)).trace
    for layer in range(2):
        assert [event.version for event in trace.events("write") if event.layer == layer] == list(range(1, BATCHES + 1))


@pytest.mark.parametrize("weights", ["live", "stashed"])
def test_pass_events_record_the_version_used(weights: str) -> None:
    """In block 0, the update for batch 0 falls between the forward and backward passes of batch 1."""
    trace = train(lu.Pipeline(2, weights)).trace
    versions = {
        kind: [event.version for event in trace.events(kind) if event.layer == 0] for kind in ("forward", "backward")
    }
    stale = [max(0, batch - 1) for batch in range(BATCHES)]
    assert versions == {"forward": stale, "backward": stale if weights == "stashed" else list(range(BATCHES))}


def test_merge_increments_layer_version() -> None:
    result = train(lu.LayUp(2, probability=1.0))
    writes = result.trace.events("write")
    assert result.merges == 2 * len(result.trace.events("put"))  # Pairwise averaging merges on both sides.

    total = 0
    for worker, layer in product(range(2), repeat=2):
        total += max(event.version for event in result.trace.events() if (event.worker, event.layer) == (worker, layer))
    assert len(writes) < total <= len(writes) + result.merges
    isolated = train(lu.LayUp(2, probability=0.0))
    assert isolated.merges == 0
    assert isolated.trace.max_staleness() == 0
    assert result.trace.max_staleness() > 0  # A peer's merges count toward staleness.


def test_histograms_are_exact() -> None:
    trace = train(lu.Hogwild(3)).trace
    for layer in (None, 0, 1):
        taus = [event.staleness for event in trace.events("write") if layer in (None, event.layer)]
        assert trace.staleness(layer) == Counter(taus)
        assert trace.mean_staleness(layer) == pytest.approx(sum(taus) / len(taus))
        assert trace.max_staleness(layer) == max(taus)


def test_event_staleness_counts_intervening_updates() -> None:
    assert make_event(read=3, version=4).staleness == 0
    assert make_event(read=3, version=7).staleness == 3


def test_ring_is_bounded_and_histograms_are_not() -> None:
    trace = Trace(2, ["a", "b"], capacity=5)
    for k in range(20):
        trace.record(make_event(program=0, layer=k % 2, read=k, version=k + 1 + k % 3, at=k))
    trace.record(make_event("forward", program=1, at=100))
    assert len(trace.events()) == 6
    assert trace.dropped == 15
    assert [event.start for event in trace.events("write")] == [15, 16, 17, 18, 19]  # The newest events are kept.
    assert trace.staleness() == Counter(k % 3 for k in range(20))
    assert sum(trace.staleness(0).values()) == 10


def test_empty_trace_has_no_events_or_staleness() -> None:
    trace = Trace(1, ["a"])
    assert trace.events() == []
    assert trace.dropped == 0
    assert trace.max_staleness() == 0
    assert math.isnan(trace.mean_staleness())


def test_disabled_trace_records_nothing_and_preserves_results() -> None:
    on = train(lu.LayUp(2))
    off = train(lu.LayUp(2), trace=False)
    assert off.trace.events() == []
    assert off.trace.dropped == 0
    assert not off.staleness()
    assert [p.score for p in on.points] == [p.score for p in off.points]
    assert on.seconds == off.seconds
    pairs = zip(on.model.parameters(), off.model.parameters(), strict=True)
    assert all(torch.equal(a, b) for a, b in pairs)


@pytest.mark.parametrize("on", [True, False])
def test_disabled_trace_installs_no_hooks(on: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    views: list[View] = []
    original_view = Run.view

    def view(*arguments, **options) -> View:
        views.append(original_view(*arguments, **options))
        return views[-1]

    monkeypatch.setattr(Run, "view", view)
    train(lu.Hogwild(2), engine="threads", trace=on)
    hooks = sum("forward" in vars(m) for v in views for m in v.module.modules())
    assert len(views) == 2
    assert hooks == (4 if on else 0)  # One wrapper per layer records the version that is read.


@pytest.mark.parametrize("method", [lu.PDASGD(1, 2), lu.LayUp(2, probability=1.0)], ids=str)
def test_json_export_follows_chrome_trace_format(method: lu.Method, tmp_path: Path) -> None:
    trace = train(method).trace
    path = trace.to_json(tmp_path / "trace.json")
    saved = json.loads(path.read_text(encoding="utf-8"), parse_constant=pytest.fail)
    records = saved["traceEvents"]
    names = {
        record["tid"]: record["args"]["name"]
        for record in records
        if record["ph"] == "M" and record["name"] == "thread_name"
    }
    assert names == {p.index: f"worker {p.worker} {p.group}" for p in trace.programs}
    assert len(set(names.values())) == method.threads  # Track names are unique.

    spans = [record for record in records if record["ph"] == "X"]
    assert len(spans) == len(trace.events())
    for record in spans:
        assert {"name", "cat", "ph", "pid", "tid", "ts", "dur", "args"} == set(record)
        assert record["tid"] in names
        assert isinstance(record["pid"], int)
        assert record["ts"] >= 0
        assert record["dur"] >= 0
        assert record["args"]["read"] <= record["args"]["version"]
    first = trace.events()[0]
    assert (spans[0]["ts"], spans[0]["dur"]) == (first.start * 1e6, (first.end - first.start) * 1e6)  # Microseconds.
    assert spans[0]["name"].split()[0] == first.kind
    assert spans[0]["name"].endswith(trace.layers[first.layer])


def test_json_export_handles_empty_trace_and_layerless_events(tmp_path: Path) -> None:
    trace = Trace(1, ["a"])
    trace.programs = [Program(0, lambda: None)]
    assert len(json.loads(trace.to_json(tmp_path / "a.json").read_text())["traceEvents"]) == 1
    trace.record(make_event("forward", layer=-1))
    assert json.loads(trace.to_json(str(tmp_path / "a.json")).read_text())["traceEvents"][1]["name"] == "forward"


@pytest.mark.parametrize("micro_batches", [1, 2, 8])
def test_micro_batching_preserves_virtual_time(micro_batches: int) -> None:
    clock = lu.Virtual(forward=1.0, backward=2.0, jitter=0.0)
    run = train(lu.SGD(), micro_batches=micro_batches, engine=clock)
    assert run.seconds == pytest.approx(BATCHES * 3.0)
    spent = {kind: sum(event.end - event.start for event in run.trace.events(kind)) for kind in ("forward", "backward")}
    assert spent == pytest.approx({"forward": BATCHES * 1.0, "backward": BATCHES * 2.0})
