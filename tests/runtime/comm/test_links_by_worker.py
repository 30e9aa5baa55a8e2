"""One link per worker, and DDP's buffer broadcast on a link."""

import pytest
import torch
from common import warns_if
from torch import nn

import minilayup as lu
from minilayup.runtime.comm.links import Network
from tests.experiments.tiny_task import make_tiny_task

OPTIONS = {"samples": 160, "batch_size": 1, "lr": 0.01, "engine": lu.Virtual(jitter=0), "progress": False}
DELAYED = {3: lu.Link(latency=1.0)}


def train(method, **options):
    return lu.train(lu.tasks.quadratic(), method, evaluate_every=80, **OPTIONS | options)


@pytest.mark.slow
def test_one_delayed_link_holds_up_ddp_but_not_layup():
    assert train(lu.DDP(4), link=DELAYED).seconds == pytest.approx(40 * (3 + 6 + 1))  # The model has a buffer.
    layup = lu.train(make_tiny_task(), lu.LayUp(4), link=DELAYED, **OPTIONS)
    assert layup.seconds == pytest.approx(40 * 3 + 6)  # With the final averaging.


@pytest.mark.sampled
@pytest.mark.parametrize("method", [lu.DDP(4), lu.LayUp(4), lu.SGP(4), lu.GoSGD(4, probability=1.0)], ids=str)
def test_equal_links_are_one_link(method):
    link = lu.Link(latency=0.5, bandwidth=8.0, loss=0.2)
    with warns_if(isinstance(method, (lu.LayUp, lu.GoSGD)), "Gossip skipped"):
        one, each = (train(method, link=given, samples=32) for given in (link, dict.fromkeys(range(4), link)))
    assert (one.seconds, one.score, one.lost) == (each.seconds, each.score, each.lost)


def test_slow_link_delays_only_its_own_messages():
    network = Network(lu.VirtualClock(), {0: lu.Link(bandwidth=100), 1: lu.Link(2.0, bandwidth=10)})
    assert network.send(2, 3, 100) == (0, 0)
    assert network.send(0, 1, 100) == (10, 12)
    assert network.send(0, 2, 100) == (2, 2)  # The first message occupied the faster sender for one second.
    assert network.send(1, 2, 100) == (10, 12)


def test_lossy_link_drops_only_its_own_messages():
    import networkx

    pairs = lu.LayUp(4, probability=1.0, topology=networkx.path_graph(4))
    result = train(pairs, link={3: lu.Link(loss=0.5)})
    assert 0 < result.lost < 40


def test_links_and_layer_times_survive_a_checkpoint(tmp_path):
    options = {"link": DELAYED, "engine": lu.Virtual(cost=[1]), "samples": 16}
    train(lu.DDP(4), save=tmp_path / "run.pt", **options)
    resumed = lu.resume(tmp_path / "run.pt", samples=32, progress=False)
    assert resumed.seconds == pytest.approx(train(lu.DDP(4), **options | {"samples": 32}).seconds)
    with pytest.raises(lu.ArgumentError, match="link"):
        train(lu.DDP(4), save=tmp_path / "run.pt", resume=True, **options | {"link": {2: DELAYED[3]}})


def test_comparison_gives_each_method_the_links_of_its_workers(tmp_path):
    options = {"samples": 64, "batch_size": 8, "seeds": 1, "lr": 0.1, "engine": lu.Virtual(jitter=0), "progress": False}
    methods = [lu.SyncSGD(2), lu.SyncSGD(4)]
    comparison = lu.compare(make_tiny_task(), methods, link=DELAYED, **options)
    assert [runs[0].seconds for runs in comparison.results.values()] == pytest.approx([4 * 3, 2 * (3 + 6)])
    with pytest.raises(lu.ArgumentError, match="key 4 of link="):
        lu.compare(make_tiny_task(), methods, link={4: lu.Link(1.0)}, **options)


@pytest.mark.parametrize(
    "link, message",
    [
        ({4: lu.Link()}, "index from 0 to 3"),
        ({"0": lu.Link()}, "not a worker"),
        ({0: 1.0}, "has type float"),
        ([lu.Link()], "has type list"),
        ({0: lu.Link(all_reduce="tree"), 1: lu.Link()}, "differ in"),
    ],
)
def test_invalid_links_are_rejected(link, message):
    with pytest.raises(lu.ArgumentError, match=message):
        train(lu.LayUp(4), link=link)


def two_layer_step_time(cost, buffer_elements=0):
    def make_model():
        model = nn.Sequential(nn.Linear(16, 16), nn.Linear(16, 16))
        model.register_buffer("table", torch.zeros(buffer_elements))
        return model

    x = torch.zeros(64, 16)
    task = lu.Task(make_model, (x,), (x,), lambda model, batch: model(batch[0]).mean())
    link = lu.Link(bandwidth=4 * (16 * 16 + 16))  # Two workers all-reduce one layer in one second.
    engine = lu.Virtual(cost=cost, jitter=0)
    return lu.train(task, lu.DDP(2), samples=4, batch_size=1, engine=engine, link=link, progress=False).seconds / 2


@pytest.mark.parametrize(
    "cost, seconds",
    [([9, 1], 4.0), ([1, 9], 4.8), ([(1, 9), (9, 1)], 4.0), (torch.tensor([1.0, 9.0]).numpy(), 4.8), ([0, 1], 5.0)],
)
def test_slow_first_layer_hides_the_all_reduce_of_the_second(cost, seconds):
    assert two_layer_step_time(cost) == pytest.approx(seconds)


def test_ddp_broadcasts_buffers_in_every_step():
    assert two_layer_step_time([9, 1], buffer_elements=3 * (16 * 16 + 16)) == pytest.approx(4.0 + 3)


@pytest.mark.parametrize("cost", [[], [0, 0], [1, -1], [1, float("nan")], [(1, 2, 3)] * 2, ["a", "b"], 3, [1, 1, 1]])
def test_invalid_layer_times_are_rejected(cost):
    with pytest.raises(lu.ArgumentError, match="per layer"):
        two_layer_step_time(cost)
