"""`minilayup.train` runs the same code as `minilayup.core.train`, and behaves alike."""

import inspect
import os
import pickle
import signal
import threading
import warnings
from functools import partial

import pytest
import torch
from both_drivers import Wrapped, train_with_both_drivers
from common import run_isolated, tiny_task
from core_cases import (
    METHODS,
    SEQUENCES,
    Recurrent,
    assert_equal_weights,
    encode,
    loss,
    make_batches,
    make_data,
    make_model,
    sequence_loss,
)
from torch import nn

import minilayup as lu
from minilayup import core


@pytest.mark.sampled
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


def test_lstm_that_is_saved_during_lu_train_can_flatten_its_parameters_again():
    saved = []

    def saving_loss(model, batch):
        if threading.current_thread().name.startswith("minilayup"):  # Not in a trial batch or an evaluation.
            saved.append(pickle.dumps(model))
        return sequence_loss(model, batch)

    task = lu.Task(Recurrent, SEQUENCES, SEQUENCES, saving_loss, collate_fn=encode)
    lu.train(task, lu.SGD(), samples=4, batch_size=4, trace=False, progress=False)
    assert {pickle.loads(model).flatten_parameters.__func__ for model in saved} == {nn.RNNBase.flatten_parameters}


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
