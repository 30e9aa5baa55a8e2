"""The simulated network, against closed forms."""

import math
import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import pytest
import torch
from common import warns_if
from gossip_simulation import GossipSimulation
from torch import nn

import minilayup as lu
from minilayup.runtime.comm.links import Network, Port
from minilayup.runtime.scheduling.clocks import VirtualClock

LAYERS = 8
SIZE = LAYERS * (16 * 16 + 16) * 4
FORWARD, BACKWARD = 1.0, 2.0
STEP = FORWARD + BACKWARD


def make_task():
    data = torch.randn(256, 16, generator=torch.Generator().manual_seed(0))
    return lu.Task(
        lambda: nn.Sequential(*(nn.Linear(16, 16) for _ in range(LAYERS))),
        data,
        data[:8],
        lambda module, x: (module(x) - x).square().mean(),
    )


def train(method, steps=4, **options):
    options = {"engine": lu.Virtual(jitter=0), "evaluate_every": 10**9, "progress": False, **options}
    return lu.train(make_task(), method, samples=4 * steps * method.workers, batch_size=4, **options)


def link_for(all_reduce_seconds, workers=4, **options):
    return lu.Link(bandwidth=2 * (workers - 1) / workers * SIZE / all_reduce_seconds, **options)


def test_messages_share_the_senders_interface():
    network = Network(VirtualClock(), lu.Link(latency=1, bandwidth=10))
    assert [network.send(0, peer, 20)[1] for peer in (1, 2, 3)] == [3, 5, 7]


def test_messages_share_the_receivers_interface():
    network = Network(VirtualClock(), lu.Link(latency=1, bandwidth=10))
    assert [network.send(peer, 0, 20)[1] for peer in (1, 2, 3)] == [3, 5, 7]


def test_directions_and_other_workers_are_independent():
    network = Network(VirtualClock(), lu.Link(bandwidth=10))
    assert [network.send(*pair, 20)[1] for pair in ((0, 1), (1, 0), (2, 3))] == [2, 2, 2]


def test_queued_message_does_not_block_its_receiver_in_the_meantime():
    network = Network(VirtualClock(), lu.Link(bandwidth=1))
    network.send(0, 1, 10)
    assert network.send(0, 2, 10)[1] == 20
    assert network.send(3, 2, 4)[1] == 4


def test_all_reduce_queues_behind_a_message():
    network = Network(VirtualClock(), lu.Link(bandwidth=1))
    network.send(0, 1, 10)
    assert network.all_reduce(4, workers=2) == 14


@pytest.mark.parametrize("seed", range(20))
def test_port_matches_a_slot_by_slot_reservation(seed):
    rng = random.Random(seed)
    port, taken, now = Port(), set(), 0
    for _ in range(40):
        now += rng.randrange(4)
        earliest, duration = now + rng.randrange(20), rng.randint(1, 5)
        slots = [slot for slot in range(earliest, 1000) if slot not in taken][:duration]
        taken.update(slots)
        assert port.reserve(now, earliest, duration) == (slots[0], slots[-1] + 1)


@pytest.mark.sampled
@pytest.mark.parametrize("seconds", [0.4, 1.5, 6.0])
def test_ddp_overlaps_its_all_reduce_with_the_backward_pass(seconds):
    expected = FORWARD + max(BACKWARD + seconds / LAYERS, BACKWARD / LAYERS + seconds)
    assert train(lu.DDP(4), link=link_for(seconds)).seconds == pytest.approx(4 * expected)
    assert train(lu.SyncSGD(4), link=link_for(seconds)).seconds == pytest.approx(4 * (STEP + seconds))


def test_ddp_with_torch_buckets_cannot_overlap_a_small_model():
    result = train(lu.DDP(4), link=link_for(1.5), engine=lu.Virtual(jitter=0, buckets="torch"))
    assert result.seconds == pytest.approx(4 * (STEP + 1.5))


@pytest.mark.sampled
@pytest.mark.parametrize("options", [{}, {"micro_batches": 2}, {"max_grad_norm": 0.01}])
def test_virtual_ddp_equals_sync_sgd(options):
    options = {"rule": lu.rules.SGD(0.1, momentum=0.9), "engine": "virtual", "slow": {1: 3.0}, **options}
    ddp, sync = (train(method(3), **options) for method in (lu.DDP, lu.SyncSGD))
    assert all(map(torch.equal, ddp.model.parameters(), sync.model.parameters()))
    assert (ddp.seconds, ddp.updates) == (sync.seconds, sync.updates)
    assert ddp.bytes_put == pytest.approx(sync.bytes_put, rel=1e-2)


@pytest.mark.sampled
@pytest.mark.parametrize("algorithm, workers, messages", [("ring", 4, 6), ("tree", 4, 4), ("tree", 5, 6)])
def test_all_reduce_pays_one_latency_per_sequential_message(algorithm, workers, messages):
    result = train(lu.DDP(workers), link=lu.Link(latency=1, all_reduce=algorithm))
    assert result.seconds == pytest.approx(4 * (STEP + messages))


@pytest.mark.parametrize("loss", [0.5, 0.9])
def test_loss_costs_a_collective_its_expected_repetitions(loss):
    attempts = 1 / (1 - loss)
    all_reduce = attempts * 1.5 + 6 * (2 * attempts - 1) * 0.1  # Each repetition waits for a round trip.
    link = link_for(1.5, latency=0.1, loss=loss)
    assert train(lu.SyncSGD(4), link=link).seconds == pytest.approx(4 * (STEP + all_reduce))
    assert train(lu.LocalSGD(4, steps=4), link=link).seconds == pytest.approx(4 * STEP + all_reduce)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "method", [lu.DDP(2), lu.BackupSGD(3), lu.SGP(2), lu.CO2(2, steps=1), lu.Pipeline(2), lu.SyncPipeline(2)], ids=str
)
def test_loss_slows_every_reliable_method(method):
    whole, lossy = (train(method, link=lu.Link(latency=2, loss=loss)).seconds for loss in (0, 0.8))
    assert lossy > 2 * whole


def test_total_loss_cannot_complete_a_collective():
    with pytest.raises(lu.ArgumentError, match="never arrives"):
        train(lu.SyncSGD(2), link=lu.Link(loss=1))


def test_total_loss_leaves_gossip_without_an_averaged_model():
    with pytest.warns(UserWarning, match="never be averaged"):
        result = train(lu.LayUp(2), link=lu.Link(loss=1))
    for run in (result, lu.Result.from_dict(result.to_dict())):
        assert run.seconds == run.to_target(run.score) == math.inf
        assert math.isfinite(run.mean_drift)


def test_loss_on_an_instant_link_warns():
    with pytest.warns(UserWarning, match="repeating a message takes no time"):
        train(lu.SyncSGD(2), link=lu.Link(loss=0.5))


@pytest.mark.sampled
@pytest.mark.parametrize("method", [lu.LayUp(4), lu.LayUp(4, probability=0), lu.GoSGD(4), lu.ADPSGD(4)], ids=str)
def test_final_averaging_is_charged(method):
    with warns_if(isinstance(method, lu.ADPSGD), "Gossip skipped"):
        result = train(method, link=link_for(1.5, latency=10))
    assert result.seconds == result.points[-1].seconds == pytest.approx(4 * STEP + 1.5 + 6 * 10)
    assert "final averaging" in result.summary()
    assert train(method).seconds == pytest.approx(4 * STEP)


def test_time_to_target_includes_the_whole_averaging_even_before_the_first_evaluation():
    result = train(lu.LayUp(4), link=lu.Link(latency=1e6))
    halfway = (result.points[0].score + result.score) / 2
    assert result.to_target(halfway) == pytest.approx(6e6 + 2 * STEP)


@pytest.mark.sampled
@pytest.mark.parametrize("exchange", ["push-sum", "relaxed", "increment", "cumulative"])
def test_one_message_per_peer_and_layer_is_in_flight(exchange):
    with pytest.warns(UserWarning, match="Gossip skipped 90%"):
        result = train(lu.LayUp(4, exchange=exchange, probability=1.0), steps=30, link=lu.Link(latency=1e3))
    assert result.bytes_put == 4 * 3 * SIZE


@pytest.mark.sampled
@pytest.mark.filterwarnings("ignore:Gossip skipped")
@pytest.mark.parametrize(
    ("exchange", "least", "most"), [("average", 0.85, 1), ("push-sum", 0.4, 0.6), ("relaxed", 0.4, 0.6)]
)
def test_one_slow_link_stops_other_pairs_only_with_averaging(exchange, least, most):
    """Half of all sends start or end at the slow worker."""
    steps = 50
    result = train(lu.LayUp(4, exchange, probability=1.0), steps=steps, link={3: lu.Link(bandwidth=SIZE / (20 * STEP))})
    assert least < result.skipped / (4 * steps * LAYERS) < most


def test_next_message_waits_for_the_acknowledgment():
    gossip = GossipSimulation("push-sum", 2, link=lu.Link(latency=1.0))
    skipped = []

    def worker():
        for _ in range(4):
            gossip.transport.put(*gossip.replicas, 0, 0, random.Random(0))
            skipped.append(gossip.transport.skipped[0])
            gossip.clock.sleep(0.75)

    gossip.clock.run([lu.Program(0, worker)])
    assert skipped == [0, 1, 2, 2]


def test_gossip_sends_no_more_than_the_interfaces_carry():
    bandwidth = SIZE / 12
    with pytest.warns(UserWarning, match="Gossip skipped"):
        result = train(lu.LayUp(4, exchange="push-sum", probability=1.0), steps=40, link=lu.Link(bandwidth=bandwidth))
    carried = 4 * bandwidth * 40 * STEP
    assert 0.7 * carried < result.bytes_put <= carried + 4 * 3 * SIZE


def test_messages_in_flight_at_the_end_do_not_undo_training():
    with pytest.warns(UserWarning, match="Gossip skipped 90%"):
        cut = train(lu.LayUp(4, exchange="push-sum", probability=1.0), steps=30, link=lu.Link(latency=1e6))
    alone = train(lu.LayUp(4, probability=0.0), steps=30)
    assert cut.score == pytest.approx(alone.score)
    assert cut.masses == [[0.25] * LAYERS] * 4


@dataclass(frozen=True)
class Uploaders(lu.Method):
    workers: int = 3
    routes: Callable = lambda i, n: [(i, None)]  # The senders and receivers of a step's messages.

    def programs(self, run):
        replica = run.replica()

        def worker(i):
            view = run.view(replica, run.write)
            for batch in run.rounds(i):
                view.backward(view.forward(batch))
                for sender, receiver in self.routes(i, self.workers):
                    run.transfer(sender, replica.flats, to=receiver)

        return [lu.Program(i, partial(worker, i)) for i in range(self.workers)]


def test_transfers_queue_at_the_server():
    assert train(Uploaders(), steps=1, link=lu.Link(0.5, SIZE)).seconds == pytest.approx(STEP + 3 + 0.5)


@pytest.mark.parametrize(
    ("routes", "transmissions"),
    [
        pytest.param(lambda i, n: [(i, (i + 1) % n)], 1, id="ring"),
        pytest.param(lambda i, n: [(i, 0)] if i else [], 7, id="to one worker"),
        pytest.param(lambda i, n: [(n, i)], 8, id="pulls"),
        pytest.param(lambda i, n: [(i, None), (n, i)], 9, id="pulls overlap with pushes"),
    ],
)
def test_transfers_queue_only_at_their_own_ends(routes, transmissions):
    result = train(Uploaders(8, routes), steps=1, link=lu.Link(bandwidth=SIZE))
    assert result.seconds == pytest.approx(STEP + transmissions)
    assert result.bytes_put == SIZE * sum(len(routes(i, 8)) for i in range(8))


def test_transfer_takes_the_worse_link_of_its_ends():
    method = Uploaders(3, lambda i, n: [] if i else [(0, 1)])
    seconds = [train(method, steps=1, link={slow: lu.Link(latency=2)}).seconds for slow in range(3)]
    assert seconds == pytest.approx([STEP + 2, STEP + 2, STEP])


@pytest.mark.parametrize("receiver", [-1, 3, "server"])
def test_transfer_to_an_unknown_worker_is_rejected(receiver):
    with pytest.raises(lu.ArgumentError, match=f"to={receiver!r} is not a worker"):
        train(Uploaders(3, lambda i, n: [(i, receiver)]))


def test_middle_block_shares_its_interface_between_activations_and_gradients():
    transmission = 20.0  # Of one batch of activations, or of their gradients.
    link = lu.Link(bandwidth=4 * 16 * 4 / transmission)
    short, long = (train(lu.Pipeline(4), steps=steps, link=link).seconds for steps in (12, 24))
    assert (long - short) / 12 >= 2 * transmission


@pytest.mark.parametrize("method", [lu.SGD(), lu.Hogwild(2), lu.PDASGD(), lu.FeedbackAlignment()], ids=str)
def test_shared_memory_methods_say_that_the_link_does_not_apply(method):
    with pytest.warns(UserWarning, match="link= had no effect"):
        result = train(method, link=lu.Link(latency=1000))
    assert "link= does not apply" in result.summary()
    assert "link" not in train(method).summary()


def test_tables_say_that_the_link_does_not_apply():
    methods = {"shared": lu.Hogwild(2), "gossip": lu.LayUp(2)}
    options = {"samples": 16, "batch_size": 4, "seeds": 1, "lr": 0.1, "engine": "virtual", "target": 1.0}
    with pytest.warns(UserWarning, match="link= had no effect"):
        sweep = lu.sweep(make_task(), methods, {"far": {"link": lu.Link(latency=1)}}, progress=False, **options)
    for table in (sweep.table(), sweep.comparisons["far"].table()):
        assert "link= does not apply to shared:" in str(table)
