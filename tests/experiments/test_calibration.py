"""Calibration of the virtual clock. Its accuracy on real runs is measured by bench/calibration.py."""

import pytest
from common import slow_case

import minilayup as lu
from minilayup.experiments.calibration import ALONE, PAIRS, Timing, estimate_costs, summarize_trace
from minilayup.trainer.resume import parse_engine
from tests.runtime.comm.test_links import SIZE, Uploaders, make_task


def train(method, steps=8, slow=None, **costs):
    options = {"batch_size": 4, "evaluate_every": 10**9, "progress": False, "slow": slow}
    engine = lu.Virtual(**{"jitter": 0, **costs})
    return lu.train(make_task(), method, samples=4 * steps * method.workers, engine=engine, **options)


def test_straggler_does_not_slow_the_overhead():
    assert train(lu.SGD(), slow={0: 4.0}, overhead=0.5).seconds == pytest.approx(8 * (4 * 3 + 0.5))


def test_contention_applies_only_beside_another_thread():
    assert train(lu.SGD(), contention=1.5).seconds == pytest.approx(8 * 3)
    assert train(lu.LayUp(2), steps=40, contention=1.5).seconds == pytest.approx(40 * 3 * 1.5, rel=0.01)


@pytest.mark.parametrize("method", [lu.SyncSGD(2), lu.DDP(2), lu.LocalSGD(2, steps=1), lu.BackupSGD(2, 0)], ids=str)
def test_all_reduce_costs_compute_time(method):
    assert train(method, all_reduce_cost=1 / SIZE).seconds == pytest.approx(8 * (3 + 1), rel=0.02)


@pytest.mark.parametrize("method", [lu.LayUp(2, probability=1.0), lu.SGP(2), Uploaders()], ids=str)
def test_send_costs_compute_time(method):
    assert train(method, send_cost=1 / SIZE).seconds == pytest.approx(8 * (3 + 1), rel=0.02)


def test_pipeline_pays_for_sending_activations_and_gradients():
    activations = 4 * 16 * 4  # Bytes per batch. Each block sends them, or their gradients, once.
    free, costly = (train(lu.Pipeline(2), send_cost=cost / activations) for cost in (0, 100))
    assert costly.seconds >= free.seconds + 100 * costly.updates


def test_waiting_threads_cause_no_contention():
    # The forward thread nearly always waits. If it counted as busy, each backward pass would take two seconds.
    result = train(lu.PDASGD(1, 1), forward=0.01, backward=1.0, contention=2.0)
    assert result.seconds < 8 * 1.5


def test_estimates_recover_the_costs_of_simulated_runs():
    costs = {"forward": 0.4, "backward": 1.1, "overhead": 0.2, "contention": 1.3}
    costs |= {"send_cost": 0.3 / SIZE, "all_reduce_cost": 0.7 / SIZE}
    timings = [summarize_trace(train(method, steps=30, **costs)) for method in (ALONE, *PAIRS)]
    estimated = estimate_costs(SIZE, *timings)
    assert estimated.pop("jitter") < 0.02
    assert estimated == pytest.approx(costs, rel=0.1)


def test_estimate_recovers_the_jitter():
    assert summarize_trace(train(ALONE, steps=200, jitter=0.2)).jitter == pytest.approx(0.2, rel=0.1)


def test_background_merges_count_as_send_cost():
    plain = Timing(forward=1.0, backward=2.0, sends=0.0, other=0.0, jitter=0.0)
    gossip = plain._replace(backward=2.4, sends=0.1)
    assert estimate_costs(10, plain, plain, gossip, plain)["send_cost"] == pytest.approx(0.01)
    assert estimate_costs(10, plain, plain, gossip, plain, merges_in_background=True)["send_cost"] == pytest.approx(
        0.05
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", ["threads", slow_case("torchrun")])
def test_real_runs_give_an_engine_that_a_checkpoint_can_store(name):
    engine = lu.Virtual.calibrated(make_task(), batch_size=4, engine=name, seconds=0.5)
    assert engine.send_cost > 0
    assert engine.buckets == "torch"
    assert parse_engine(repr(engine)) == engine


@pytest.mark.parametrize("options", [{"engine": "virtual"}, {"seconds": 0}, {"slow": {0: 2}}, {"repeats": 0}])
def test_invalid_options_are_rejected(options):
    with pytest.raises(lu.ArgumentError):
        lu.Virtual.calibrated(make_task(), **options)
