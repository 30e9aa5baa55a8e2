"""Calibration of the virtual clock. Its accuracy on real runs is measured by bench/calibration.py."""

import pytest

import minilayup as lu
from minilayup.experiments.calibration import estimate_costs
from minilayup.resume import parse_engine
from tests.core.test_links import SIZE, make_task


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


def test_send_costs_compute_time():
    assert train(lu.LayUp(2, probability=1.0), send_cost=1 / SIZE).seconds == pytest.approx(8 * (3 + 1), rel=0.02)


def test_estimates_recover_the_costs_of_simulated_runs():
    costs = {"forward": 0.4, "backward": 1.1, "overhead": 0.2, "contention": 1.3}
    costs |= {"send_cost": 0.3 / SIZE, "all_reduce_cost": 0.7 / SIZE}
    methods = [lu.LayUp(1), lu.LayUp(2, probability=0.0), lu.ADPSGD(2), lu.SyncSGD(2)]
    estimated = estimate_costs(*(train(method, steps=30, **costs) for method in methods))
    assert estimated.pop("jitter") < 0.02
    assert estimated == pytest.approx(costs, rel=0.1)


def test_real_runs_give_an_engine_that_a_checkpoint_can_store():
    engine = lu.Virtual.calibrated(make_task(), batch_size=4, engine="threads", seconds=0.5)
    assert engine.buckets == "torch"
    assert parse_engine(repr(engine)) == engine


@pytest.mark.parametrize("options", [{"engine": "virtual"}, {"seconds": 0}, {"slow": {0: 2}}, {"repeats": 0}])
def test_invalid_options_are_rejected(options):
    with pytest.raises(lu.ArgumentError):
        lu.Virtual.calibrated(make_task(), **options)
