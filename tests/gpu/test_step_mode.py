"""The streams and the memory of ``update="step"``, on simulated GPUs."""

import copy
import gc
import math
import threading
from contextlib import contextmanager

import pytest
import torch
from gpus import TWO_GPUS, gpu
from torch import nn

pytest.importorskip("torch_pretend", reason="needs the simulated GPU's detectors: make test-gpu")
import mixing
from ranks import TIMEOUT, map_in_threads
from torch_pretend import timing

import minilayup as lu
from minilayup.gossip import EXCHANGES
from minilayup.loops import step_mode, step_transport
from minilayup.runtime.gpu.streams import PooledSideStreams, _get_cached_stream
from tests.loops.common import assert_same_weights, make_batches, make_twins, train
from tests.loops.test_step_shared_memory import make_counter, raise_own_weights, train_own_model

pytestmark = pytest.mark.filterwarnings("ignore:Gossip skipped")


@pytest.fixture(autouse=True)
def wait_for_every_reply(monkeypatch):
    monkeypatch.setattr(step_mode, "WAIT_FRACTION", 1e6)


@contextmanager
def enter_ranks(devices, models=None, **options):
    models = models or [model.to(device) for model, device in zip(make_twins(), devices)]
    with gpu.device(0):
        contexts = mixing.enter_contexts(models, **{"optimizer": torch.optim.SGD, "update": "step"} | options)
        try:
            yield models, contexts
        finally:
            mixing.exit_contexts(contexts)


def move_batches(count, device):
    return [[tensor.to(device) for tensor in batch] for batch in make_batches(count)]


def train_in_turns(devices, exchange, update="step"):
    """Let each rank's message arrive between the other rank's forward and backward pass."""
    batches = [move_batches(3, device) for device in devices]
    with enter_ranks(devices, exchange=exchange, update=update) as (models, contexts):
        losses = [model(batch[0][0]).square().mean() for model, batch in zip(models, batches)]
        for step in range(4):
            rank = step % 2
            losses[rank].backward()
            contexts[rank].optimizers[0].step()
            contexts[rank].optimizers[0].zero_grad()
            losses[rank] = models[rank](batches[rank][1 + step // 2][0]).square().mean()
            contexts[rank]._group.transport.flush()
    return nn.ModuleList(model.cpu() for model in models)


@pytest.mark.parametrize("exchange", EXCHANGES)
def test_ranks_in_turns_match_the_cpu_and_nothing_races(exchange, races):
    models = train_in_turns(TWO_GPUS, exchange)
    assert races() == {}
    assert_same_weights(models, train_in_turns(["cpu", "cpu"], exchange), atol=1e-6)


@pytest.mark.parametrize("exchange", EXCHANGES)
@pytest.mark.parametrize("control", ["merges on arrival", "separate streams", "no wait for the stream"])
def test_detector_finds_races_without_each_precaution(control, exchange, races, monkeypatch):
    if control == "separate streams":
        monkeypatch.setattr(step_transport, "ExclusiveStreams", lambda *args, **kwargs: PooledSideStreams())
    if control == "no wait for the stream":
        monkeypatch.setattr(step_transport, "wait_for", lambda streams, device: None)
    if control != "merges on arrival":
        monkeypatch.setattr(step_mode, "WAIT_FRACTION", 0.0)
    train_in_turns(TWO_GPUS, exchange, update="block" if control == "merges on arrival" else "step")
    assert races()


@pytest.mark.parametrize("wait_fraction", [0.0, 1e6], ids=["no wait", "wait"])
@pytest.mark.parametrize("exchange", EXCHANGES)
def test_nothing_races_among_concurrent_ranks(exchange, wait_fraction, races, monkeypatch):
    def run(rank):
        train(models[rank], batches[rank], optimizer=contexts[rank].optimizers[0])
        models[rank][0].weight.data[0] = 0

    monkeypatch.setattr(step_mode, "WAIT_FRACTION", wait_fraction)
    monkeypatch.setattr(step_mode, "BUCKET_BYTES", 0)
    batches = [move_batches(6, device) for device in TWO_GPUS]
    with enter_ranks(TWO_GPUS, exchange=exchange) as (models, contexts):
        map_in_threads(run, range(2))
    assert races() == {}
    assert not any(model[0].weight.cpu()[0].any() for model in models)


@pytest.mark.parametrize("scale", [1.0, 1e6], ids=["small weights", "large weights"])
@pytest.mark.parametrize(("exchange", "transfers"), [("average", 4), ("push-sum", 2)])
def test_check_for_a_reload_costs_one_host_wait_per_bucket(exchange, transfers, scale, monkeypatch):
    """Count the host's waits in a step that sends and receives. Without the check, it has one and its transfers."""

    def count_waits():
        before = sum(gpu.found()["waits"].values())
        for context in contexts:
            context.optimizers[0].step()
            context._group.transport.flush()
        return (sum(gpu.found()["waits"].values()) - before) / len(contexts)

    monkeypatch.setattr(step_mode, "BUCKET_BYTES", 0)
    buckets = 10
    models = [nn.Sequential(*(nn.Linear(4, 4) for _ in range(buckets))).to(device) for device in TWO_GPUS]
    for parameter in models[0].parameters():
        parameter.data *= scale
    gpu.watch(True)
    try:
        with enter_ranks(TWO_GPUS, models, exchange=exchange) as (_, contexts):
            _, *counts = [count_waits() for _ in range(4)]  # The first step also looks for masks beforehand.
    finally:
        gpu.watch(False)
    assert counts == [1 + transfers * buckets + buckets] * 3


@pytest.mark.parametrize("exchange", EXCHANGES)
def test_reload_after_a_nan_recovers_and_nothing_races(exchange, races):
    with enter_ranks(TWO_GPUS, exchange=exchange) as (models, contexts):
        checkpoint = copy.deepcopy(models[0].state_dict())
        models[0][0].weight.data.fill_(math.nan)
        for rank in (0, 1, 0, 1):
            contexts[rank].optimizers[0].step()
            contexts[rank]._group.transport.flush()
            if models[rank][0].weight.isnan().any():
                models[rank].load_state_dict(checkpoint)
    assert races() == {}
    torch.testing.assert_close(models[1].state_dict(), checkpoint, check_device=False)


def test_model_that_the_ranks_open_through_ipc_becomes_private():
    model = make_counter(2).to(TWO_GPUS[0])
    for values in lu.launch(raise_own_weights, 2, model):
        assert values == pytest.approx([1] * 21, abs=1e-5)
    assert not any(tensor.cpu().any() for tensor in model.state_dict().values())


def test_models_that_the_ranks_open_on_different_gpus_stay_shared_with_the_caller():
    models = [make_counter(1).to(device) for device in TWO_GPUS]
    lu.launch(train_own_model, 2, models)
    assert [model[0].bias.tolist() for model in models] == [pytest.approx([1, 1], abs=1e-5)] * 2


@pytest.mark.parametrize("devices", [TWO_GPUS, 2 * TWO_GPUS[:1]], ids=["two GPUs", "one GPU"])
def test_other_parameters_keep_their_memory(devices):
    models = [model.to(device) for model, device in zip(make_twins(), devices)]
    kept = models[0].state_dict()
    with enter_ranks(TWO_GPUS, models):
        assert [t.data_ptr() for t in kept.values()] == [t.data_ptr() for t in models[0].parameters()]


def test_model_may_span_devices():
    def run(devices):
        models = make_twins()
        for model in models:
            for layer, device in zip(model[::2], devices):
                layer.to(device)
        with enter_ranks(None, list(models)) as (_, (context, _)):
            sum(parameter.square().sum().cpu() for parameter in models[0].parameters()).backward()
            context.optimizers[0].step()
        assert [str(layer.weight.device) for layer in models[1][::2]] == devices
        return models[1].cpu()

    assert_same_weights(run([*TWO_GPUS, "cpu"]), run(["cpu"] * 3), atol=1e-6)


@pytest.mark.parametrize("synchronizes", [True, False], ids=["as it is", "control"])
def test_merges_do_not_queue_behind_the_training_of_their_rank(synchronizes, monkeypatch):
    """Block the training stream of a rank that calls ``step()``, and check that the stream of its merges stays free."""

    def step():
        context.optimizers[0].step()
        is_blocked.set()

    if not synchronizes:
        monkeypatch.setattr(step_mode.StepMode, "_inspect", lambda self, buckets, is_update: {})
    monkeypatch.setattr(step_mode, "WAIT_FRACTION", 0.0)
    is_blocked = threading.Event()
    marker = []
    scheduler = timing.Scheduler(sleep=lambda seconds: is_blocked.set())
    _get_cached_stream.cache_clear()
    try:
        with timing.timed(scheduler), enter_ranks(TWO_GPUS) as (_, (context, _)):
            is_blocked.clear()
            scheduler.enqueue(gpu.default_stream(0), "wait", marker)
            thread = threading.Thread(target=step)
            thread.start()
            assert is_blocked.wait(TIMEOUT)
            [stream] = context._group.transport.side_streams.of(0)
            is_free = stream.record_event().query()
            marker.append(0.0)
            thread.join()
    finally:
        _get_cached_stream.cache_clear()
    assert is_free == synchronizes


@pytest.mark.parametrize(("update", "copies"), [("layer", 0), ("block", 0), ("step", 2)])
def test_open_context_keeps_at_most_two_copies_and_a_finished_one_none(update, copies):
    def get_copies():
        return round((gpu.memory_allocated(0) - start) / size, 1)

    models = [nn.Sequential(*(nn.Linear(64, 64) for _ in range(4))).to(device) for device in TWO_GPUS]
    size = sum(parameter.nbytes for parameter in models[0].parameters())
    gc.collect()
    start = gpu.memory_allocated(0)
    gc.disable()
    try:
        finished = []
        for _ in range(3):
            with enter_ranks(TWO_GPUS, models, update=update) as (_, contexts):
                for model, context, device in zip(models, contexts, TWO_GPUS):
                    model(torch.ones(1, 64, device=device)).sum().backward()
                    context.optimizers[0].step()
                    model.zero_grad()
                    context._group.transport.flush()
                map_in_threads(lambda context: context._group.mesh.barrier(None), contexts)  # All merges have ended.
                assert get_copies() == copies
            finished += contexts
            assert get_copies() == 0
    finally:
        gc.enable()
