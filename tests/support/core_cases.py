"""Tiny models, data and a fixed schedule for testing `minilayup.core`."""

import threading
from collections import UserDict
from contextlib import contextmanager
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from minilayup import core
from minilayup.core.replica import Replica, create_layers

BATCH_SIZE = 16
OPTIONS = {"lr": 0.1, "momentum": 0.5}

# Name: the function and its number of workers.
METHODS = {
    "sync_sgd": (core.sync_sgd, 3),
    "hogwild": (core.hogwild, 2),
    "pd_asgd": (core.pd_asgd, 1),
    "pd_asgd stashed": (partial(core.pd_asgd, weights="stashed"), 1),
    "layup": (core.layup, 2),
    "layup 0.5": (partial(core.layup, probability=0.5), 4),
}
every_method = pytest.mark.parametrize(("method", "workers"), METHODS.values(), ids=METHODS)


def make_data(batches=24):
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(batches * BATCH_SIZE, 8, generator=generator)
    return x, (x @ torch.randn(8, 3, generator=generator)).argmax(1)


def make_batches(count=24):
    return list(zip(*(tensor.split(BATCH_SIZE) for tensor in make_data(count))))


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 3))


def make_replica():
    model = make_model()
    return Replica(model, worker=0, layers=create_layers(model))


def loss(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def assert_equal_weights(actual, expected):
    torch.testing.assert_close(actual.state_dict(), expected.state_dict(), rtol=0, atol=0)


@contextmanager
def forbid_leaked_threads():
    """Fail if any thread that starts inside the context is still alive at its end."""
    before = set(threading.enumerate())
    yield
    leaked = set(threading.enumerate()) - before
    assert not leaked, f"These threads are still running: {leaked}"


SEQUENCES = list(make_data(1)[0].split([3, 6, 2, 5]))


class Encoding(UserDict):
    """A mapping that also has its entries as attributes, like a tokenizer's ``BatchEncoding``."""

    packed = property(lambda self: self["packed"])


def encode(sequences):
    return Encoding(packed=nn.utils.rnn.pack_sequence(sequences, enforce_sorted=False))


class Recurrent(nn.LSTM):
    def __init__(self):
        super().__init__(8, 4)

    def forward(self, packed):
        self.flatten_parameters()
        return super().forward(packed)[0].data


def sequence_loss(model, batch):
    return (model(batch.packed) - 1).square().mean()


def take_turns(run):
    """Make an asynchronous method reproducible: one batch is in flight, and the workers take turns. Return the run."""
    turns = [run.queue() for _ in range(run.workers)]
    turns[0].put(0)
    get_batches, create_view = run.batches, run.view
    current = [0]

    def pass_turn():
        current[0] += 1
        turns[current[0] % run.workers].put(0)

    def batches(worker):
        source = get_batches(worker)
        while True:
            turns[worker].get()
            if (batch := next(source, None)) is None:
                return pass_turn()
            yield batch

    def view(*args, **kwargs):
        created = create_view(*args, **kwargs)
        backward = created.backward
        created.backward = lambda loss: (backward(loss), pass_turn())
        return created

    run.batches, run.view = batches, view
    return run
