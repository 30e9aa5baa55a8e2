"""Models, methods and a fixed schedule for testing `minilayup.core`, alone and against `minilayup.train`."""

from collections import UserDict
from dataclasses import dataclass
from functools import partial

import torch
import torch.nn.functional as F
from torch import nn

import minilayup as lu
from minilayup import core

BATCH_SIZE = 16
OPTIONS = {"lr": 0.1, "momentum": 0.5}

# Name: the function, its number of workers, and the class that runs it in lu.train.
METHODS = {
    "sync_sgd": (core.sync_sgd, 3, lu.SyncSGD(3)),
    "hogwild": (core.hogwild, 2, lu.Hogwild(2)),
    "pd_asgd": (core.pd_asgd, 1, lu.PDASGD()),
    "pd_asgd stashed": (partial(core.pd_asgd, weights="stashed"), 1, lu.PDASGD(weights="stashed")),
    "layup": (core.layup, 2, lu.LayUp(2, probability=1.0)),
    "layup 0.5": (partial(core.layup, probability=0.5), 4, lu.LayUp(4)),
}


def make_data(batches=24):
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(batches * BATCH_SIZE, 8, generator=generator)
    return x, (x @ torch.randn(8, 3, generator=generator)).argmax(1)


def make_batches(count=24):
    return list(zip(*(tensor.split(BATCH_SIZE) for tensor in make_data(count))))


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 3))


def loss(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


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


def local_sgd(run, steps=3):
    """A fifth method, written only with the operations of a run."""
    replicas = [run.replica(i) for i in range(run.workers)]

    def worker(i):
        view = run.view(replicas[i], on_layer=run.write)
        flats = [layer.flat for layer in replicas[i].layers]
        for step, batch in enumerate(run.rounds(i), start=1):
            view.backward(view.forward(batch))
            if step % steps == 0:
                for flat, mean in zip(flats, run.all_reduce(i, flats)):
                    flat.copy_(mean)

    return [partial(worker, i) for i in range(run.workers)]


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


@dataclass(frozen=True)
class Wrapped(lu.Method):
    """A method whose threads come from a function of the run."""

    function: object = None
    workers: int = 1
    threads: int = 1
    replicas: int = 1

    def programs(self, run):
        return [p if isinstance(p, lu.Program) else lu.Program(i, p) for i, p in enumerate(self.function(run))]


def train_with_both_drivers(name, devices=("cpu",)):
    """Return the models that `core.train` and `lu.train` produce with one method and the same schedule."""
    if name == "local_sgd":
        function, workers, method = local_sgd, 2, Wrapped(local_sgd, 2, 2, 2)
    else:
        function, workers, method = METHODS[name]
    devices = list(devices[: method.replicas])
    if name not in ("sync_sgd", "local_sgd"):
        asynchronous, programs = function, method.programs
        function = lambda run: asynchronous(take_turns(run))  # noqa: E731
        method = Wrapped(lambda run: programs(take_turns(run)), workers, method.threads, method.replicas)

    alone = core.train(make_model(), loss, make_batches(), function, workers=workers, devices=devices, **OPTIONS)
    task = lu.Task(make_model(), make_data(), make_data(), loss)
    rule = lu.rules.SGD(**OPTIONS, fused=False)
    options = {"batch_size": BATCH_SIZE, "shuffle": False, "rule": rule, "devices": devices, "progress": False}
    return alone, lu.train(task, method, epochs=1, **options).model
