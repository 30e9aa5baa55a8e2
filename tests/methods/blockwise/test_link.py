"""Messages between blocks over a simulated link: times and byte counts match closed forms."""

import pytest
import torch

import minilayup as lu

from .tiny import BATCH_SIZE, BATCHES, BLOCKS, WIDTH, flatten, train

HOPS = BLOCKS - 1
MESSAGE = 4 * BATCH_SIZE * WIDTH  # Bytes.
LINK = lu.Link(latency=100.0, bandwidth=MESSAGE / 0.25)
DELAY = 100.25


@pytest.mark.sampled
@pytest.mark.parametrize(
    "method, delays, messages",
    [
        (lu.SyncPipeline(BLOCKS), BATCHES * 2 * HOPS, 2 * HOPS),
        (lu.SyncPipeline(BLOCKS, split=True), BATCHES * 2 * HOPS, 2 * HOPS),
        # Each round trip of the first block completes as many batches as it keeps in flight.
        (lu.Pipeline(2), BATCHES / 2 * 2, 2),
        (lu.DirectFeedbackAlignment(2), BATCHES / 2 * 2, 2),
        (lu.DNI(2), BATCHES * 2, 2),
        (lu.Greedy(BLOCKS), HOPS, HOPS),
        (lu.BLL(BLOCKS, feedback="direct"), HOPS, HOPS),
        (lu.BLL(BLOCKS, feedback="released"), HOPS, HOPS),
    ],
    ids=str,
)
def test_latency_is_paid_once_per_message_on_the_critical_path(method, delays, messages):
    instant, near, far = (train(method, link=link) for link in (None, lu.Link(100.0), lu.Link(101.0)))
    assert far.seconds - near.seconds == pytest.approx(delays)
    assert far.bytes_put == instant.bytes_put == BATCHES * messages * MESSAGE
    assert torch.equal(flatten(far.model), flatten(instant.model))


def test_sync_pipeline_pays_latency_and_transmission_on_each_hop():
    assert train(lu.SyncPipeline(BLOCKS), link=LINK).seconds == pytest.approx(BATCHES * (3 + 2 * HOPS * DELAY))


def test_messages_queue_up_on_a_slow_link():
    fast, slow = (train(lu.Greedy(BLOCKS), link=lu.Link(bandwidth=MESSAGE / seconds)) for seconds in (10, 11))
    assert slow.seconds - fast.seconds == pytest.approx(BATCHES + HOPS - 1)


def test_slow_link_keeps_the_first_block_from_running_ahead():
    result = train(lu.Greedy(2), link=lu.Link(bandwidth=MESSAGE / 100), samples=None, seconds=50)
    assert result.samples == 2 * BATCH_SIZE


def test_latency_does_not_starve_a_slow_receiver():
    options = dict(slow={1: 8.0}, samples=20 * BATCH_SIZE)
    instant, delayed = (train(lu.Greedy(2), link=link, **options) for link in (None, lu.Link(20.0)))
    assert delayed.seconds - instant.seconds == pytest.approx(20.0)


def test_chained_feedback_is_counted_and_delayed():
    instant, delayed = (train(lu.BLL(BLOCKS), link=link) for link in (None, LINK))
    assert delayed.bytes_put == instant.bytes_put == BATCHES * (HOPS * MESSAGE + 4 * WIDTH * WIDTH)
    assert not torch.equal(delayed.model[0].weight, instant.model[0].weight)


@pytest.mark.parametrize("method", [lu.Pipeline(BLOCKS), lu.DNI(BLOCKS), lu.Greedy(BLOCKS)], ids=str)
def test_link_on_threads_delivers_every_message_in_order(method):
    actual = train(method, link=lu.Link(latency=1e-3, bandwidth=1e6), engine="threads")
    assert torch.equal(flatten(actual.model), flatten(train(method).model))


def test_global_clipping_adds_an_all_reduce_of_the_norm():
    plain, clipped = (train(lu.SyncPipeline(BLOCKS), link=LINK, max_grad_norm=norm) for norm in (None, 1.0))
    assert clipped.seconds - plain.seconds == pytest.approx(BATCHES * LINK.all_reduce_time(4, BLOCKS))
    assert clipped.bytes_put - plain.bytes_put == BATCHES * 2 * HOPS * 4


def test_message_loss_warns():
    with pytest.warns(UserWarning, match="no effect"):
        train(lu.Greedy(2), link=lu.Link(loss=0.5))
