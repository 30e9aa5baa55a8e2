"""What is in order on a GPU, and why: each precaution is taken away once, and the detector speaks.  Who waits when."""

import gc
from collections import Counter
from types import SimpleNamespace

import pytest
import torch
from gpus import ONE, OPTIONS, TWO, gpu, pretended, small_task

import minilayup as lu
from minilayup.clocks import RealClock
from minilayup.gossip import Average, PushSum
from minilayup.memory import Memory
from minilayup.replica import Replica
from minilayup.runtime.engines import in_process as here
from minilayup.runtime.gpu import streams
from minilayup.runtime.gpu.view import GPUView, Launches, OnGPUs
from minilayup.runtime.multinode.transport import Wire
from minilayup.runtime.results.observers import Recorder

pytestmark = pretended


def found(watched, part):
    return sum(count for what, count in watched().items() if part in what)


# -- precautions -------------------------------------------------------------------------------------------------------
def test_without_the_wait_for_its_program_a_pass_uses_batches_that_are_not_there(watched, monkeypatch):
    class Hasty(torch.Stream):
        def wait_stream(self, other):
            pass

    made = streams.Streams.new
    monkeypatch.setattr(streams.Streams, "new", lambda self, device: _as(Hasty, made(self, device)), raising=True)
    lu.train(small_task(), lu.Hogwild(2), devices=ONE, **OPTIONS)
    assert found(watched, "temporary | written and read") > 0


def _as(kind, stream):
    return kind(stream_id=stream.stream_id, device_index=stream.device_index, device_type=stream.device_type)


def test_without_record_stream_a_batchs_memory_is_used_anew_too_early(watched, monkeypatch):
    def use_and_forget():
        replica = Replica(torch.nn.Linear(1, 1, bias=False), device=ONE[0])
        view = GPUView(OnGPUs(), replica, lambda module, data: module(data).sum(), lambda *written: None)
        batch = torch.ones(100, device=view.device)
        with gpu.stream(view.stream):
            view.stream.wait_stream(gpu.default_stream(view.device))
            view._here(batch).sum()
        del batch
        torch.ones(100, device=view.device)
        return found(watched, "memory: ")

    assert use_and_forget() == 0
    monkeypatch.setattr(GPUView, "_here", lambda self, tensor: tensor)
    assert use_and_forget() > 0


def test_without_the_wait_at_the_end_half_merged_weights_are_evaluated(watched, monkeypatch):
    for module in (here, streams):
        monkeypatch.setattr(module, "synchronize", lambda devices: None)
    monkeypatch.setattr("minilayup.runtime.results.evaluate.synchronize", lambda devices: None)
    lu.train(small_task(), lu.LayUp(2, probability=1.0), devices=ONE, **{**OPTIONS, "evaluate_every": 10**6})
    assert found(watched, "the default stream") > 0


def test_without_events_a_mean_is_taken_of_gradients_that_are_not_there(watched, monkeypatch):
    monkeypatch.setattr(
        streams.Handed, "take", lambda self, device: [t if t is None else t.to(device) for t in self._tensors]
    )
    lu.train(small_task(), lu.SyncSGD(2), devices=ONE, **OPTIONS)
    assert found(watched, "temporary") > 0


# -- puts --------------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("where", [ONE, TWO], ids=["one GPU", "two GPUs"])
@pytest.mark.parametrize("rule", ["average", "push-sum"])
def test_a_message_on_a_link_is_merged_when_it_has_been_copied(watched, where, rule):
    link = lu.Link(latency=1e-4, loss=0.1, lost="returned")
    method = lu.LayUp(2, exchange=rule, probability=1.0)
    run = lu.train(small_task(), method, devices=where, link=link, **OPTIONS)
    assert run.merges > 0 and run.lost > 0
    assert {what: count for what, count in watched().items() if not what.startswith("weights")} == {}


def test_push_sum_merges_in_the_order_in_which_masses_are_counted(watched, monkeypatch):
    def merges():
        return sum(count for what, count in watched().items() if what.count("aten::lerp") == 2)

    lu.train(small_task(), lu.LayUp(4, exchange="push-sum", probability=1.0), devices=ONE, **OPTIONS)
    assert merges() == 0
    monkeypatch.setattr(PushSum, "in_order", False)
    lu.train(small_task(), lu.LayUp(4, exchange="push-sum", probability=1.0), devices=ONE, **OPTIONS)
    assert merges() > 0


# -- who waits ---------------------------------------------------------------------------------------------------------
def test_a_loss_is_read_when_the_next_batch_has_been_launched(monkeypatch):
    told = []

    def launched(self, view, batch, loss):
        told.append(("launched", batch.index))
        before(self, view, batch, loss)

    before, known = Launches.add, Recorder.known
    monkeypatch.setattr(Launches, "add", launched)
    monkeypatch.setattr(
        Recorder, "known", lambda self, *given: (told.append(("known", given[1].index)), known(self, *given))
    )
    run = lu.train(small_task(), lu.SGD(), devices=ONE, **{**OPTIONS, "samples": 4 * 16})
    pairs = [(("launched", k + 1), ("known", k)) for k in range(3)]
    assert told == [("launched", 0), *(step for pair in pairs for step in pair), ("known", 3)]
    assert run.updates == 4


ASYNCHRONOUS = [lu.SGD("layer"), lu.Hogwild(2), lu.PDASGD(1, 2), lu.LayUp(2, probability=1.0), lu.GoSGD(2, 1.0)]


@pytest.mark.parametrize("method", [lu.SGD(), *ASYNCHRONOUS, lu.ADPSGD(2), lu.SyncSGD(2), lu.LocalSGD(2, 4)], ids=str)
def test_the_host_waits_once_a_batch_for_the_batch_before(watched, method):
    """And nowhere else: no put, no mean and no write stops the program that launches it."""
    lu.train(small_task(), method, devices=ONE, **{**OPTIONS, "evaluate_every": 10**6})
    waits = Counter()
    for what, count in gpu.found()["waits"].items():
        if "the default stream" not in what and "all of device" not in what:  # before and after the run
            waits[what.split(" on ")[0]] += count
    assert waits == {"an event": 960 // 16}


def test_a_put_to_another_machine_leaves_the_waiting_to_the_mesh(watched):
    sent = []
    mesh = SimpleNamespace(rank=0, lost={}, on={}, send=lambda peer, frame: sent.append(frame))
    memory = Memory()
    mine = Replica(torch.nn.Linear(4, 3), device=ONE[0], memory=memory)
    rule = Average()
    rule.begin(1, 2, memory)
    wire = Wire(mesh, RealClock(), streams.SideStreams(), rule, 2, memory)
    wire.replica = mine
    torch.accelerator.synchronize(ONE[0])
    before = gpu.found()["waits"]
    wire.send(1, 0, 0)
    (frame,) = sent
    there = torch.frombuffer(frame.data, dtype=torch.float32)
    assert gpu.found()["waits"] == before and not torch.equal(there, mine.layers[0].flat.cpu())  # not copied yet
    frame.there()
    assert torch.equal(there, mine.layers[0].flat.cpu()) and there.any()


# -- what is left ------------------------------------------------------------------------------------------------------
def test_a_loss_that_is_not_finite_is_found_also_in_the_last_batch():
    with pytest.raises(lu.Diverged, match=r"the loss is .*batch \d+, learning rate 1e\+30"):
        lu.train(small_task(), lu.Hogwild(2), devices=ONE, rule=lu.rules.SGD(1e30), **{**OPTIONS, "samples": 48})


@pytest.mark.parametrize("method", [lu.SGD(), lu.LayUp(2), lu.PDASGD(1, 2)], ids=str)
def test_a_kept_result_holds_its_model_on_the_gpu_and_nothing_else(method, tmp_path):
    def held():
        gc.collect()
        return gpu.memory_allocated(0)

    task = small_task(64)
    options = {**OPTIONS, "devices": ONE, "rule": lu.rules.SGD(0.05, momentum=0.9)}
    kept = [lu.train(task, method, **options)]
    before = held()
    kept += [lu.train(task, method, **options) for _ in range(3)]
    size = sum(p.nbytes for p in kept[0].model.state_dict().values())
    assert held() - before <= 3 * (size + 64 * 8)  # each layer begins at a multiple of 64 bytes
    again = lu.resume(kept[0].save(tmp_path / "run.pt"), task=task, samples=1920, progress=False)
    assert again.samples == 1920 and again.model[0].weight.device == torch.device(ONE[0])
    before = held()
    race = lu.compare(task, [method], samples=960, seeds=2, rates=[0.05], devices=ONE, progress=False)
    assert held() == before and race.results[str(method)][0].model[0].weight.device.type == "cpu"


def test_the_gpus_random_stream_is_the_callers_again(monkeypatch):
    stood, put_back = {"0": "here"}, []
    monkeypatch.setattr(gpu, "get_rng_state", lambda device: stood["0"])
    monkeypatch.setattr(gpu, "set_rng_state", lambda state, device: put_back.append((state, str(device))))
    lu.train(small_task(), lu.SGD(), devices=ONE, **OPTIONS)
    assert put_back and set(put_back) == {("here", ONE[0])}


def test_slow_workers_wait_for_the_gpu(watched):
    lu.train(small_task(), lu.SGD(), devices=ONE, slow={0: 1.5}, **{**OPTIONS, "samples": 2 * 16})
    assert sum(count for what, count in gpu.found()["waits"].items() if what.startswith("all of a stream")) == 8


def test_workers_that_share_a_replica_share_its_gpu():
    with pytest.raises(lu.ArgumentError, match=r"share 1 replica\(s\), and each lies on one device"):
        lu.train(small_task(), lu.Hogwild(2), devices=TWO, **OPTIONS)
    methods = [lu.SGD(), lu.Hogwild(2), lu.SyncSGD(2)]
    race = lu.compare(small_task(), methods, samples=960, seeds=1, rates=[0.05], devices=TWO, progress=False)
    assert [len(run.settings["devices"]) for (run,) in race.results.values()] == [1, 1, 2]


def test_all_gpus_that_compute_are_found():
    assert lu.gpus() == TWO[: gpu.device_count()]
