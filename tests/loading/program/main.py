"""A user's program, which runs as a script and as a notebook cell. It trains with `lu.train` and with a plain loop."""

import json
import threading
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

import helpers
import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, default_collate, get_worker_info

import minilayup as lu

IS_SCRIPT = "__file__" in globals()
SAMPLES = 16
EPOCHS = 2
LOCK = threading.Lock()
offset = 0.0
rng = np.random.default_rng()
helpers.scale = 2.0


class Batch(NamedTuple):
    x: torch.Tensor
    y: torch.Tensor


class Samples(Dataset):
    def __init__(self, transform=abs):
        self.labels = np.zeros(SAMPLES, dtype="float32")
        self.transform = transform

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return torch.tensor([self.transform(index / SAMPLES)]), self.labels[index]


@lru_cache
def read(value):
    return read(value - 1) if value > 1 else 1 - value


def rescale(value):
    with LOCK:
        return helpers.scale * value


def use_pool(value):
    return helpers.pool.submit(abs, value).result()


def draw(value):
    return helpers.rng.random() if value < 0.5 else rng.random()


def initialize(worker):
    global offset
    offset = 0.5
    get_worker_info().dataset.labels += 1


def collate(items):
    return Batch(*default_collate(items))


def relabel(dataset):
    dataset.labels += 1
    dataset.transform = read


def compute_loss(model, batch):
    return (model(batch[0])[:, 0] - batch[1]).square().mean()


def compute_typed_loss(model, batch):
    assert type(batch) is Batch
    return compute_loss(model, batch)


def record(model, batch):
    with open("train.txt" if model.training else "test.txt", "a") as file:
        file.write("".join(f"{value}\n" for value in batch[0].flatten().tolist()))
    return compute_loss(model, batch)


def make_model():
    model = nn.Linear(1, 1)
    nn.init.ones_(model.weight)
    nn.init.zeros_(model.bias)
    return model


def list_weights(model):
    return [model.weight.item(), model.bias.item()]


def train_plainly(transform=abs, change=id, loss=compute_loss, **options):
    if not IS_SCRIPT or transform.__name__ == "<lambda>":  # PyTorch cannot pickle these.
        options["multiprocessing_context"] = "fork"
    loader = DataLoader(Samples(transform), 4, num_workers=2, **options)
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(EPOCHS):
        for batch in loader:
            optimizer.zero_grad()
            loss(model, batch).backward()
            optimizer.step()
        change(loader.dataset)
    return list_weights(model)


def train(engine, transform=abs, change=None, loss=compute_loss, **options):
    loader, test = (DataLoader(Samples(transform), 4, num_workers=2, timeout=120, **options) for _ in range(2))
    result = lu.train(
        lu.Task(make_model, loader, test, loss),
        lu.SGD(),
        epochs=EPOCHS,
        lr=0.1,
        engine=engine,
        evaluate_every=SAMPLES,
        on_evaluation=change and (lambda point, model: point.samples and change(loader.dataset)),
        progress=False,
    )
    assert not result.unscored
    return list_weights(result.model)


def count_draws(engine):
    train(engine, draw, loss=record)
    trained, tested = (Path(name).read_text().split() for name in ("train.txt", "test.txt"))
    trained = set(trained[-EPOCHS * SAMPLES :])
    return {"distinct": len(trained), "also in the test set": len(trained & set(tested))}


if __name__ == "__main__":
    cases = {
        "unchanged": {},
        "cached function": {"transform": read, "worker_init_fn": initialize},
        "lambda": {"transform": lambda value: read(value) + offset, "worker_init_fn": initialize},
        "changed": {"change": relabel},
        "persistent": {"change": relabel, "persistent_workers": True},
        "class of the batches": {"collate_fn": collate, "loss": compute_typed_loss},
        "class of the batches with a lambda": {"collate_fn": collate, "loss": lambda *pair: compute_typed_loss(*pair)},
        "thread pool": {"transform": use_pool},
    }
    if IS_SCRIPT:
        cases["top level"] = {"transform": rescale}
    report = {}
    use_pool(0)
    for engine in Path("engines.txt").read_text().split():
        report[engine] = {name: train(engine, **options) for name, options in cases.items()}
        report[f"draws on {engine}"] = count_draws(engine)
    helpers.pool = helpers.ThreadPoolExecutor(1)  # In a notebook, the plain loader has to fork.
    report["plain"] = {name: train_plainly(**options) for name, options in cases.items()}
    Path("report.json").write_text(json.dumps(report))
