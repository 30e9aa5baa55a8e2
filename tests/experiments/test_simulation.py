"""Predictions for a cluster, against closed forms and full runs on the virtual clock."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

import minilayup as lu
from minilayup.experiments.simulation import predict
from minilayup.experiments.stand_in import merge_layers
from tests.experiments.tiny_task import make_tiny_task

LAYERS = [(25e6, 0.005, 0.01)] * 4  # 100 MB, and 60 ms per step.
GIGABYTE = lu.Link(bandwidth=1e9)


def simulate(method, model=LAYERS, **options):
    (prediction,) = lu.simulate(model, [method], **options).values()
    return prediction


@pytest.mark.sampled
@pytest.mark.parametrize(
    "method, options, step_time, exchanges",
    [
        (lu.SGD(), {}, 0.06, 0),
        (lu.SyncSGD(4), {"link": GIGABYTE}, 0.06 + 0.15, 1),
        (lu.DDP(4), {"link": GIGABYTE}, 0.03 + 0.15, 1),  # The first bucket is ready after 30 ms.
        (lu.DDP(4), {"slow": {0: 2.0}}, 0.12, 1),
        (lu.SyncSGD(4), {"link": {0: lu.Link(latency=0.01)}}, 0.06 + 0.06, 1),
        (lu.LocalSGD(2, steps=10), {"link": GIGABYTE}, 0.06 + 0.1 / 10, 0.1),
        (lu.CO2(2, steps=2), {"link": lu.Link(bandwidth=1e8)}, 1 / 2, 0.5),  # Only a later round waits.
        (lu.LayUp(4, probability=1.0), {"slow": {0: 4.0}}, 0.06 * 4 / 3.25, 1),
        (lu.LayUp(2, exchange="push-sum", probability=1.0), {}, 0.06, 1),
        (lu.LayUp(2, probability=0.0), {}, 0.06, 0),
    ],
    ids=str,
)
def test_prediction_has_its_closed_form(method, options, step_time, exchanges):
    prediction = simulate(method, steps=4, **options)
    assert (prediction.step_time, prediction.exchanges) == pytest.approx((step_time, exchanges), rel=0.01)
    assert prediction.waiting == pytest.approx(0 if "LayUp" in str(method) else waiting(step_time, options), abs=0.01)


def waiting(step_time, options):
    return 1 - 0.06 * (1.25 if "slow" in options else 1) / step_time


@pytest.mark.sampled
@pytest.mark.parametrize("exchange, models", [("average", 2), ("push-sum", 1)])
def test_gossip_completes_no_more_than_the_link_can_carry(exchange, models):
    prediction = simulate(lu.LayUp(4, exchange=exchange, probability=1.0), link=lu.Link(bandwidth=5e8))
    limit = 0.06 * 5e8 / (models * 100e6)
    assert prediction.step_time == pytest.approx(0.06)
    assert 0.6 * limit < prediction.exchanges <= limit


@pytest.mark.sampled
@pytest.mark.parametrize(
    "method, models",
    [
        (lu.LayUp(2, probability=1.0), 2),
        (lu.LayUp(3, exchange="push-sum", probability=1.0), 1),
        (lu.ADPSGD(2), 2),
        (lu.GoSGD(2, probability=0.5), 1),
        (lu.LAPSGD(2, trainers=1, steps=1), 1),
    ],
    ids=str,
)
def test_gossip_fills_a_link_that_is_slower_than_the_requested_steps(method, models):
    prediction = simulate(method, link=lu.Link(bandwidth=2e8), steps=1)
    capacity = 0.06 * 2e8
    assert 0.7 < prediction.bytes_sent / capacity <= 1
    assert 0.7 < prediction.exchanges * models * 100e6 / capacity <= 1


@pytest.mark.parametrize("link", [lu.Link(latency=0.29), {1: lu.Link(latency=0.29)}])
def test_latency_allows_one_exchange_per_round_trip(link):
    assert simulate(lu.LayUp(2, probability=1.0), link=link, steps=1).exchanges == pytest.approx(0.1, rel=0.12)


@pytest.mark.parametrize("exchange", ["average", "push-sum"])
def test_lost_messages_are_no_exchanges(exchange):
    prediction = simulate(lu.LayUp(2, exchange=exchange, probability=1.0), link=lu.Link(loss=0.5))
    assert prediction.exchanges == pytest.approx(0.5, abs=0.08)


@pytest.mark.filterwarnings("error:The link is so slow")
def test_run_that_would_be_too_long_names_the_steps_it_needs(monkeypatch):
    monkeypatch.setattr("minilayup.experiments.simulation.MAX_BATCHES", 16)
    method, link = lu.LayUp(2, probability=1.0), lu.Link(bandwidth=2e8)
    with pytest.warns(UserWarning, match=r"undercounted\. Pass steps=42\."):
        simulate(method, link=link)
    assert simulate(method, link=link, steps=42).exchanges == pytest.approx(0.06, rel=0.1)


def test_task_gives_the_step_time_of_a_full_run():
    task, link = make_tiny_task(), lu.Link(0.1, bandwidth=200.0)
    engine = lu.Virtual(cost="flops", jitter=0, buckets="torch")
    full = lu.train(task, lu.DDP(3), samples=48, batch_size=8, engine=engine, link=link, progress=False)
    predicted = simulate(lu.DDP(3), task, forward=1.0, backward=2.0, link=link)
    assert predicted.step_time == pytest.approx(full.seconds / 2, rel=0.01)


def test_model_on_the_meta_device_counts_its_buffers_but_not_frozen_layers():
    with torch.device("meta"):
        model = nn.Sequential(nn.Embedding(10**6, 1000).requires_grad_(False), nn.Embedding(10**6, 250))
        model.register_buffer("table", torch.zeros(10**9 // 2))
    prediction = simulate(lu.DDP(2), model, forward=0.1, backward=0.2, link=GIGABYTE)
    assert prediction.step_time == pytest.approx(0.3 + 1 + 2, rel=0.01)


def test_merging_keeps_the_totals_and_a_large_layer():
    profile = np.array([(1e9, 1, 1, 0), *[(1e6, 1, 2, 10)] * 500])
    merged = merge_layers(profile, 32)
    assert len(merged) <= 32
    assert merged.sum(axis=0) == pytest.approx(profile.sum(axis=0))
    assert merged[0].tolist() == profile[0].tolist()


def test_display_claims_no_time_to_accuracy():
    simulation = lu.simulate(LAYERS, {"<ddp>": lu.DDP(2)}, steps=1)
    assert "60.0" in repr(simulation)
    assert "no time to accuracy: a stand-in does not learn" in repr(simulation)
    assert "&lt;ddp&gt;" in simulation._repr_html_()


@pytest.mark.parametrize(
    "options, message",
    [
        ({"model": nn.Linear(2, 2)}, "Pass forward= and backward="),
        ({"model": nn.ReLU(), "forward": 1, "backward": 1}, "trainable parameters"),
        *(({"model": model}, "one row") for model in ([], [1, 2], [(1, 2)], [(-4, 1, 1)], [(0, 1, 1)], "resnet", None)),
        ({"model": [(4, 0, 1)]}, "takes no time"),
        ({"forward": -1.0}, "forward"),
        ({"steps": 0}, "steps"),
        ({"slow": {2: 2.0}}, "not a worker"),
        ({"link": 1e9}, "a Link"),
        ({"method": lu.Pipeline(2)}, "sends activations"),
    ],
)
def test_invalid_argument_is_rejected(options, message):
    with pytest.raises(lu.ArgumentError, match=message):
        simulate(**{"method": lu.DDP(2), **options})


def test_published_ddp_step_time_needs_the_rotary_buffers():
    """Four L40S at 1 Gbit/s took 1,994 ms per step (github.com/Adnan082/diloco-measured)."""
    from gpu_clusters import make_llama_layers, predict

    assert sum(layer[0] for layer in make_llama_layers()) == 4 * 30_846_720
    assert predict(make_llama_layers(), lu.DDP(4), 27.27, 1e9) == pytest.approx(1994, rel=0.05)
    assert predict(make_llama_layers(buffer_bytes=0), lu.DDP(4), 27.27, 1e9) < 0.8 * 1994


@pytest.mark.slow
def test_blockwise_prediction_leaves_the_callers_resnet_and_rng_alone():
    task = lu.tasks.fashion_mnist("resnet18")
    model = task.model()
    before = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    rng_state = torch.get_rng_state()
    predict(replace(task, model=lambda: model), lu.BLL(2), 1.0, 2.0, batch_size=8)
    assert all(torch.equal(tensor, before[name]) for name, tensor in model.state_dict().items())
    assert torch.equal(torch.get_rng_state(), rng_state)
