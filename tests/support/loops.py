"""Training loops of one's own, as `lu.launch` and `ranks.outcome` run them in processes."""

import copy
import io
import json
import os
import random
import signal
import threading
import time

import numpy
import torch
import torch.nn.functional as F
from torch import nn

import minilayup as lu
from minilayup.errors import ArgumentError


def loop(batches, exchange="average", fault=None):
    """So many batches of this rank's own data; the trained model and what there is to know of it."""
    model = nn.Sequential(nn.Linear(12, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 4))  # unlike the others'
    with lu.layup(model, lu.rules.SGD(0.1, momentum=0.9), exchange=exchange) as ranks:
        noise = torch.Generator().manual_seed(ranks.rank)
        for batch in range(batches * (1 + ranks.rank)):
            x = torch.randn(8, 12, generator=noise)
            loss = F.cross_entropy(model(x), x[:, :4].argmax(1))
            loss.backward()
            if ranks.rank == 1 and batch == 20 and fault == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            if ranks.rank == 1 and batch == 20 and fault == "exception":
                raise KeyError("oh")
    x = torch.randn(500, 12, generator=torch.Generator().manual_seed(9))
    right = float((model.eval()(x).argmax(1) == x[:, :4].argmax(1)).float().mean())
    threads = [thread.name for thread in threading.enumerate() if thread is not threading.main_thread()]
    return {"weights": model.state_dict(), "steps": ranks.steps, "right": right, "threads": threads}


def nothing():
    """Returns where it is."""
    return [int(os.environ["RANK"]), torch.get_num_threads()]


def habits():
    """What a rank draws from the random numbers of Python and NumPy, and gets from a loader with a worker process."""
    doubled = Doubled(range(8))
    loader = torch.utils.data.DataLoader(doubled, batch_size=4, num_workers=1)
    return {"drawn": [random.random(), float(numpy.random.rand())], "loaded": sum(int(part.sum()) for part in loader)}


class Doubled(list):
    """Data that cannot be pickled."""

    def __init__(self, numbers):
        super().__init__(numbers)
        self.change = lambda number: 2 * number

    def __getitem__(self, index):
        return self.change(super().__getitem__(index))


def changed():
    """A model that is clamped, copied, and at last unfrozen inside of the loop: what came of it."""
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
    model[0].requires_grad_(False)
    with lu.layup(model, lu.rules.SGD(0.1)):
        for _ in range(3):
            model[1].weight.data = torch.zeros(1, 4)
            model(torch.ones(2, 4)).sum().backward()
        moved = float(model[1].weight.detach().abs().max())
        twin = copy.deepcopy(model)
        torch.save(model, io.BytesIO())
        twin(torch.ones(2, 4)).sum().backward()
        model[0].requires_grad_(True)
        try:
            model(torch.ones(2, 4))
        except ArgumentError as error:
            refused = str(error)
        model[0].requires_grad_(False)
        model.double()  # to go on with in another format
    return {"moved": moved, "refused": refused, "dtype": str(model[1].weight.dtype), "weights": model.state_dict()}


def busy(silence):
    """Rank 0 holds Python's lock for about two seconds; the steps that each rank has made."""
    model = nn.Linear(4, 1)
    with lu.layup(model, lu.rules.SGD(0.01), **silence) as ranks:
        for step in range(10):
            model(torch.ones(8, 4)).mean().backward()
            if step == 5 and ranks.rank == 0:
                start = time.perf_counter()
                sum(range(10_000_000))
                sum(range(int(20_000_000 / (time.perf_counter() - start))))
    return ranks.steps


def other_models():
    """Each rank has a model of another size."""
    with lu.layup(nn.Linear(2 + int(os.environ["RANK"]), 2)):
        pass


def main(fault):
    """One rank's loop, in which something happens to rank 1; prints what came of it as JSON."""
    said = loop(300, fault=fault)
    print(json.dumps({"head": said["weights"]["0.weight"].flatten().tolist(), "right": said["right"]}))
