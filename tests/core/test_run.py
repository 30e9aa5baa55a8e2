"""The operations of a `Run`, and `train`, which gives the right result or says why not."""

import gc
import sys
import threading
import traceback
import weakref
from pathlib import Path

import torch
from core_cases import (
    assert_equal_weights,
    every_method,
    loss,
    make_batches,
    make_data,
    make_model,
)
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from minilayup import core
from minilayup.core import gossip
from minilayup.core.view import View


def make_run(batches=(), workers=2, lr=0.5, momentum=0.0):
    devices = [torch.device("cpu")]
    return core.Run(make_model(), loss, batches, workers, devices, lr, momentum, seed=0, on_batch=None)


# Operations


def test_faster_worker_gets_more_batches():
    run = make_run(batches=range(5))
    assert next(run.batches(0)) == 0
    assert list(run.batches(1)) == [1, 2, 3, 4]


def test_rounds_give_all_workers_equally_many_batches():
    run = make_run(batches=range(5))
    assert list(run.rounds(0)) == [0, 2]
    assert list(run.rounds(1)) == [1, 3]


def test_write_takes_an_sgd_step_and_skips_a_missing_gradient():
    run = make_run(lr=0.5, momentum=0.5)
    layer = run.replica().layers[0]
    layer.flat.zero_()
    weight, bias = layer.tensors
    for expected in (-0.5, -1.25):
        run.write(None, layer, [torch.ones_like(weight), None])
        assert (weight == expected).all()
        assert (bias == 0).all()


def test_put_averages_one_layer_with_the_peer():
    run = make_run()
    mine = run.replica(0).layers[1]
    theirs = run.replica(1).layers[1]
    mine.flat.fill_(8)
    theirs.flat.fill_(2)
    run.put(worker=0, peer=1, layer=mine)
    assert (mine.flat == 5).all()
    assert (theirs.flat == 5).all()
    assert mine.gossip_scale == 1


def test_put_halves_an_exchange_that_crosses_it(monkeypatch):
    run = make_run()
    layers = [run.replica(worker).layers[0] for worker in range(2)]
    scales = []

    def average(mine, theirs, scale):
        scales.append(float(scale))
        if mine is layers[0].flat:  # Worker 1 sends while the exchange of worker 0 is in flight.
            run.put(worker=1, peer=0, layer=layers[1])

    monkeypatch.setattr(core.gossip, "average", average)
    run.put(worker=0, peer=1, layer=layers[0])
    assert scales == [1, 0.5]


def test_average_is_the_mean_of_the_replicas():
    run = make_run(workers=4)
    for worker, value in enumerate([8, 2, 1, 25]):  # No subset has the same mean.
        run.replica(worker).layers[0].flat.fill_(value)
    assert (run.average()[0].weight == 9).all()


def test_trained_model_has_the_mean_batchnorm_statistics():
    batches = [torch.tensor([[0.0], [2.0]]), torch.tensor([[4.0], [6.0]])]
    model = nn.BatchNorm1d(1, momentum=1.0)
    trained = core.train(model, lambda model, x: model(x).sum(), batches, core.sync_sgd, workers=2)
    assert trained.running_mean.item() == 3  # The workers have 1 and 5.


# Training


@every_method
def test_every_batch_is_used_once(method, workers):
    seen = []

    def recording_loss(model, batch):
        seen.append(batch["index"])
        return loss(model, batch["data"])

    batches = ({"index": index, "data": data} for index, data in enumerate(make_batches()))
    core.train(make_model(), recording_loss, batches, method, workers=workers)
    assert sorted(seen) == list(range(24))


def test_data_loader_is_accepted_and_the_callers_grad_mode_is_irrelevant():
    with torch.no_grad():
        actual = core.train(make_model(), loss, DataLoader(TensorDataset(*make_data()), 16), core.layup)
    assert_equal_weights(actual, core.train(make_model(), loss, make_batches(), core.layup))


@every_method
def test_callback_records_a_learning_curve(method, workers):
    curve = {}

    def on_batch(index, run):
        curve[index] = run.average()

    core.train(make_model(), loss, make_batches() * 3, method, workers=workers, lr=0.1, on_batch=on_batch)
    assert list(curve) == list(range(72))
    torch.testing.assert_close(curve[0].state_dict(), make_model().state_dict())
    assert loss(curve[71], make_data()) < loss(curve[0], make_data())


def test_training_frees_its_views_and_restores_the_thread_count():
    views = []

    def recording_loss(model, batch):
        views.append(weakref.ref(model))
        assert torch.get_num_threads() == 1
        return loss(model, batch)

    before = torch.get_num_threads()
    counts = []
    torch.set_num_threads(2)
    try:
        core.train(make_model(), recording_loss, make_batches(2), core.layup, workers=2)
        thread = threading.Thread(target=lambda: counts.append(torch.get_num_threads()))
        thread.start()
        thread.join()
    finally:
        torch.set_num_threads(before)
    gc.collect()
    assert counts == [2]
    assert [view() for view in views] == [None, None]


@every_method
def test_replicas_are_freed_without_the_garbage_collector(method, workers):
    storages = []

    def remember(index, run):
        storages.extend(weakref.ref(replica.layers[0].flat.untyped_storage()) for replica in run.replicas)
        assert storages[-1]() is not None

    gc.disable()
    try:
        core.train(make_model(), loss, make_batches(6), method, workers=workers, momentum=0.5, on_batch=remember)
        assert {storage() for storage in storages} == {None}
    finally:
        gc.enable()


def test_batches_begin_with_one_that_a_round_has_assigned():
    run = core.Run(make_model(), loss, range(5), 2, [torch.device("cpu")], 0.1, 0.0, 0, None)
    assert next(run.rounds(0)) == 0
    assert list(run.batches(1)) == [1, 2, 3, 4]


@every_method
def test_methods_compute_with_the_taught_view(method, workers):
    classes = set()

    def recording_method(run):
        create_view = run.view

        def record_view(*args, **kwargs):
            view = create_view(*args, **kwargs)
            classes.add(type(view))
            return view

        run.view = record_view
        return method(run)

    core.train(make_model(), loss, make_batches(), recording_method, workers=workers)
    assert classes == {View}


def test_layup_step_calls_the_subfolder_once_per_pass_and_never_passes_through_it():
    taught = Path(core.__file__).parent
    callers = {}  # For each frame in the subfolder that a taught function has called, the name of that function.
    stacks = []

    def get_folder(frame):
        return Path(frame.f_code.co_filename).parent

    def on_call(frame, event, argument):
        stack = [each for each, _ in traceback.walk_stack(frame) if each.f_globals["__name__"] != "contextlib"]
        if frame.f_code in (loss.__code__, gossip.average.__code__):
            stacks.append({folder for folder in map(get_folder, stack) if folder.is_relative_to(taught)})
        elif get_folder(frame).is_relative_to(taught / "support") and get_folder(stack[1]) == taught:
            callers[frame] = stack[1].f_code.co_name

    def one_traced_worker(run):
        worker, _ = core.layup(run)
        return [lambda: (sys.settrace(on_call), worker()), lambda: None]  # A single thread would need less support.

    core.train(make_model(), loss, make_batches(3), one_traced_worker, workers=2)
    assert [name for name in callers.values() if name != "view"] == ["forward", "backward"] * 3
    assert stacks == [{taught}] * 9  # The loss and both layers, for each batch.
