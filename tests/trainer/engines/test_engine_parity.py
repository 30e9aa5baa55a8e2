"""Models, losses and datasets behave the same on every engine."""

import os
import random
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import minilayup as lu
from minilayup.trainer.checkpoint import file as checkpoint

GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(240, 6, generator=GENERATOR)
Y = (X @ torch.randn(6, 3, generator=GENERATOR)).argmax(1)


def cross_entropy(module, batch):
    return F.cross_entropy(module(batch[0]), batch[1])


def make_task(model, loss=cross_entropy, train_data=(X, Y)):
    return lu.Task(model, train_data, (X, Y), loss)


def train(task, method=None, **options):
    options = {"samples": 400, "batch_size": 10, "rule": lu.rules.SGD(0.1), "progress": False, **options}
    return lu.train(task, method or lu.SGD(), **{"evaluate_every": 200} | options)


# -- frozen weights that the model updates itself ----------------------------------------------------------------------
class Student(nn.Module):
    """A layer with a frozen teacher that tracks its exponential moving average, and a frozen count of its batches."""

    def __init__(self, by_assignment=False):
        super().__init__()
        self.layer = nn.Linear(6, 3)
        self.teacher = nn.Linear(6, 3).requires_grad_(False)
        self.large = nn.Linear(200, 200).requires_grad_(False)  # never changes
        self.batches = nn.Parameter(torch.zeros(()), requires_grad=False)
        self.by_assignment = by_assignment

    def forward(self, x):
        if self.training:
            for parameter, average in zip(self.layer.parameters(), self.teacher.parameters()):
                if self.by_assignment:
                    average.data = 0.9 * average.data + 0.1 * parameter.data
                else:
                    average.data.mul_(0.9).add_(parameter.data, alpha=0.1)
            if self.by_assignment:
                self.batches.data = self.batches.data + 1
            else:
                self.batches.data.add_(1)
        return self.layer(x)


def teacher_distance(model):
    return (model.teacher.weight - model.layer.weight).norm().item()


def count_batches_of_worker_0(result):
    return len({event.batch for event in result.trace.events() if event.worker == 0 and event.kind == "forward"})


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["threads", "virtual", "processes"])
def test_result_includes_updates_to_frozen_weights(engine):
    for by_assignment in (False, True):
        task = make_task(partial(Student, by_assignment))
        assert teacher_distance(train(task, engine=engine).model) < 0.5 < teacher_distance(task.model())
        layup = train(task, lu.LayUp(2), engine=engine, samples=4_000)
        assert layup.model.batches == count_batches_of_worker_0(layup)
        if engine == "virtual":  # On the real clock, the teacher of a worker that gets few batches lags behind.
            assert teacher_distance(layup.model) < 0.7


def test_checkpoint_keeps_changed_frozen_weights_and_omits_constant_ones(tmp_path):
    file = tmp_path / "result.pt"
    task = make_task(Student)
    options = {"engine": "virtual", "save": file, "save_every": 200, "trace": False}
    uninterrupted = train(task, lu.LayUp(2), **{**options, "save": tmp_path / "uninterrupted.pt"})
    train(task, lu.LayUp(2), **{**options, "samples": 200})
    assert file.stat().st_size < 40_000  # the large layer has 160,000 bytes
    resumed = lu.resume(file, task=task, samples=400)
    for name, weight in uninterrupted.model.state_dict().items():
        assert torch.equal(weight, resumed.model.state_dict()[name]), name


def test_checkpoint_without_frozen_weights_resumes(tmp_path):
    file = tmp_path / "result.pt"
    task = make_task(Student)
    train(task, save=file)
    state = checkpoint.read(file)
    frozen_shapes = [parameter.shape for parameter in task.model().parameters() if not parameter.requires_grad]
    buffers = [buffer for buffer in state["memory"] if buffer is not None]
    buffers = [buffer for buffer in buffers if getattr(buffer, "shape", None) not in frozen_shapes]
    checkpoint.write(file, {**state, "memory": buffers})

    result = lu.resume(file, task=task, samples=800)
    assert result.samples == 800
    assert teacher_distance(result.model) < 0.5


# -- RNG state and environment variables -------------------------------------------------------------------------------
def log_random_draws(module, batch):
    if module.training:
        with open(os.environ["DRAW_LOG"], "a") as file:
            file.write(f"{random.random()} {np.random.rand()}\n")
    return cross_entropy(module, batch)


def test_workers_have_distinct_seeded_rngs_and_the_current_environment(tmp_path, monkeypatch):
    draws = []
    for name in ("first", "second"):  # the forkserver outlives the first of these
        monkeypatch.setenv("DRAW_LOG", str(tmp_path / name))
        train(make_task(nn.Linear(6, 3), log_random_draws), lu.SyncSGD(2), samples=80, engine="processes")
        lines = (tmp_path / name).read_text().splitlines()[1:]  # skip the preflight check
        draws.append([line.split() for line in lines])
    for draws_of_run in draws:
        for column in zip(*draws_of_run):
            assert len(set(column)) == len(column) == 8
    assert sorted(draws[0]) == sorted(draws[1])  # both use the same seed


def read_variable():
    return os.environ["TEST_VARIABLE"]


def test_launched_ranks_see_the_current_environment(monkeypatch):
    for value in ("first", "second"):
        monkeypatch.setenv("TEST_VARIABLE", value)
        assert lu.launch(read_variable, 1) == [value]


def test_training_restores_the_global_rng_states(tmp_path, monkeypatch):
    monkeypatch.setenv("DRAW_LOG", str(tmp_path / "draws"))
    for _ in range(2):
        random.seed(1)
        np.random.seed(1)
        train(make_task(nn.Linear(6, 3), log_random_draws), samples=20, engine="virtual")
        assert random.random() == random.Random(1).random()
        assert np.random.rand() == np.random.RandomState(1).rand()
    lines = Path(os.environ["DRAW_LOG"]).read_text().splitlines()
    assert lines[: len(lines) // 2] == lines[len(lines) // 2 :]


# -- many tensors ------------------------------------------------------------------------------------------------------
class TensorList(torch.utils.data.Dataset):
    """A dataset that stores its samples as a list of tensors."""

    def __init__(self):
        self.samples = list(X)

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        return self.samples[index], Y[index]


@pytest.mark.slow
def test_processes_accept_models_and_datasets_with_hundreds_of_tensors():
    deep = nn.Sequential(*(nn.Linear(6, 6) for _ in range(150)), nn.Linear(6, 3))
    result = train(make_task(deep, train_data=TensorList()), lu.LayUp(2), samples=40, engine="processes")
    assert result.samples == 40


# -- conditionally used layers -----------------------------------------------------------------------------------------
class ConditionalModel(nn.Module):
    """A model with one layer that only some batches use and one that is never used."""

    def __init__(self):
        super().__init__()
        self.first = nn.Linear(6, 6)
        self.optional = nn.Linear(6, 6)
        self.last = nn.Linear(6, 3)
        self.unused = nn.Linear(6, 3)

    def forward(self, x):
        h = self.first(x).relu()
        return self.last(h + self.optional(h) if x[0, 0] > 0 else h)

    def step(self, batch):
        return cross_entropy(self, batch)


def call_step(module, batch):
    return module.step(batch)


@pytest.mark.sampled
@pytest.mark.parametrize("method", [lu.SyncSGD(2), lu.DDP(2)])
def test_synchronous_workers_may_use_different_layers(method):
    rule = lu.rules.SGD(0.1, weight_decay=0.01)
    expected = train(make_task(ConditionalModel), lu.SyncSGD(2), samples=200, rule=rule).model
    result = train(make_task(ConditionalModel, call_step), method, samples=200, rule=rule, engine="processes")
    for name, weight in expected.state_dict().items():
        torch.testing.assert_close(result.model.state_dict()[name], weight, rtol=1e-4, atol=1e-5)


# -- ranks -------------------------------------------------------------------------------------------------------------
def train_on_rank(folder):
    """Train the teacher, RNG and conditional-layer cases as one rank of a torchrun job."""
    rank = os.environ["RANK"]
    os.environ["DRAW_LOG"] = f"{folder}/{rank}"
    student = train(make_task(Student), lu.LayUp(2), engine="torchrun")
    if rank == "0":  # Only the leader's trace has the events of all ranks.
        assert student.model.batches == count_batches_of_worker_0(student)
    dropout = nn.Sequential(nn.Linear(6, 6), nn.Dropout(), nn.Linear(6, 3))
    train(make_task(dropout, log_random_draws), lu.SyncSGD(2), samples=80, engine="torchrun")
    conditional = train(make_task(ConditionalModel, call_step), lu.SyncSGD(2), samples=200, engine="torchrun").model
    return teacher_distance(student.model), conditional.state_dict()


@pytest.mark.slow
def test_torchrun_engine_matches_threads(tmp_path):
    (distance_0, state), (distance_1, _) = lu.launch(train_on_rank, 2, str(tmp_path))
    assert distance_0 == distance_1
    expected = train(make_task(ConditionalModel), lu.SyncSGD(2), samples=200).model.state_dict()
    for name, weight in expected.items():
        torch.testing.assert_close(state[name], weight, rtol=1e-4, atol=1e-5)
    draws = [(tmp_path / rank).read_text().splitlines()[1:] for rank in "01"]
    assert len({*draws[0], *draws[1]}) == 8
