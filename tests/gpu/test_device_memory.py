"""Which GPUs a run occupies, with what, and for how long."""

import gc
import multiprocessing
from dataclasses import replace

import pytest
import torch
from gpus import ONE_GPU, TWO_GPUS, flatten_state, gpu, placements, simulated_only, two_gpus
from torch import nn

import minilayup as lu
from minilayup.data.samples import Rows
from minilayup.weights.copying import address

OPTIONS = {"samples": 64, "batch_size": 8, "evaluate_every": 64, "progress": False}
DATA_BYTES = 4 * 4096 * 64

pytestmark = simulated_only  # On real GPUs, library workspaces are larger than this training set.


def make_task():
    x = torch.randn(4096, 64, generator=torch.Generator().manual_seed(0))
    y = x[:, :3].argmax(1)
    return lu.Task(lambda: nn.Linear(64, 3), (x, y), (x[:8], y[:8]), lu.tasks.classification_loss)


def measure(train):
    """Return the result of ``train()``, and the bytes that it added to each GPU at the peak and afterward."""
    gc.collect()
    before = [gpu.memory_allocated(device) for device in TWO_GPUS]
    for device in TWO_GPUS:
        gpu.reset_peak_memory_stats(device)
    result = train()
    peaks = [gpu.max_memory_allocated(device) - start for device, start in zip(TWO_GPUS, before)]
    return result, peaks, [gpu.memory_allocated(device) - start for device, start in zip(TWO_GPUS, before)]


@placements
def test_data_that_fit_are_copied_and_released(devices):
    task = make_task()
    _, peaks, remaining = measure(lambda: lu.train(task, lu.LayUp(2), devices=devices, **OPTIONS))
    assert [peak // DATA_BYTES for peak in peaks] == [1, len(devices) - 1]
    assert max(remaining) < DATA_BYTES / 100


def test_data_are_released_after_an_error():
    task = make_task()

    def diverge():
        with pytest.raises(lu.Diverged) as caught:
            lu.train(task, lu.SGD(), devices=ONE_GPU, lr=3e38, **OPTIONS)
        return caught  # A notebook keeps the traceback, too.

    _, peaks, remaining = measure(diverge)
    assert peaks[0] > DATA_BYTES > 10 * remaining[0]


def test_copy_made_by_the_user_is_used_and_kept():
    task = make_task()
    task.train.on(torch.device(ONE_GPU[0]))
    _, peaks, remaining = measure(lambda: lu.train(task, lu.SGD(), devices=ONE_GPU, **OPTIONS))
    assert peaks[0] < DATA_BYTES / 10
    assert remaining[0] >= 0


@placements
@pytest.mark.parametrize("cause", ["little free memory", "allocation fails"])
def test_data_that_do_not_fit_stay_on_the_host(cause, devices, monkeypatch, races):
    def train():
        return lu.train(make_task(), lu.SyncSGD(2), devices=devices, **OPTIONS)

    def fail(self, device):
        raise torch.OutOfMemoryError

    expected = train()
    if cause == "allocation fails":
        monkeypatch.setattr(Rows, "to", fail)
    else:
        monkeypatch.setattr(gpu, "mem_get_info", lambda device: (2 * DATA_BYTES, 16 * DATA_BYTES), raising=False)
    result, peaks, _ = measure(train)
    assert max(peaks) < DATA_BYTES / 10
    assert torch.equal(flatten_state(result), flatten_state(expected))
    assert races() == {}


def check_worker_memory(model, batch):
    if multiprocessing.parent_process() is not None:
        assert gpu.max_memory_allocated(0) < 2.5 * model[1].weight.nbytes  # Its gradient, and one copy during setup.
    return lu.tasks.classification_loss(model, batch)


def test_warm_up_of_a_worker_process_does_not_copy_shared_memory():
    data = make_task().test
    task = lu.Task(nn.Sequential(nn.BatchNorm1d(64), nn.Linear(64, 2048)), data, data, check_worker_memory)
    options = {**OPTIONS, "samples": 8, "batch_size": 2, "rule": lu.rules.AdamW()}
    assert lu.train(task, lu.LayUp(2, probability=0), engine="processes", devices=ONE_GPU, **options).samples == 8


def train_and_resume_rank(method, path):
    task = make_task()
    first = lu.train(task, method, engine="torchrun", devices=lu.gpus(), save=path, **OPTIONS)
    result = lu.resume(path, task=task, samples=first.samples + 64, progress=False)
    return [gpu.max_memory_allocated(k) > 0 for k in range(2)], gpu.current_device(), result.settings["devices"]


@two_gpus
@pytest.mark.parametrize("method", [lu.LayUp(2), lu.SyncSGD(2)], ids=repr)
def test_rank_allocates_only_on_its_own_gpu(method, tmp_path):
    first, second = lu.launch(train_and_resume_rank, 2, method, tmp_path / "run.pt")
    assert first == ([True, False], 0, TWO_GPUS)
    assert second == ([False, True], 1, TWO_GPUS)


def test_parent_process_empties_its_cache_after_each_evaluation(monkeypatch):
    events = []
    monkeypatch.setattr(gpu, "empty_cache", lambda: events.append("empty"))
    options = {**OPTIONS, "evaluate_every": 32, "on_evaluation": lambda point, model: events.append(point.samples)}
    lu.train(make_task(), lu.SyncSGD(2), engine="processes", devices=ONE_GPU, **options)
    assert [events[events.index(samples) + 1] for samples in (0, 32)] == ["empty", "empty"]


@pytest.mark.parametrize("is_memory_short", [False, True])
def test_result_shares_frozen_weights_with_the_callers_model_if_memory_is_short(is_memory_short, monkeypatch):
    model = nn.Sequential(nn.Linear(64, 64).requires_grad_(False), nn.Linear(64, 3)).to(ONE_GPU[0])
    free = model[0].weight.nbytes * (1 if is_memory_short else 10)
    monkeypatch.setattr(gpu, "mem_get_info", lambda device: (free, 16 * DATA_BYTES), raising=False)
    with gpu.device(0):
        result = lu.train(replace(make_task(), model=model), lu.SGD(), devices=ONE_GPU, **OPTIONS)
    assert (address(result.model[0].weight) == address(model[0].weight)) == is_memory_short
