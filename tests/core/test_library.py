"""`minilayup.core` trains by itself, and `minilayup.train` runs the same code."""

import ast
import gc
import importlib
import inspect
import itertools
import os
import shutil
import signal
import sys
import threading
import weakref
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from common import run_isolated
from core_cases import (
    METHODS,
    OPTIONS,
    loss,
    make_batches,
    make_data,
    make_model,
    take_turns,
    train_with_both_drivers,
)
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

import minilayup as lu
from minilayup import core
from minilayup.core import gossip
from minilayup.core.threads import Deadlock

FOLDER = Path(core.__file__).parent
every_method = pytest.mark.parametrize(("method", "workers"), [case[:2] for case in METHODS.values()], ids=METHODS)


@pytest.fixture(autouse=True)
def no_thread_outlives_train():
    before = set(threading.enumerate())
    yield
    assert [thread for thread in set(threading.enumerate()) - before if "_run_thread" in thread.name] == []


def assert_equal_weights(actual, expected):
    torch.testing.assert_close(actual.state_dict(), expected.state_dict(), rtol=0, atol=0)


# The library stands alone


def test_core_uses_only_public_names_of_torch_and_the_standard_library():
    for path in FOLDER.glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, (ast.Import, ast.ImportFrom)):
                names = [alias.name for alias in node.names]
                level = getattr(node, "level", 0)
                modules = names if isinstance(node, ast.Import) else [] if level else [node.module]
                assert level <= 1, path
                assert {name.partition(".")[0] for name in modules} <= {"torch", *sys.stdlib_module_names}, path
                assert not any(name.startswith("_") or "._" in name for name in names + modules if name != "__future__")
            elif isinstance(node, ast.Attribute) and node.attr.startswith("_") and not node.attr.endswith("__"):
                assert ast.unparse(node.value) in ("self", "hooks", "view"), (path, node.lineno)


def test_copied_folder_trains(tmp_path, monkeypatch):
    shutil.copytree(FOLDER, tmp_path / "copied_core")
    monkeypatch.syspath_prepend(tmp_path)
    copied = importlib.import_module("copied_core")
    expected = core.train(make_model(), loss, make_batches(), core.sync_sgd, workers=2)
    assert_equal_weights(copied.train(make_model(), loss, make_batches(), copied.sync_sgd, workers=2), expected)


# Training


@every_method
def test_method_learns_and_leaves_the_model_unchanged(method, workers):
    model = make_model()
    trained = core.train(model, loss, make_batches() * 10, method, workers=workers, lr=0.1)
    assert loss(trained, make_data()) < 0.6 * loss(model, make_data())
    assert_equal_weights(model, make_model())


class Irregular(nn.Module):
    """A model with tied, frozen, unused and sometimes unused parameters, buffers and a channels-last convolution."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.scale = nn.Parameter(torch.ones(8))
        self.conv = nn.Conv2d(2, 2, 3, padding=1).to(memory_format=torch.channels_last)
        self.first, self.tied, self.frozen, self.rare, self.unused = (nn.Linear(8, 8) for _ in range(5))
        self.tied.weight = self.first.weight
        self.frozen.requires_grad_(False)
        self.norm = nn.BatchNorm1d(8)
        self.lstm = nn.LSTM(8, 3)

    def forward(self, x):
        uses_rare = x[0, 0] > 0
        x = self.conv((x * self.scale).view(-1, 2, 2, 2)).flatten(1)
        x = self.norm(self.frozen(self.tied(self.first(x).tanh())))
        return self.lstm(F.linear(x, self.rare.weight) if uses_rare else x)[0]


@pytest.mark.parametrize(
    "method",
    [
        core.sync_sgd,
        core.hogwild,
        partial(core.hogwild, update="layer", weights="stashed"),
        lambda run: core.pd_asgd(take_turns(run)),
        core.layup,
    ],
)
def test_one_batch_in_flight_matches_torch_optim_bitwise(method):
    expected = Irregular()
    optimizer = torch.optim.SGD(expected.parameters(), **OPTIONS)
    for batch in make_batches(8):
        optimizer.zero_grad()
        loss(expected, batch).backward()
        optimizer.step()
    assert_equal_weights(core.train(Irregular(), loss, make_batches(8), method, **OPTIONS), expected)


def test_synchronous_workers_match_one_large_batch_and_drop_an_incomplete_round():
    large = list(zip(*(tensor.split(48) for tensor in make_data(8))))[:2]
    expected = core.train(make_model(), loss, large, core.hogwild, **OPTIONS)
    actual = core.train(make_model(), loss, make_batches(8), core.sync_sgd, workers=3, **OPTIONS)
    torch.testing.assert_close(actual.state_dict(), expected.state_dict())


def test_all_reduce_counts_none_as_zeros():
    results = {}

    def method(run):
        run.replica()

        def worker(i):
            next(run.batches(i))
            results[i] = run.all_reduce(i, iter([torch.tensor(4.0) if i else None, None, torch.tensor(float(i))]))

        return [partial(worker, i) for i in range(2)]

    core.train(make_model(), loss, make_batches(), method, workers=2, lr=0)
    assert results[0] == results[1] == [2.0, None, 0.5]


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


@pytest.mark.parametrize(("options", "puts"), [({}, 48), ({"probability": 0}, 0)])
def test_layup_sends_each_layer_after_its_update_in_every_backward_pass(options, puts):
    events = []

    def method(run):
        write, put = run.write, run.put
        run.write = lambda view, layer, grads: (events.append(("write", layer.name)), write(view, layer, grads))
        run.put = lambda i, peer, layer: (events.append(("put", layer.name, peer != i)), put(i, peer, layer))
        return core.layup(take_turns(run), **options)

    core.train(make_model(), loss, make_batches(), method, workers=3)
    step = [("write", "2"), ("put", "2", True), ("write", "0"), ("put", "0", True)]
    assert events == (step if puts else step[::2]) * 24


@pytest.mark.parametrize(("method", "expected"), [(core.layup, True), (core.pd_asgd, True), (core.hogwild, False)])
def test_last_layer_is_updated_before_the_backward_pass_reaches_the_first(method, expected):
    is_updated = []

    def observing_loss(model, batch):
        before = model[2].weight.clone()
        hidden = model[0](batch[0])
        hidden.register_hook(lambda grad: is_updated.append(not torch.equal(model[2].weight, before)))
        return loss(model[1:], (hidden, batch[1]))

    core.train(make_model(), observing_loss, make_batches(1), method)
    assert is_updated == [expected]


def test_forward_thread_fills_all_views_while_the_backward_threads_are_busy():
    calls = itertools.count(1)
    is_full = threading.Event()

    def wait_for_forward_passes(grad):
        assert is_full.wait(20)

    def slow_loss(model, batch):
        if next(calls) == 4:
            is_full.set()
        value = loss(model, batch)
        value.register_hook(wait_for_forward_passes)
        return value

    core.train(make_model(), slow_loss, make_batches(4), core.pd_asgd)
    assert is_full.is_set()


@pytest.mark.parametrize("method", [core.hogwild, core.pd_asgd])
@pytest.mark.parametrize("weights", ["live", "stashed"])
def test_only_a_live_backward_pass_reads_an_update_after_the_forward_pass(weights, method):
    runs = []

    def overtaken_loss(model, batch):
        value = loss(model, batch)
        runs[0].replicas[0].layers[1].flat.zero_()  # No gradient passes through zero weights.
        return value

    method = partial(method, weights=weights)
    trained = core.train(
        make_model(), overtaken_loss, make_batches(1), method, on_batch=lambda _, run: runs.append(run)
    )
    assert torch.equal(trained[0].weight, make_model()[0].weight) is (weights == "live")


def test_average_keeps_an_update_between_its_two_halves():
    mine, theirs = torch.tensor([8.0]), torch.tensor([2.0])
    difference = gossip.merge_weights(theirs, mine.clone())
    mine += 1
    gossip.merge_reply(mine, difference)
    assert (mine, theirs) == (6, 5)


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


# One implementation


@pytest.mark.parametrize("name", [*METHODS, "local_sgd"])
def test_both_drivers_give_the_same_weights(name):
    alone, runtime = train_with_both_drivers(name)
    assert not torch.equal(alone[0].weight, make_model()[0].weight)
    # The drivers round the final mean of more than two replicas differently.
    tolerance = 1e-6 if name in ("sync_sgd", "layup 0.5") else 0
    torch.testing.assert_close(alone.state_dict(), runtime.state_dict(), rtol=0, atol=tolerance)


def test_runtime_run_has_the_operations_of_the_core():
    operations = [name for name, value in vars(core.Run).items() if callable(value) and not name.startswith("_")]
    for name in set(operations) - {"average"}:  # Only on_batch calls average(), and lu.train has on_evaluation.
        expected = list(inspect.signature(getattr(core.Run, name)).parameters)
        assert list(inspect.signature(getattr(lu.Run, name)).parameters)[: len(expected)] == expected


def test_layup_of_the_core_runs_unchanged_on_the_virtual_clock():
    class Mine(lu.Method):
        workers = 3

        def programs(self, run):
            return [lu.Program(i, function) for i, function in enumerate(core.layup(run, probability=0.5))]

    task = lu.Task(make_model(), make_data(), make_data(), loss)
    train = partial(lu.train, task, epochs=2, engine="virtual", progress=False)
    assert_equal_weights(train(Mine()).model, train(lu.LayUp(3)).model)


# Errors


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"model": make_model}, "model=.* Pass an nn.Module instance"),
        ({"model": make_model().requires_grad_(False)}, "with trainable parameters"),
        ({"model": nn.ParameterList([torch.ones(1), torch.ones(1).double()])}, "mixes the dtypes"),
        ({"loss": None}, r"loss=None .* \(module, batch\)"),
        ({"loss": F.cross_entropy}, r"\(module, batch\)"),
        ({"loss": nn.MSELoss()}, r"\(module, batch\)"),
        ({"batches": 64}, "batches=64 .* iterable"),
        ({"batches": iter([])}, "No batch was trained"),
        ({"batches": make_batches(1), "method": core.sync_sgd}, "at least one batch per worker"),
        ({"method": "layup"}, "method='layup'"),
        ({"method": lu.LayUp(2)}, "a function of a Run"),
        ({"method": lambda run: None}, "one function per thread"),
        ({"method": lambda run: [print]}, r"run\.replica\(\)"),
        ({"workers": 0}, "workers=0"),
        ({"workers": 1.5}, "workers=1.5"),
        ({"lr": -1}, "lr=-1"),
        ({"lr": float("nan")}, "lr=nan"),
        ({"lr": "0.1"}, "lr='0.1'"),
        ({"momentum": 9}, "momentum=9"),
        ({"on_batch": []}, r"on_batch=\[\]"),
        ({"devices": "cpu"}, "Pass a list"),
        ({"devices": []}, "Pass a list"),
        ({"devices": ["gpu"]}, "is not available"),
        ({"devices": ["cuda:99"]}, "is not available"),
        ({"devices": ["cpu", "meta"]}, "of one type"),
        ({"method": partial(core.layup, probability=2)}, "probability=2"),
        ({"method": partial(core.hogwild, update="layers")}, "update='layers'"),
        ({"method": partial(core.hogwild, weights="stale")}, "weights='stale'"),
        ({"method": core.pd_asgd}, "workers=2 .* forward="),
        ({"method": partial(core.pd_asgd, forward=0), "workers": 1}, "forward=0"),
        ({"method": partial(core.pd_asgd, backward=0), "workers": 1}, "backward=0"),
        ({"method": partial(core.pd_asgd, slack=-1), "workers": 1}, "slack=-1"),
    ],
)
def test_bad_argument_is_named(arguments, message):
    valid = {"model": make_model(), "loss": loss, "batches": make_batches(), "method": core.layup, "workers": 2}
    with pytest.raises(ValueError, match=message):
        core.train(**valid | arguments)


@every_method
@pytest.mark.parametrize("place", ["forward", "backward", "iterator", "callback"])
def test_error_stops_all_threads_and_is_raised_unchanged(method, workers, place):
    calls = itertools.count()

    def fail_at(here, *ignored):
        if here == place and next(calls) == 7:
            raise ZeroDivisionError(place)

    def failing_loss(model, batch):
        fail_at("forward")
        value = loss(model, batch)
        value.register_hook(partial(fail_at, "backward"))
        return value

    endless = (fail_at("iterator") or batch for batch in itertools.cycle(make_batches()))
    with pytest.raises(ZeroDivisionError, match=place):
        core.train(make_model(), failing_loss, endless, method, workers=workers, on_batch=partial(fail_at, "callback"))


@pytest.mark.parametrize(
    "threads", [lambda wait: [wait, wait], lambda wait: [wait, lambda: None], lambda wait: [wait()]]
)
def test_deadlock_is_an_error(threads):
    def method(run):
        run.replica()
        return threads(run.queue().get)

    with pytest.raises(Deadlock, match="Check that each queue is filled or closed"):
        core.train(make_model(), loss, make_batches(), method)


def test_no_function_runs_if_a_thread_cannot_start(monkeypatch):
    start = threading.Thread.start
    calls = itertools.count()

    def start_only_one(thread):
        if next(calls):
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_only_one)
    batches = iter(make_batches())
    with pytest.raises(RuntimeError, match="can't start new thread"):
        core.train(make_model(), loss, batches, core.sync_sgd, workers=3)
    assert len(list(batches)) == 24


def test_loss_that_ignores_its_module_gets_a_warning():
    model = make_model()
    with pytest.warns(UserWarning, match="Training changed no weight") as warned:
        core.train(model, lambda module, batch: loss(model, batch), make_batches(), core.layup)
    assert warned[0].filename == __file__


def test_layer_that_completes_twice_is_an_error():
    def reentrant_loss(model, batch):
        x = batch[0].clone().requires_grad_()
        return sum(checkpoint(model, x, use_reentrant=True).sum() for _ in range(2))

    with pytest.raises(RuntimeError, match=r"layer '2' were completed twice .* use_reentrant=False"):
        core.train(make_model(), reentrant_loss, make_batches(), core.sync_sgd)


def interrupt_every_method():
    for method, workers, _ in METHODS.values():
        calls = itertools.count()
        before = threading.active_count()
        interrupts = threading.Semaphore(0)

        def on_signal(number, frame, interrupts=interrupts):
            interrupts.release()
            raise KeyboardInterrupt

        def interrupting_loss(model, batch, calls=calls, interrupts=interrupts):
            if next(calls) == 7:
                os.kill(os.getpid(), signal.SIGINT)
                interrupts.acquire()  # This thread is still in its batch when the interrupt arrives.
            return loss(model, batch)

        signal.signal(signal.SIGINT, on_signal)
        with pytest.raises(KeyboardInterrupt):
            core.train(make_model(), interrupting_loss, itertools.cycle(make_batches()), method, workers=workers)
        assert threading.active_count() == before


def test_ctrl_c_ends_every_thread_before_train_returns():
    process = run_isolated(interrupt_every_method)
    assert process.returncode == 0, process.stderr
