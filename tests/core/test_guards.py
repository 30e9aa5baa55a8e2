"""`minilayup.core.train` gives the right result or says why not, and leaves nothing behind."""

import copy
import gc
import itertools
import os
import pickle
import signal
import threading
import warnings
import weakref

import pytest
import torch
from common import run_isolated, tiny_task
from core_cases import (
    METHODS,
    SEQUENCES,
    Recurrent,
    Wrapped,
    encode,
    loss,
    make_batches,
    make_model,
    sequence_loss,
)
from torch import nn

import minilayup as lu
from minilayup import core

every_method = pytest.mark.parametrize(("method", "workers"), [case[:2] for case in METHODS.values()], ids=METHODS)
MOVES = {
    "data": lambda layer: setattr(layer.weight, "data", layer.weight.data.renorm(2, 0, 0.5)),
    "set_": torch.no_grad()(lambda layer: layer.weight.set_(layer.weight.clone())),
    "parameter": lambda layer: setattr(layer, "weight", nn.Parameter(layer.weight.data)),
}


def assert_matches_plain_sgd(model, loss, batches):
    expected = copy.deepcopy(model)
    optimizer = torch.optim.SGD(expected.parameters(), lr=0.1)
    for batch in batches:
        optimizer.zero_grad()
        loss(expected, batch).backward()
        optimizer.step()
    trained = core.train(model, loss, batches, core.layup, lr=0.1)
    torch.testing.assert_close(trained.state_dict(), expected.state_dict(), rtol=0, atol=0)
    return trained


@every_method
@pytest.mark.parametrize("move", MOVES)
def test_parameter_that_moves_in_any_batch_is_an_error(move, method, workers):
    calls = itertools.count()

    def moving_loss(model, batch):
        if next(calls) == 9:
            MOVES[move](model[0])
        return loss(model, batch)

    with pytest.raises(RuntimeError, match=r"moved Linear\.weight .* in place"):
        core.train(make_model(), moving_loss, make_batches(), method, workers=workers)


def test_replaced_buffer_gets_a_warning():
    model = make_model()
    model.register_buffer("count", torch.zeros(()))
    model.register_forward_hook(lambda module, *_: setattr(module, "count", module.count + 1))
    with pytest.warns(UserWarning, match=r"moved Sequential\.count"):
        core.train(model, loss, make_batches(2), core.layup)


@pytest.mark.filterwarnings("error")
def test_changes_in_place_match_plain_sgd():
    def constrained_loss(model, batch):
        model[0].weight.data.copy_(model[0].weight.data.renorm(2, 0, 0.5))
        model.count += 1
        return loss(model, batch)

    model = make_model()
    model.register_buffer("count", torch.zeros(()))
    assert_matches_plain_sgd(model, constrained_loss, make_batches())


def test_lstm_that_flattens_its_parameters_trains_on_encoded_batches(monkeypatch):
    @torch.no_grad()
    def flatten_as_cudnn_does(self):
        for weight in self.parameters():
            weight.set_(weight.clone())

    monkeypatch.setattr(nn.RNNBase, "flatten_parameters", flatten_as_cudnn_does)
    trained = assert_matches_plain_sgd(Recurrent(), sequence_loss, [encode(SEQUENCES)] * 4)
    assert trained.flatten_parameters.__func__ is flatten_as_cudnn_does


def test_lstm_can_be_saved_during_core_train():
    def saving_loss(model, batch):
        torch.testing.assert_close(pickle.loads(pickle.dumps(model)).state_dict(), model.state_dict())
        return sequence_loss(model, batch)

    assert_matches_plain_sgd(Recurrent(), saving_loss, [encode(SEQUENCES)])


def test_lstm_that_is_saved_during_lu_train_can_flatten_its_parameters_again():
    saved = []

    def saving_loss(model, batch):
        if threading.current_thread().name.startswith("minilayup"):  # Not in a trial batch or an evaluation.
            saved.append(pickle.dumps(model))
        return sequence_loss(model, batch)

    task = lu.Task(Recurrent, SEQUENCES, SEQUENCES, saving_loss, collate_fn=encode)
    lu.train(task, lu.SGD(), samples=4, batch_size=4, trace=False, progress=False)
    assert {pickle.loads(model).flatten_parameters.__func__ for model in saved} == {nn.RNNBase.flatten_parameters}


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


@every_method
def test_divergence_gets_a_warning(method, workers):
    with pytest.warns(UserWarning, match="not finite") as warned:
        core.train(make_model(), loss, make_batches(), method, workers=workers, lr=1e30)
    assert [warning.filename for warning in warned] == [__file__]


@every_method
def test_only_one_thread_may_use_mps(method, workers, monkeypatch):
    monkeypatch.setattr(core.run, "_parse_devices", lambda devices: [torch.device("mps:0")])
    for cls in (torch.Tensor, nn.Module):
        monkeypatch.setattr(cls, "to", lambda self, device: self)
    with pytest.raises(ValueError, match="several threads on 'mps'"):
        core.train(make_model(), loss, make_batches(), method, workers=workers, devices=["mps"])
    core.train(make_model(), loss, make_batches(), core.hogwild, devices=["mps"])


def fail_beside_a_stuck_thread(driver, cause):
    """Press Ctrl-C in response to a warning, and print the warning and the exception."""
    core.threads.STUCK_SECONDS = 0
    signal.signal(signal.SIGINT, signal.default_int_handler)
    barrier = threading.Barrier(2)

    def on_warning(message, *location):
        print(message)
        raise KeyboardInterrupt

    def fail():
        barrier.wait()
        if cause == "KeyError":
            raise KeyError("a typo")
        os.kill(os.getpid(), signal.SIGINT)

    def method(run):
        run.replica()
        return [lambda: (barrier.wait(), barrier.wait()), fail]

    warnings.showwarning = on_warning
    try:
        if driver == "core":
            core.train(make_model(), loss, make_batches(), method)
        else:
            lu.train(tiny_task(), Wrapped(method, threads=2), samples=64, progress=False)
    except BaseException as error:
        print(repr(error))


@pytest.mark.parametrize("cause", ["KeyError", "KeyboardInterrupt"])
@pytest.mark.parametrize("driver", ["core", "runtime"])
def test_stuck_thread_neither_hides_the_error_nor_ignores_ctrl_c(driver, cause):
    process = run_isolated(fail_beside_a_stuck_thread, driver, cause)
    assert process.returncode == 0, process.stderr
    warning, error = process.stdout.splitlines()
    assert "still running" in warning
    assert cause in warning
    assert cause in error
