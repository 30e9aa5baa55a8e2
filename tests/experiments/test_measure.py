"""Tests of trace metrics against closed forms."""

import time
from collections import Counter

import pytest
import recipes

import minilayup as lu
from minilayup.experiments.measure import ages, in_flight, instrument, staleness_over_time
from tests.experiments.small_mlp import BATCH, train


@pytest.mark.slow
def test_idle_fractions_match_closed_forms() -> None:
    """With a straggler that is three times slower, the other synchronous workers are idle two thirds of the time."""
    assert train(lu.SyncSGD(3), slow={2: 3.0}).waiting == pytest.approx([2 / 3, 2 / 3, 0])
    assert train(lu.LayUp(2)).waiting == pytest.approx([0, 0])
    forward, *backward = train(lu.PDASGD(1, 1), samples=400 * BATCH).waiting  # Backward takes twice as long.
    assert forward == pytest.approx(1 / 2, abs=0.01)
    assert backward == pytest.approx([0], abs=0.01)
    assert train(lu.SGD(), trace=False).waiting == []


@pytest.mark.slow
def test_straggler_delay_does_not_count_as_idle_time(monkeypatch: pytest.MonkeyPatch) -> None:
    loss = lu.tasks.classification_loss

    def costly_loss(module, batch):
        start = time.thread_time()
        while time.thread_time() - start < 1e-3:
            pass
        return loss(module, batch)

    monkeypatch.setattr(lu.tasks, "classification_loss", costly_loss)
    run = train(lu.Hogwild(1), engine="threads", slow={0: 20.0})
    slept = sum(event.end - event.start for event in run.trace.events("slowed"))
    assert len(run.trace.events("slowed")) == 2 * 40
    assert slept > 19 * 40 * 1e-3  # Load can lengthen a sleep or the run, but cannot break either bound.
    assert run.waiting[0] < 1 - slept / run.seconds


@pytest.mark.slow
def test_batches_in_flight_equal_threads_plus_slack() -> None:
    run = train(lu.PDASGD(1, 1, slack=1), samples=400 * BATCH)
    fractions = in_flight(run.trace, 100.0, 700.0)
    assert fractions == pytest.approx({3: 1.0})  # One batch per thread and one in the queue.
    assert in_flight(train(lu.SGD()).trace, 0.0, 120.0) == pytest.approx({1: 1.0})


@pytest.mark.slow
def test_layer_wise_updates_reduce_gradient_age_as_predicted() -> None:
    """Averaged over phases, each layer saves the backward time that remains when its gradient is ready."""
    mean_ages = {}
    for update in ("block", "layer"):
        run = train(
            lu.Hogwild(2, update),
            samples=1_200 * BATCH,
            engine=lu.Virtual(jitter=0.3),
            rule=lu.rules.SGD(lr=1e-6),
            evaluate_every=10**9,
        )
        mean_ages[update] = [sum(layer_ages) / len(layer_ages) for layer_ages in ages(run.trace, skip=100)]
    saved = [block - layer for block, layer in zip(mean_ages["block"], mean_ages["layer"])]
    assert saved == pytest.approx([0, 2 / 3, 4 / 3], abs=0.2)


def test_staleness_histograms_add_up_to_the_total() -> None:
    trace = train(lu.PDASGD(1, 1, slack=4)).trace
    parts = staleness_over_time(trace, parts=4)
    assert len(parts) == 4
    assert sum((histogram for _, histogram in parts), start=Counter()) == trace.staleness()
    ends, histograms = zip(*parts)
    assert ends[-1] == pytest.approx(max(event.end for event in trace.events("write")))
    assert min(histograms[0]) == 0
    assert min(histograms[-1]) >= 4  # The queue has filled up.
    [(_, histogram)] = staleness_over_time(trace, parts=1, layer=2)
    assert histogram == trace.staleness(2)
    assert staleness_over_time(train(lu.SGD(), trace=False).trace) == []


@pytest.mark.sampled
@pytest.mark.parametrize(
    "method", [lu.SGD(), lu.ADPSGD(2), lu.SGP(2), lu.SGP(2, late=2), lu.LAPSGD(2), lu.LPPSGD(2)], ids=str
)
def test_instrument_sees_the_gradients_of_every_whole_model_update(method):
    seen = []
    result = recipes.train(method=instrument(method, lambda view, layer, grads: seen.append(layer.index)))
    assert sorted(seen) == sorted(event.layer for event in result.trace.events("write"))
    recipes.assert_same(result.model, recipes.train(method=method).model)
