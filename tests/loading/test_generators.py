"""Without loading processes, a dataset's own generator does not repeat its numbers either."""

import json
import random
import threading
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from ranks import outcome
from torch import nn
from torch.utils.data import DataLoader, Dataset

import minilayup as lu
from minilayup.data.generators import Survey
from tests.loading.test_guarantees import on


class Simulated(Dataset):
    def __init__(self, seed=0):
        self.numpy = np.random.default_rng(seed)
        self.python = random.Random(seed)
        self.torch = torch.Generator().manual_seed(seed)

    def __len__(self):
        return 16

    def __getitem__(self, index):
        draws = [self.numpy.random(), self.python.random(), torch.rand((), generator=self.torch, dtype=torch.float64)]
        return torch.tensor(draws, dtype=torch.float64)


RNG = np.random.default_rng(0)


class FromModule(Simulated):
    def __getitem__(self, index):
        return torch.from_numpy(RNG.random(3))


def record(log, model, batch):
    if threading.current_thread() is not threading.main_thread():
        with open(log, "a") as file:
            file.write("".join(f"{value}\n" for value in batch.flatten().tolist()))
    return model(batch.float()).square().mean()


def train(engine, log, options, dataset=None):
    task = lu.Task(
        partial(nn.Linear, 3, 1), DataLoader(dataset or Simulated(), 4), torch.ones(4, 3), partial(record, log)
    )
    lu.train(task, lu.SyncSGD(2), engine=engine, evaluate_every=8, progress=False, **options)


def main(*arguments):
    train(*arguments)
    print(json.dumps({}))


def count_distinct(log):
    return len(set(Path(log).read_text().split()))


@pytest.mark.parametrize("engine", [on(engine) for engine in ("virtual", "threads", "processes", "torchrun")])
def test_numbers_differ_between_workers_and_after_checkpoints(engine, tmp_path):
    log = str(tmp_path / "log")
    for epochs in (2, 3):  # The second call stands for a restarted job, which creates its dataset anew.
        options = {"epochs": epochs, "save": str(tmp_path / "run.pt"), "save_every": 16, "resume": True}
        if engine == "torchrun":
            assert [report["code"] for report in outcome(2, engine, log, options, script=__name__)] == [0, 0]
        else:
            train(engine, log, options)
    loader = DataLoader(Simulated(), 4)
    assert count_distinct(log) == len(torch.cat([batch for _ in range(3) for batch in loader]).unique()) == 3 * 48


@pytest.mark.slow
def test_numbers_differ_after_worker_processes_get_the_dataset_again(tmp_path):
    dataset = Simulated()
    options = {"epochs": 2, "on_evaluation": lambda point, model: setattr(dataset, "samples", point.samples)}
    train("processes", tmp_path / "log", options, dataset)
    assert count_distinct(tmp_path / "log") == 3 * 32


@pytest.mark.slow
def test_numbers_of_a_global_variable_differ_between_worker_processes(tmp_path):
    train("processes", tmp_path / "log", {"epochs": 2, "save": tmp_path / "run.pt", "save_every": 16}, FromModule())
    assert count_distinct(tmp_path / "log") == 3 * 32


@pytest.mark.slow
def test_datasets_own_seed_still_decides_the_numbers(tmp_path):
    for seed in (0, 1, 1):
        train("processes", tmp_path / "log", {"epochs": 1}, Simulated(seed))
    assert count_distinct(tmp_path / "log") == 2 * 3 * 16


def test_resumed_run_restores_the_generators(tmp_path):
    options = {"save": tmp_path / "run.pt", "resume": True}
    train("threads", tmp_path / "log", {"epochs": 1, **options})
    dataset = Simulated()
    train("threads", tmp_path / "log", {"epochs": 2, **options}, dataset)
    assert torch.equal(dataset[0], Simulated()[0])


def test_generators_are_found_behind_what_cannot_be_pickled(tmp_path):
    first, second = random.Random(), np.random.default_rng()
    with open(tmp_path / "data", "w") as file:
        parts = [file, threading.Lock(), iter(word for word in "ab"), random.SystemRandom(), np, len, Mock(spec=Path)]
        assert Survey([*parts, {"key": first}, lambda: second]).generators == [first, second.bit_generator]
