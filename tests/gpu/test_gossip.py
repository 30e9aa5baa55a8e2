"""Gossip between simulated GPUs mixes the replicas, and does not wait for queued training."""

import pytest
import torch
from gpus import TWO_GPUS, gpu, placements
from ranks import TIMEOUT

pytest.importorskip("torch_pretend", reason="needs the simulated GPU's scheduler: make test-gpu")
import mixing
from mixing import assert_mixes, mix_in_core, mix_in_custom_loops, mix_in_runtime
from torch_pretend import timing

import minilayup as lu

pytestmark = pytest.mark.filterwarnings("ignore:The schedule keeps")  # The experiment sets the learning rate to 0.


@placements
@pytest.mark.parametrize("workers", [2, 3, 8])
def test_exchanges_that_execute_long_after_their_launch_mix(workers, devices):
    assert_mixes(mix_in_core(workers, "kernels", devices=devices), workers)
    assert_mixes(mix_in_runtime(lu.LayUp(workers, probability=1.0), "kernels", devices=devices), workers)


def test_processes_mix():
    assert_mixes(mix_in_runtime(lu.ADPSGD(2), "kernels", devices=TWO_GPUS, engine="processes"), 2)


@pytest.mark.parametrize("rule", ["push-sum", "relaxed"])
def test_one_way_rules_mix(rule):
    assert_mixes(mix_in_runtime(lu.LayUp(3, rule, probability=1.0), "sends", devices=TWO_GPUS), 3, rule)


def test_link_mixes():
    remaining, _ = mix_in_runtime(lu.ADPSGD(2), rounds=1, link=lu.Link(latency=1e4), devices=TWO_GPUS)
    assert remaining < 1e-10


@pytest.mark.parametrize("rule", ["average", "push-sum"])
def test_sockets_mix(rule):
    assert_mixes(mix_in_custom_loops(2, rule, TWO_GPUS), 2, rule)


def test_layer_in_several_frames_is_averaged(races):
    mixing.assert_large_layer_is_averaged(torch.float32, TWO_GPUS)
    assert [race for race in races() if not race.startswith("weights")] == []


class BusyRank:
    """Two ranks, of which the second has queued a step that its GPU executes only after `release`."""

    def __init__(self, scheduler):
        self.scheduler = scheduler
        self.models = [mixing.make_model(device=device) for device in TWO_GPUS]
        self.inputs = [mixing.DATA.to(device) for device in TWO_GPUS]
        self.contexts = mixing.enter_contexts(self.models)
        self.groups = [context._group for context in self.contexts]
        self._marker = []
        self.hold(gpu.default_stream(1))
        self.step(1)

    def hold(self, stream):
        self.scheduler.enqueue(stream, "wait", self._marker)

    def step(self, rank):
        mixing.loss(self.models[rank], self.inputs[rank]).backward()

    def release(self):
        self._marker.append(0.0)


@pytest.fixture
def ranks():
    with timing.timed() as scheduler, gpu.device(0):
        ranks = BusyRank(scheduler)
        yield ranks
        ranks.release()
        mixing.exit_contexts(ranks.contexts)


def test_incoming_layers_are_merged_while_training_and_sends_are_queued(ranks, races):
    sender = ranks.groups[0]
    for step in range(1, 4):
        ranks.step(0)
        assert sender.mesh.wait(lambda: not sender.transport._unacknowledged, TIMEOUT)
        assert sum(sender.transport.merges) == step  # Only replies, because the peer's own layer has not left yet.
    assert [wait for wait in gpu.found()["waits"] if "default stream" in wait] == []


def test_thread_that_is_a_step_ahead_waits_for_its_gpu_instead_of_skipping(ranks):
    transport = ranks.groups[1].transport
    ranks.scheduler.sleep = lambda seconds: (ranks.release(), transport.flush())  # Time passes only if it waits.
    ranks.step(1)
    assert (sum(transport.sent), sum(transport.skipped)) == (2, 0)


def test_next_forward_pass_of_a_custom_loop_waits_for_its_sends(ranks):
    ranks.step(0)
    ranks.hold(*ranks.groups[0].transport.side_streams.of(0))
    assert gpu.default_stream(0).record_event().query()
    ranks.models[0](ranks.inputs[0])
    assert not gpu.default_stream(0).record_event().query()


def test_small_updates_survive_in_bfloat16():
    mixing.assert_sockets_keep_small_updates(torch.bfloat16, TWO_GPUS)
