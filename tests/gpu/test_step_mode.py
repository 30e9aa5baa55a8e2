"""The order of updates and sends with ``update="step"``, on the streams of simulated GPUs."""

from contextlib import contextmanager
from unittest import mock

import pytest
import torch
from gpus import TWO_GPUS, gpu

pytest.importorskip("torch_pretend", reason="needs the simulated GPU's detectors: make test-gpu")
import mixing
from torch_pretend import timing

import minilayup as lu
from minilayup.gossip import EXCHANGES
from minilayup.runtime.multinode.transport import MeshTransport
from tests.runtime.loops.common import assert_same_weights, make_batches, make_twins, train


@contextmanager
def enter_ranks(devices, **options):
    models = [model.to(device) for model, device in zip(make_twins(), devices)]
    with gpu.device(0):
        contexts = mixing.enter_contexts(models, optimizer=torch.optim.SGD, update="step", **options)
        try:
            yield models, contexts
        finally:
            mixing.exit_contexts(contexts)


def take_step():
    """Take one step. Push-sum has no reply, so nothing may race on the sender."""
    with enter_ranks(TWO_GPUS, exchange="push-sum") as ((model, _), (context, _)):
        train(model, [[tensor.to(TWO_GPUS[0]) for tensor in make_batches(1)[0]]], optimizer=context.optimizers[0])


@pytest.mark.parametrize("waits", [True, False], ids=["as it is", "control"])
def test_update_waits_for_earlier_sends_even_without_a_forward_pass(waits, monkeypatch):
    if not waits:
        monkeypatch.setattr(lu.layup, "_wait_for_sends", lambda self: None)
    with timing.timed() as scheduler, enter_ranks(TWO_GPUS) as (_, (context, _)):
        [optimizer] = context.optimizers
        optimizer.step()
        context._group.transport.flush()
        marker = []
        scheduler.enqueue(*context._group.transport.side_streams.of(0), "wait", marker)
        optimizer.step()  # It returns although that stream is blocked.
        has_updated = gpu.default_stream(0).record_event().query()
        marker.append(0.0)
    assert has_updated != waits


def test_send_runs_after_its_update(races):
    take_step()
    assert races() == {}


def test_send_races_with_its_update_unless_it_waits(races):
    def send_at_once(self, peer, layer, writer):
        stream = gpu.Stream()
        with gpu.stream(stream):
            self._enqueue_layer(peer, self.replica.layers[layer], writer)
        gpu.current_stream().wait_stream(stream)

    with mock.patch.object(MeshTransport, "send", send_at_once):
        take_step()
    assert races()


@pytest.mark.parametrize("exchange", EXCHANGES)
def test_ranks_in_turns_match_the_cpu(exchange):
    def train_in_turns(devices):
        with enter_ranks(devices, exchange=exchange) as (models, contexts):
            for index, batch in enumerate(make_batches(4)):
                rank = index % 2
                batch = [tensor.to(devices[rank]) for tensor in batch]
                train(models[rank], [batch], optimizer=contexts[rank].optimizers[0])
                contexts[rank]._group.transport.flush()
                lu.core.gpu.synchronize(map(torch.device, devices))
        return models[0].cpu()

    assert_same_weights(train_in_turns(TWO_GPUS), train_in_turns(["cpu", "cpu"]), atol=1e-6)
