"""The baseline and the slow link of ``bench/wall_clock.py``."""

import pytest
import torch
import wall_clock

import minilayup as lu
from minilayup.experiments.benchmarks.network import NoNetwork
from minilayup.experiments.trials import Trial

OPTIONS = {"samples": 640, "batch_size": 32, "rule": lu.rules.SGD(0.05, 0.8)}


@pytest.mark.slow
def test_synchronous_sgd_in_shared_memory_has_the_weights_of_ddp():
    task = lu.tasks.fashion_mnist("small-mlp")
    shared, ddp = (
        lu.train(task, method, engine=engine, slow={1: 2.0}, progress=False, **OPTIONS).model.state_dict()
        for method, engine in ((wall_clock.SharedMemorySGD(2), "processes"), (lu.DDP(2), "virtual"))
    )
    torch.testing.assert_close(shared, ddp)


@pytest.mark.hosts
def test_exchanges_over_the_link_are_counted():
    methods = (lu.LocalSGD(2, steps=5), lu.LayUp(2, probability=1.0), lu.LayUp(2, probability=0.0))
    task = lu.tasks.fashion_mnist("small-mlp")
    trials = [Trial(task, method, OPTIONS) for method in methods]
    try:
        local, gossip, alone = map(wall_clock.count_exchanges, trials, wall_clock.run_over_link(trials))
    except NoNetwork as error:
        pytest.skip(f"Network namespaces are unavailable: {error}")
    assert local == pytest.approx(0.2, rel=0.01)
    assert 0 == alone < gossip < 1.01


@pytest.mark.parametrize("samples", [4_000, 60_000])
def test_learning_rate_decays_to_zero_within_any_budget(samples):
    options = wall_clock.with_budget(Trial(None, lu.DDP(2), {}), samples).options
    multipliers = [options["schedule"](seen) for seen in range(0, options["samples"] + 1, 100)]
    assert (options["samples"], max(multipliers), multipliers[-1]) == pytest.approx((samples, 1, 0), abs=1e-3)
