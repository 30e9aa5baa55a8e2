"""The datasets and loader options that people have work in loading processes."""

import multiprocessing
import os
import pickle
import random
import socket
import sys
import threading
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import pytest
import torch
from common import slow_case
from torch import nn
from torch.utils.data import DataLoader, Dataset, TensorDataset, default_collate, get_worker_info

import minilayup as lu
from minilayup.errors import DataError
from minilayup.loading.start import load_in_processes

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="Other systems do not fork.")

X = torch.randn(48, 3, generator=torch.Generator().manual_seed(0))
Y = X.sum(1, keepdim=True)
MODEL = nn.Linear(3, 1)


def loss(model, batch):
    return (model(batch[0]) - batch[1]).square().mean()


class Pairs(Dataset):
    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return X[index], Y[index]


def train(dataset, method=None, loss=loss, engine="threads", task_class=lu.Task, **options):
    loader = DataLoader(dataset, 4, **{"num_workers": 2, **options})
    return lu.train(
        task_class(MODEL, loader, loader, loss), method or lu.SGD(), epochs=1, engine=engine, progress=False
    )


def check_equals_tensors(result, method=None):
    expected = train(TensorDataset(X, Y), method, num_workers=0)
    assert torch.equal(result.model.weight, expected.model.weight)
    assert [point.score for point in result.points] == [point.score for point in expected.points]


@pytest.mark.ci_cases("None-*", "fork-processes")
@pytest.mark.parametrize(
    "context, engine",
    [
        (None, "threads"),
        slow_case(None, "processes"),
        slow_case("fork", "processes"),
        slow_case("spawn", "processes"),
    ],
)
def test_classes_and_lambdas_that_cannot_be_imported(context, engine):
    class Batch(NamedTuple):
        x: torch.Tensor
        y: torch.Tensor

        def describe(self):
            return self.x.shape

    class Local(Dataset):
        def __init__(self):
            self.x = X / 2
            self.transform = lambda x: 2 * x

        def __len__(self):
            return len(self.x)

        def __getitem__(self, index):
            assert get_worker_info().dataset is self
            return self.transform(self.x[index]), Y[index]

    def check_class(model, batch):
        assert type(batch) is Batch
        return loss(model, batch)

    dataset = Local()
    method = Batch.describe
    options = {"multiprocessing_context": context, "collate_fn": lambda items: Batch(*default_collate(items))}
    check_equals_tensors(train(dataset, None, check_class, engine, num_workers=1, **options))
    assert Batch.describe is method  # A copy would keep the global variables of the loading process.


@pytest.mark.parametrize("context, is_forked", [("fork", True), ("forkserver", False), (None, False)])
def test_multiprocessing_context_is_used(context, is_forked):
    rows = lu.data.Rows(DataLoader(Pairs(), num_workers=1, multiprocessing_context=context))
    with load_in_processes(rows, seed=0) as rows:
        [parent] = rows._map(get_parent, [torch.arange(1)])
    assert (parent == os.getpid()) == is_forked


def get_parent(rows, indices):
    return os.getppid()


@pytest.mark.slow
def test_windows_starts_processes_without_the_modules_of_unix(monkeypatch):
    monkeypatch.setitem(sys.modules, "fcntl", None)
    monkeypatch.setattr(multiprocessing, "get_all_start_methods", lambda: ["spawn"])
    monkeypatch.setattr(multiprocessing, "get_start_method", lambda allow_none: None)
    with load_in_processes(lu.data.Rows(DataLoader(Pairs(), num_workers=1)), seed=0) as rows:
        assert rows._prefetcher.processes.options.start_method == "spawn"
        assert torch.equal(rows.batch(torch.arange(4))[0], X[:4])


class Tokens(Pairs):
    def __init__(self, texts):
        self.texts = [{"ids": list(range(1000, 1100)), "text": str(index)} for index in range(texts)]


@pytest.mark.ci_cases("threads-*", "processes-0-None")
@pytest.mark.parametrize(
    "engine, num_workers, context", [("threads", 1, None), ("threads", 1, "fork"), slow_case("processes", 0, None)]
)
def test_no_python_code_runs_per_number_or_string(engine, num_workers, context):
    def count_calls(texts):
        calls = 0

        def count(frame, event, argument):
            nonlocal calls
            calls += event == "call" and isinstance(frame.f_locals.get("self"), pickle.Pickler)

        loader = DataLoader(Tokens(texts), 4, num_workers=num_workers, multiprocessing_context=context)
        task = lu.Task(MODEL, loader, (X, Y), loss)
        sys.setprofile(count)
        try:
            lu.train(task, lu.SGD(), epochs=1, engine=engine, on_evaluation=slice, evaluate_every=24, progress=False)
        finally:
            sys.setprofile(None)
        return calls

    count_calls(1)
    assert 0 < count_calls(2000) < count_calls(1) + 1000


class Connected(Pairs):
    """A dataset that opens a connection on first use, after which it cannot be pickled."""

    connection = None

    def __getitem__(self, index):
        self.connection = self.connection or threading.Lock()
        return super().__getitem__(index)


@pytest.mark.sampled
@pytest.mark.parametrize("is_cached", [False, True])
def test_the_caller_never_reads_a_sample(is_cached, tmp_path):
    dataset = Connected()
    loader = DataLoader(dataset, 4, num_workers=1)
    options = {"epochs": 1, "seeds": 1, "lr": 0.1, "cache": tmp_path if is_cached else None, "progress": False}
    lu.compare(lu.Task(MODEL, loader, loader, loss), [lu.SGD(), lu.Hogwild(2)], **options)
    assert dataset.connection is None


@linux_only
def test_dataset_that_cannot_be_pickled_is_an_error_unless_the_processes_fork():
    dataset = Connected()
    dataset[0]
    with pytest.raises(DataError, match=r"could not start.*cannot pickle.*lock.*first use.*fork") as caught:
        train(dataset)
    assert isinstance(caught.value.__cause__, TypeError)
    check_equals_tensors(train(dataset, multiprocessing_context="fork"))


class Fragile(Pairs):
    def __reduce__(self):
        return int, ("no dataset",)


def test_error_while_unpickling_arrives_with_its_traceback():
    with pytest.raises(DataError, match=r"(?s)could not start \(ValueError.*no dataset.*Traceback"):
        train(Fragile())


class Counting(Pairs):
    def __init__(self, context):
        self.count = context.Value("i")
        self.latest = context.RawArray("i", 1)
        self.has_started = context.Event()
        self.socket, self.peer = socket.socketpair()

    def __getitem__(self, index):
        self.has_started.set()
        self.latest[0] = index
        self.socket.send(b"x")
        with self.count:
            self.count.value += 1
        return index


@pytest.mark.parametrize("context", [None, "fork"])
def test_dataset_may_hold_objects_of_multiprocessing(context):
    dataset = Counting(multiprocessing.get_context("forkserver"))
    loader = DataLoader(dataset, num_workers=2, multiprocessing_context=context)
    with dataset.socket, dataset.peer, load_in_processes(lu.data.Rows(loader), seed=0) as rows:
        rows.batch(torch.arange(5))
        assert dataset.peer.recv(8) == b"xxxxx"
    assert (dataset.count.value, dataset.latest[0], dataset.has_started.is_set()) == (5, 4, True)


class OwnGenerator(Pairs):
    def __getitem__(self, index):
        return X[index] + self.generator.random(), Y[index]


def test_dataset_with_its_own_generator_is_reproducible_on_the_virtual_clock():
    def seed_generator(worker_id):
        get_worker_info().dataset.generator = np.random.default_rng(torch.initial_seed())

    first, second = (train(OwnGenerator(), lu.LayUp(3), engine="virtual", worker_init_fn=seed_generator) for _ in "12")
    assert torch.equal(first.model.weight, second.model.weight)


class ManyGenerators(Pairs):
    def __init__(self):
        self.image, self.mask, self.other = (np.random.default_rng(seed) for seed in (0, 0, 1))
        self.legacy = np.random.RandomState()
        self.python = random.Random()
        self.torch = torch.Generator()

    def __getitem__(self, index):
        draws = [each.random() for each in (self.image, self.mask, self.other, self.legacy, self.python)]
        return torch.tensor([*draws, torch.rand((), generator=self.torch)])


@pytest.mark.parametrize("context", [None, "fork"])
def test_generators_that_a_dataset_holds_are_seeded_for_each_batch(context):
    def draw(num_workers):
        loader = DataLoader(ManyGenerators(), num_workers=num_workers, multiprocessing_context=context)
        with load_in_processes(lu.data.Rows(loader), seed=0) as rows:
            return torch.cat(list(rows._batches(torch.arange(6).split(1))))

    draws = draw(2)
    assert torch.equal(draws[:, 0], draws[:, 1])
    assert len(draws[:, 1:].unique()) == draws[:, 1:].numel()
    assert torch.equal(draws, draw(1))


def test_subclass_of_task_gets_new_random_numbers_in_each_batch():
    draws = []

    class Direct(lu.Task):
        def batch(self, rows, device, seed, index):
            draws.append(self.train.batch_on(rows, device)[0, 0].item())
            return X[rows], Y[rows]

    task = Direct(MODEL, DataLoader(ManyGenerators(), 4, num_workers=1), (X, Y), loss)
    lu.train(task, lu.SGD(), epochs=1, progress=False)
    assert len(set(draws[-12:])) == 12


def test_batches_arrive_intact():
    tensors = []

    def collate(indices):
        if not tensors:  # The tensors of the parent would be in shared memory already.
            tensors.extend([torch.zeros(2**16), torch.arange(2.0**20)])
        buffer, whole = tensors
        tagged = torch.tensor(1j).conj()
        tagged.source = "camera"
        return buffer.fill_(indices[0]), whole[indices[0] :][:2], tagged, torch.tensor(indices, dtype=torch.uint16)

    rows = lu.data.Rows(DataLoader(range(4), num_workers=1, collate_fn=collate))
    with load_in_processes(rows, seed=2**70) as rows:
        batches = list(rows._batches(torch.arange(4).split(1)))
    for index, (reused, part, tagged, tokens) in enumerate(batches):
        assert (tokens.tolist(), tokens.dtype) == ([index], torch.uint16)
        assert reused.unique().tolist() == [index]
        assert (part.tolist(), part.untyped_storage().nbytes()) == ([index, index + 1], 8)
        assert (tagged.item(), tagged.source) == (-1j, "camera")


def test_batch_may_have_a_local_class_with_slots():
    @dataclass(slots=True)
    class Batch:
        indices: list

    with load_in_processes(lu.data.Rows(DataLoader(range(4), num_workers=1, collate_fn=Batch)), seed=0) as rows:
        assert rows.batch(torch.arange(2)) == Batch([0, 1])


def test_subclass_of_task_still_loads_its_own_batches():
    class Shifted(lu.Task):
        def batch(self, rows, device, seed, index):
            return super().batch((rows + 1) % len(X), device, seed, index)

    shifted, expected = (train(Pairs(), task_class=Shifted, num_workers=count) for count in (2, 0))
    assert torch.equal(shifted.model.weight, expected.model.weight)
    assert not torch.equal(shifted.model.weight, train(Pairs()).model.weight)


def test_augment_applies_to_batches_from_loading_processes():
    def run(count):
        loader = DataLoader(Pairs(), 4, num_workers=count)
        task = lu.Task(MODEL, loader, (X, Y), loss, augment=lambda batch, seed, index: (batch[0] + index / 9, batch[1]))
        return lu.train(task, lu.SGD(), epochs=1, progress=False).model.weight

    assert torch.equal(run(2), run(0))


def test_tensor_dataset_starts_no_process():
    rows = lu.data.Rows(DataLoader(TensorDataset(X, Y), num_workers=2))
    with load_in_processes(rows, seed=0) as started:
        assert started is rows
