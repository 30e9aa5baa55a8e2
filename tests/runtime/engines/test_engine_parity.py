"""One answer on every engine: what a model, a loss or data do in threads they do in processes, too."""

from __future__ import annotations

import os
import pickle
import random
from functools import partial
from multiprocessing.reduction import ForkingPickler
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import minilayup as lu
from minilayup.runtime.checkpoint import file as checkpoint
from minilayup.runtime.engines.shared_payload import Parcel

SEED = torch.Generator().manual_seed(0)
X = torch.randn(240, 6, generator=SEED)
Y = (X @ torch.randn(6, 3, generator=SEED)).argmax(1)


def cross_entropy(module, batch):
    return F.cross_entropy(module(batch[0]), batch[1])


def brought(model, loss=cross_entropy, rows=(X, Y)):
    return lu.Task(model, rows, (X, Y), loss)


def trained(task, method=None, **options):
    told = {"samples": 400, "batch_size": 10, "rule": lu.rules.SGD(0.1), "progress": False, **options}
    return lu.train(task, method or lu.SGD(), **told)


# -- frozen weights that the model writes itself -----------------------------------------------------------------------
class Student(nn.Module):
    """Its teacher is a frozen mean of it over time."""

    def __init__(self, by_assignment=False):
        super().__init__()
        self.layer, self.teacher = nn.Linear(6, 3), nn.Linear(6, 3).requires_grad_(False)
        self.large = nn.Linear(200, 200).requires_grad_(False)  # never changes
        self.by_assignment = by_assignment

    def forward(self, x):
        if self.training:
            for own, mean in zip(self.layer.parameters(), self.teacher.parameters()):
                if self.by_assignment:
                    mean.data = 0.9 * mean.data + 0.1 * own.data
                else:
                    mean.data.mul_(0.9).add_(own.data, alpha=0.1)
        return self.layer(x)


def distance(model):
    return (model.teacher.weight - model.layer.weight).norm().item()


@pytest.mark.parametrize("engine", ["threads", "virtual", "processes"])
def test_a_teacher_comes_back_with_its_student(engine):
    for by_assignment in (False, True):
        task = brought(partial(Student, by_assignment))
        assert distance(trained(task, engine=engine).model) < 0.5 < distance(task.model())
        both = trained(task, lu.LayUp(2), engine=engine, samples=4_000)  # enough for a worker that begins late
        assert distance(both.model) < 0.7


def test_a_run_goes_on_with_its_teacher_and_the_file_is_without_what_never_changes(tmp_path):
    file, task = tmp_path / "run.pt", brought(Student)
    options = {"engine": "virtual", "save": file, "save_every": 200}
    whole = trained(task, lu.LayUp(2), **{**options, "save": tmp_path / "whole.pt"})
    trained(task, lu.LayUp(2), **{**options, "samples": 200})
    assert file.stat().st_size < 40_000  # the large layer has 160,000 bytes
    again = lu.resume(file, task=task, samples=400)
    for name, weight in whole.model.state_dict().items():
        assert torch.equal(weight, again.model.state_dict()[name]), name


def test_runs_that_were_saved_without_their_frozen_weights_go_on(tmp_path):
    file, task = tmp_path / "run.pt", brought(Student)
    trained(task, save=file)
    state = checkpoint.read(file)
    frozen = [*task.model().teacher.parameters()]
    there = [piece for piece in state["memory"] if piece is not None]
    there = [p for p in there if not (isinstance(p, torch.Tensor) and p.shape in [f.shape for f in frozen])]
    checkpoint.write(file, {**state, "memory": there})
    run = lu.resume(file, task=task, samples=800)
    assert run.samples == 800 and distance(run.model) < 0.5


# -- random numbers, environment ---------------------------------------------------------------------------------------
def draws(module, batch):
    if module.training:
        with open(os.environ["DRAWN"], "a") as file:
            file.write(f"{random.random()} {np.random.rand()}\n")
    return cross_entropy(module, batch)


def test_workers_draw_different_numbers_and_see_the_environment_as_it_is(tmp_path, monkeypatch):
    found = []
    for name in ("first", "second"):  # the second run has the first one's forkserver
        monkeypatch.setenv("DRAWN", str(tmp_path / name))
        trained(brought(nn.Linear(6, 3), draws), lu.SyncSGD(2), samples=80, engine="processes")
        lines = (tmp_path / name).read_text().splitlines()[1:]  # the first is the check before the run
        found.append([line.split() for line in lines])
    for run in found:
        for column in zip(*run):
            assert len(set(column)) == len(column) == 8
    assert sorted(found[0]) == sorted(found[1])  # the seed decides


def told():
    return os.environ["TOLD"]


def test_launched_ranks_see_the_environment_as_it_is(monkeypatch):
    for word in ("first", "second"):
        monkeypatch.setenv("TOLD", word)
        assert lu.launch(told, 1) == [word]


def test_a_run_leaves_the_random_numbers_of_its_caller_alone(tmp_path, monkeypatch):
    monkeypatch.setenv("DRAWN", str(tmp_path / "drawn"))
    for _ in range(2):
        random.seed(1)
        np.random.seed(1)
        trained(brought(nn.Linear(6, 3), draws), samples=20, engine="virtual")
        assert random.random() == random.Random(1).random()
        assert np.random.rand() == np.random.RandomState(1).rand()
    lines = Path(os.environ["DRAWN"]).read_text().splitlines()
    assert lines[: len(lines) // 2] == lines[len(lines) // 2 :]


# -- many tensors ------------------------------------------------------------------------------------------------------
def test_a_parcel_brings_tensors_as_they_are():
    base = torch.randn(5, 4)
    layer = nn.Linear(4, 4).requires_grad_(False)
    layer.same, layer.scale = layer.weight, nn.Parameter(torch.randn(3, dtype=torch.complex64))
    many = [torch.full((k % 3,), k, dtype=torch.int16) for k in range(300)]
    what = {
        "views": [base, base.t(), base[1:3]],
        "layer": layer,
        "many": many,
        "bytes": b"x",
        "one": torch.tensor(True),
    }
    brought = pickle.loads(ForkingPickler.dumps(Parcel(what))).open()
    for name, weight in layer.state_dict().items():
        assert torch.equal(brought["layer"].state_dict()[name], weight)
    assert brought["layer"].same is brought["layer"].weight and not brought["layer"].weight.requires_grad
    assert isinstance(brought["layer"].scale, nn.Parameter) and brought["layer"].scale.requires_grad
    assert all(torch.equal(a, b) and a.dtype == b.dtype for a, b in zip(brought["many"], many, strict=True))
    first, turned, part = brought["views"]
    first += 1  # all three are one memory, as before
    assert torch.equal(turned, first.t()) and turned.stride() == base.t().stride() and torch.equal(part, first[1:3])
    assert brought["one"] and brought["bytes"] == b"x"


class Texts(torch.utils.data.Dataset):
    """Keeps its rows as a list of tensors."""

    def __init__(self):
        self.rows = list(X)

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index], Y[index]


def test_processes_take_models_and_data_of_many_tensors():
    deep = nn.Sequential(*(nn.Linear(6, 6) for _ in range(150)), nn.Linear(6, 3))
    run = trained(brought(deep, rows=Texts()), lu.LayUp(2), samples=40, engine="processes")
    assert run.samples == 40


# -- layers used now and then ------------------------------------------------------------------------------------------
class Sometimes(nn.Module):
    """One layer is for some batches only, another one for none."""

    def __init__(self):
        super().__init__()
        self.first, self.some, self.last, self.spare = (nn.Linear(6, n) for n in (6, 6, 3, 3))

    def forward(self, x):
        h = self.first(x).relu()
        return self.last(h + self.some(h) if x[0, 0] > 0 else h)

    def step(self, batch):
        return cross_entropy(self, batch)


def by_step(module, batch):
    return module.step(batch)


@pytest.mark.parametrize("method", [lu.SyncSGD(2), lu.DDP(2)])
def test_synchronous_workers_need_not_use_the_same_layers(method):
    rule = lu.rules.SGD(0.1, weight_decay=0.01)
    expected = trained(brought(Sometimes), lu.SyncSGD(2), samples=200, rule=rule).model
    run = trained(brought(Sometimes, by_step), method, samples=200, rule=rule, engine="processes")
    for name, weight in expected.state_dict().items():
        torch.testing.assert_close(run.model.state_dict()[name], weight, rtol=1e-4, atol=1e-5)


# -- ranks -------------------------------------------------------------------------------------------------------------
def on_a_rank(folder):
    """What torchrun would start: a teacher, random numbers, and layers that only some batches use."""
    rank = os.environ["RANK"]
    os.environ["DRAWN"] = f"{folder}/{rank}"
    student = trained(brought(Student), lu.LayUp(2), engine="torchrun").model
    dropout = nn.Sequential(nn.Linear(6, 6), nn.Dropout(), nn.Linear(6, 3))
    trained(brought(dropout, draws), lu.SyncSGD(2), samples=80, engine="torchrun")
    some = trained(brought(Sometimes, by_step), lu.SyncSGD(2), samples=200, engine="torchrun").model
    return distance(student), some.state_dict()


def test_ranks_do_what_threads_do(tmp_path):
    (first, some), (second, _) = lu.launch(on_a_rank, 2, str(tmp_path))
    assert first == second < 0.7
    expected = trained(brought(Sometimes), lu.SyncSGD(2), samples=200).model.state_dict()
    for name, weight in expected.items():
        torch.testing.assert_close(some[name], weight, rtol=1e-4, atol=1e-5)
    drawn = [(tmp_path / rank).read_text().splitlines()[1:] for rank in "01"]
    assert len({*drawn[0], *drawn[1]}) == 8
