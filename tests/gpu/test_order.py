"""Ordering of GPU work, host synchronization and cleanup, checked by the simulated GPU's detectors.

Each ``test_without_*`` removes one safeguard and expects a race, which shows that the safeguard is needed.
"""

import gc
from collections import Counter
from types import SimpleNamespace

import pytest
import torch
from gpus import ONE_GPU, OPTIONS, TWO_GPUS, gpu, placements, simulated_only, small_task

import minilayup as lu
from minilayup.gossip import Average, PushSum
from minilayup.runtime.gpu import streams
from minilayup.runtime.gpu_view import GPUState, Launches, TracedGPUView
from minilayup.runtime.network.transport import MeshTransport
from minilayup.runtime.scheduling.clocks import RealClock
from minilayup.trainer.engines import in_process
from minilayup.trainer.results.observers import Recorder
from minilayup.weights.memory import Memory
from minilayup.weights.replica import Replica

pytestmark = simulated_only


def count_races(races, substring):
    return sum(count for label, count in races().items() if substring in label)


# -- safeguards --------------------------------------------------------------------------------------------------------
def test_without_wait_stream_a_pass_races_with_its_batch(races, monkeypatch):
    class NonWaitingStream(torch.Stream):
        def wait_stream(self, other):
            pass

    def get_non_waiting_stream(device):
        stream = gpu.current_stream(device)
        return NonWaitingStream(
            stream_id=stream.stream_id, device_index=stream.device_index, device_type=stream.device_type
        )

    monkeypatch.setattr(torch.accelerator, "current_stream", get_non_waiting_stream)
    lu.train(small_task(), lu.Hogwild(2), devices=ONE_GPU, **OPTIONS)
    assert count_races(races, "temporary | written and read") > 0


def test_without_record_stream_batch_memory_is_reused_too_early(races, monkeypatch):
    def count_reuse_hazards():
        replica = Replica(torch.nn.Linear(1, 1, bias=False), device=ONE_GPU[0])
        view = TracedGPUView(GPUState(), replica, lambda module, data: module(data).sum(), lambda *args: None)
        batch = torch.ones(100, device=view.device)
        with gpu.stream(view.stream):
            view.stream.wait_stream(gpu.default_stream(view.device))
            view._to_device(batch).sum()
        del batch
        torch.ones(100, device=view.device)
        return count_races(races, "memory: ")

    assert count_reuse_hazards() == 0
    monkeypatch.setattr(TracedGPUView, "_to_device", lambda self, tensor: tensor)
    assert count_reuse_hazards() > 0


def test_without_final_synchronization_evaluation_races_with_merges(races, monkeypatch):
    for module in (in_process, streams):
        monkeypatch.setattr(module, "synchronize", lambda devices: None)
    for name in ("trainer.results.evaluate", "runtime.model_state.tracking"):
        monkeypatch.setattr(f"minilayup.{name}.synchronize", lambda devices: None)
    lu.train(small_task(), lu.LayUp(2, probability=1.0), devices=ONE_GPU, **{**OPTIONS, "evaluate_every": 10**6})
    assert count_races(races, "the default stream") > 0


def test_without_events_all_reduce_races_with_gradients(races, monkeypatch):
    def take_without_waiting(self, device):
        return [None if tensor is None else tensor.to(device) for tensor in self._tensors]

    monkeypatch.setattr(streams.TensorHandoff, "take", take_without_waiting)
    lu.train(small_task(), lu.SyncSGD(2), devices=ONE_GPU, **OPTIONS)
    assert count_races(races, "temporary") > 0


# -- gossip sends ------------------------------------------------------------------------------------------------------
@placements
@pytest.mark.parametrize("rule", ["average", "push-sum"])
def test_delayed_message_is_merged_after_its_copy_completes(races, devices, rule):
    link = lu.Link(latency=1e-4, loss=0.1, lost="returned")
    method = lu.LayUp(2, exchange=rule, probability=1.0)
    result = lu.train(small_task(), method, devices=devices, link=link, **OPTIONS)
    assert result.merges > 0
    assert result.lost > 0
    assert {label: count for label, count in races().items() if not label.startswith("weights")} == {}


def test_push_sum_merges_run_in_launch_order(races, monkeypatch):
    def count_racing_merges():
        return sum(count for label, count in races().items() if label.count("aten::lerp") == 2)

    lu.train(small_task(), lu.LayUp(4, exchange="push-sum", probability=1.0), devices=ONE_GPU, **OPTIONS)
    assert count_racing_merges() == 0
    monkeypatch.setattr(PushSum, "in_order", False)
    lu.train(small_task(), lu.LayUp(4, exchange="push-sum", probability=1.0), devices=ONE_GPU, **OPTIONS)
    assert count_racing_merges() > 0


# -- host synchronization ----------------------------------------------------------------------------------------------
def test_loss_is_read_after_the_next_batch_is_launched(monkeypatch):
    events = []
    add = Launches.add
    on_loss = Recorder.on_loss

    def record_launch(self, view, batch, loss):
        events.append(f"launch {batch.index}")
        add(self, view, batch, loss)

    def record_read(self, view, batch, loss):
        events.append(f"read {batch.index}")
        on_loss(self, view, batch, loss)

    monkeypatch.setattr(Launches, "add", record_launch)
    monkeypatch.setattr(Recorder, "on_loss", record_read)
    result = lu.train(small_task(), lu.SGD(), devices=ONE_GPU, **{**OPTIONS, "samples": 4 * 16})
    assert events == ["launch 0", "launch 1", "read 0", "launch 2", "read 1", "launch 3", "read 2", "read 3"]
    assert result.updates == 4


ASYNCHRONOUS = [lu.SGD("layer"), lu.Hogwild(2), lu.PDASGD(1, 2), lu.LayUp(2, probability=1.0), lu.GoSGD(2, 1.0)]


@pytest.mark.parametrize("method", [lu.SGD(), *ASYNCHRONOUS, lu.ADPSGD(2), lu.SyncSGD(2), lu.LocalSGD(2, 4)], ids=str)
def test_untraced_host_waits_once_per_batch(races, method):
    """The only wait is for the previous batch's loss. Sends, all-reduces and updates never block the host."""
    lu.train(small_task(), method, devices=ONE_GPU, trace=False, **{**OPTIONS, "evaluate_every": 10**6})
    waits = Counter()
    for label, count in gpu.found()["waits"].items():
        if "the default stream" not in label and "all of device" not in label:  # skip setup and teardown
            waits[label.split(" on ")[0]] += count
    assert waits == {"an event": 960 // 16}


def test_remote_send_leaves_the_gpu_wait_to_the_mesh(races):
    sent = []
    mesh = SimpleNamespace(rank=0, lost={}, on={}, send=lambda peer, frame: sent.append(frame))
    memory = Memory()
    replica = Replica(torch.nn.Linear(4, 3), device=ONE_GPU[0], memory=memory)
    rule = Average()
    rule.begin(1, 2, memory)
    transport = MeshTransport(mesh, RealClock(), streams.PooledSideStreams(), rule, 2, memory)
    transport.replica = replica
    torch.accelerator.synchronize(ONE_GPU[0])
    before = gpu.found()["waits"]

    transport.send(1, 0, 0)
    (frame,) = sent
    payload = torch.frombuffer(frame.data, dtype=torch.float32)
    assert gpu.found()["waits"] == before
    assert not torch.equal(payload, replica.layers[0].flat.cpu())  # not copied yet
    frame.wait_for_data()
    assert torch.equal(payload, replica.layers[0].flat.cpu())
    assert payload.any()


# -- cleanup and device selection --------------------------------------------------------------------------------------
def test_divergence_is_detected_in_the_last_batch():
    with pytest.raises(lu.Diverged, match=r"loss is .*batch \d+, learning rate 1e\+30"):
        lu.train(small_task(), lu.Hogwild(2), devices=ONE_GPU, rule=lu.rules.SGD(1e30), **{**OPTIONS, "samples": 48})


@pytest.mark.ci_cases("LayUp()")
@pytest.mark.parametrize("method", [lu.SGD(), lu.LayUp(2), lu.PDASGD(1, 2)], ids=str)
def test_result_keeps_only_its_model_in_gpu_memory(method, tmp_path):
    def allocated_bytes():
        gc.collect()
        return gpu.memory_allocated(0)

    task = small_task(64)
    options = {**OPTIONS, "devices": ONE_GPU, "rule": lu.rules.SGD(0.05, momentum=0.9)}
    results = [lu.train(task, method, **options)]
    before = allocated_bytes()
    results += [lu.train(task, method, **options) for _ in range(3)]
    size = sum(p.nbytes for p in results[0].model.state_dict().values())
    assert allocated_bytes() - before <= 3 * (size + 64 * 8)  # each layer starts at a multiple of 64 bytes

    resumed = lu.resume(results[0].save(tmp_path / "result.pt"), task=task, samples=1920, progress=False)
    assert resumed.samples == 1920
    assert resumed.model[0].weight.device == torch.device(ONE_GPU[0])

    before = allocated_bytes()
    comparison = lu.compare(task, [method], samples=960, seeds=2, rates=[0.05], devices=ONE_GPU, progress=False)
    assert allocated_bytes() == before
    assert comparison.results[str(method)][0].model[0].weight.device.type == "cpu"


def test_training_restores_the_gpu_rng_state(monkeypatch):
    restored = []
    monkeypatch.setattr(gpu, "get_rng_state", lambda device: torch.tensor(7))
    monkeypatch.setattr(gpu, "set_rng_state", lambda state, device: restored.append((int(state), str(device))))
    lu.train(small_task(), lu.SGD(), devices=ONE_GPU, **OPTIONS)
    assert restored
    assert set(restored) == {(7, ONE_GPU[0])}


def test_untraced_straggler_waits_for_the_gpu_around_each_pass(races):
    def count_waits(samples):
        before = sum(gpu.found()["waits"].values())
        lu.train(small_task(), lu.SGD(), devices=ONE_GPU, slow={0: 1.5}, trace=False, **{**OPTIONS, "samples": samples})
        return sum(gpu.found()["waits"].values()) - before

    assert count_waits(3 * 16) - count_waits(2 * 16) == 2 * 2 + 1  # The last wait reads the loss.


def test_held_target_and_moving_straggler():
    options = {**OPTIONS, "samples": 160, "evaluate_every": 32, "score_worker0": False, "target": 1e-9, "hold": 3}
    slow = lu.MovingStraggler(1.5, seconds=1e9)
    result = lu.train(small_task(), lu.SyncSGD(2), devices=TWO_GPUS, slow=slow, **options)
    assert result.samples in (64, 96)  # The faster worker may have started another step before the evaluation.
    assert {event.worker for event in result.trace.events("slowed")} == {0}


def test_shared_replica_uses_a_single_gpu():
    with pytest.raises(lu.ArgumentError, match=r"share 1 replica\(s\).*span devices"):
        lu.train(small_task(), lu.Hogwild(2), devices=TWO_GPUS, **OPTIONS)
    methods = [lu.SGD(), lu.Hogwild(2), lu.SyncSGD(2)]
    comparison = lu.compare(small_task(), methods, samples=960, seeds=1, rates=[0.05], devices=TWO_GPUS, progress=False)
    assert [len(result.settings["devices"]) for (result,) in comparison.results.values()] == [1, 1, 2]


def test_all_usable_gpus_are_listed():
    assert lu.gpus() == TWO_GPUS[: gpu.device_count()]
