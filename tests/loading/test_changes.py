"""The changes that on_evaluation makes to a dataset take effect as in a plain loop, and restarts lose nothing."""

import copy
import os
import threading

import numpy as np
import pytest
import torch
from loading_cases import SAMPLES, list_resources, make_task, read_log
from torch.utils.data import DataLoader, Dataset, SubsetRandomSampler, TensorDataset, get_worker_info

import minilayup as lu
from minilayup.errors import DataError
from minilayup.loading import start
from minilayup.runtime.scheduling.clocks import RealClock
from tests.loading.test_datasets import MODEL, X, Y, loss
from tests.loading.test_guarantees import list_indices, on

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")

ENGINES = [on(engine) for engine in ("virtual", "threads", "processes")]


class Labeled(Dataset):
    def __init__(self):
        self.labels = Y.numpy().copy()

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return X[index], self.labels[index]


class Shared(Labeled):
    def __init__(self):
        self.labels = Y.clone()


def shift_labels(dataset):
    dataset.labels += 1


class Listed(Labeled):
    """A dataset with more tensors than processes can share one by one."""

    def __init__(self):
        self.parts = [[label.clone(), torch.zeros(9), torch.zeros(9), torch.zeros(9)] for label in Y]
        self.shift = torch.zeros(1).share_memory_()

    def __getitem__(self, index):
        return X[index], self.parts[index][0] + self.shift


def shift_each_label(dataset):
    for label, *_ in dataset.parts:
        label += 1


def replace_tensors(dataset):
    dataset.tensors = dataset.tensors[0], dataset.tensors[1] + 1


def train_plainly(loader, change):
    model = copy.deepcopy(MODEL)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scores = []
    for epoch in range(3):
        for batch in loader if epoch else ():
            optimizer.zero_grad()
            loss(model, batch).backward()
            optimizer.step()
        scores.append(np.mean([loss(model, batch).item() for batch in loader]))
        change(loader.dataset)
    return model, scores


def train(loader, change, engine="threads", method=None, **options):
    options = {"epochs": 2, "lr": 0.1, "evaluate_every": len(X), "engine": engine, "progress": False, **options}
    task = lu.Task(MODEL, loader, loader, loss)
    return lu.train(task, method or lu.SGD(), on_evaluation=lambda *_: change(loader.dataset), **options)


@pytest.mark.ci_cases("*-virtual", "*-threads", "no workers-*", "tensors-*", "listed-*")
@pytest.mark.sampled
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize(
    "make_dataset, change, options",
    [
        pytest.param(Labeled, shift_labels, {"num_workers": 2}, id="workers"),
        pytest.param(Labeled, shift_labels, {}, id="no workers"),
        pytest.param(lambda: TensorDataset(X, Y), replace_tensors, {}, id="tensors"),
        pytest.param(Listed, shift_each_label, {}, id="listed"),
    ],
)
def test_changes_take_effect_as_in_a_plain_loop(make_dataset, change, options, engine):
    model, scores = train_plainly(DataLoader(make_dataset(), 4, **options), change)
    result = train(DataLoader(make_dataset(), 4, **options), change, engine)
    assert torch.equal(result.model.weight, model.weight)
    assert [point.score for point in result.points] == pytest.approx(scores)
    assert not torch.equal(model.weight, train_plainly(DataLoader(make_dataset(), 4), id)[0].weight)


@pytest.mark.parametrize("engine", ENGINES[1:])
@pytest.mark.parametrize("num_workers", [0, 2])
def test_change_reaches_all_workers(engine, num_workers):
    model, _ = train_plainly(DataLoader(Labeled(), 8), shift_labels)
    result = train(DataLoader(Labeled(), 4, num_workers=num_workers), shift_labels, engine, lu.SyncSGD(2))
    torch.testing.assert_close(result.model.bias, model.bias)


@pytest.mark.parametrize("dataset_class, has_effect", [(Labeled, False), (Shared, True)])
def test_persistent_workers_see_only_changes_to_tensors(dataset_class, has_effect):
    def read_label(is_plain):
        loader = DataLoader(dataset_class(), 4, num_workers=1, persistent_workers=True)
        if is_plain:
            list(loader)
            shift_labels(loader.dataset)
            return next(iter(loader))[1][0]
        with start.load_in_processes(lu.data.Rows(loader), seed=0) as rows:
            shift_labels(loader.dataset)
            rows._refresh()
            return rows.batch(torch.arange(1))[1][0]

    assert read_label(is_plain=False) == read_label(is_plain=True) == Y[0] + has_effect


@pytest.mark.parametrize(
    "has_callback, is_persistent, starts", [(False, False, 2), (True, True, 2), (True, False, 6)], ids=str
)
def test_processes_restart_only_after_callbacks_and_while_the_clock_stands(
    has_callback, is_persistent, starts, monkeypatch
):
    clocks, were_stopped = [], []
    start_programs, start_processes = RealClock._start_programs, start._start

    def record_clock(clock, programs):
        clocks.append(clock)
        start_programs(clock, programs)

    def record_start(*arguments):
        has_ended = threading.current_thread() is threading.main_thread() and all(clock.ended for clock in clocks)
        were_stopped.append(has_ended or clocks[0].is_paused)
        return start_processes(*arguments)

    monkeypatch.setattr(RealClock, "_start_programs", record_clock)
    monkeypatch.setattr(start, "_start", record_start)
    loader = DataLoader(Labeled(), 4, num_workers=1, persistent_workers=is_persistent)
    options = {"evaluate_every": len(X), "on_evaluation": slice if has_callback else None}
    lu.train(lu.Task(MODEL, loader, loader, loss), lu.SGD(), epochs=2, progress=False, **options)
    assert were_stopped == [True] * starts


@pytest.mark.ci_cases("virtual-*", "threads-*", "processes-LayUp*")
@pytest.mark.sampled
@pytest.mark.parametrize(
    "engine, method",
    [on(engine, method) for engine in ("virtual", "threads", "processes") for method in (lu.LayUp(3), lu.PDASGD(2, 1))],
    ids=str,
)
def test_restarts_lose_no_batch_and_leave_nothing_behind(engine, method, tmp_path):
    before = list_resources()
    task = make_task(tmp_path / "log", padding=2**13)
    lu.train(task, method, epochs=1, engine=engine, evaluate_every=24, on_evaluation=slice, progress=False)
    batches = read_log(tmp_path / "log")
    assert list_indices(batches) == [*range(SAMPLES)]
    assert len({pid for batch in batches for pid in batch["loader"]}) > 3
    assert list_resources() <= before


def test_each_start_gives_its_processes_new_seeds(tmp_path):
    def log_seed(worker):
        (tmp_path / f"{os.getpid()}.seed").write_text(str(get_worker_info().seed))

    loader = DataLoader(Labeled(), 4, num_workers=1, worker_init_fn=log_seed)
    for epochs in (1, 2):
        train(loader, id, epochs=epochs, save=tmp_path / "run.pt", resume=True)
    seeds = [path.read_text() for path in tmp_path.glob("*.seed")]
    assert len(set(seeds)) == len(seeds) > 4


def test_shared_counter_stays_shared_among_many_tensors():
    loader = DataLoader(Listed(), 4, num_workers=1, persistent_workers=True)
    with start.load_in_processes(lu.data.Rows(loader), seed=0) as rows:
        loader.dataset.shift += 1
        assert rows.batch(torch.arange(1))[1] == Y[0] + 1


class Caching(Labeled):
    def __init__(self):
        super().__init__()
        self.seen = set()

    def __getitem__(self, index):
        is_cached = index in self.seen
        self.seen.add(index)
        return X[index], Y[index] + is_cached


@pytest.mark.slow
def test_worker_processes_keep_their_copy_of_an_unchanged_dataset():
    def train_with(callback):
        task = lu.Task(MODEL, DataLoader(Caching(), 4), (X, Y), loss)
        options = {"epochs": 2, "evaluate_every": len(X), "on_evaluation": callback, "progress": False}
        return lu.train(task, lu.SGD(), engine="processes", **options).model.bias

    assert torch.equal(train_with(slice), train_with(None))


def test_sampler_needs_no_length_of_the_dataset():
    class Endless(Dataset):
        def __getitem__(self, index):
            return X[index], Y[index]

    assert train(DataLoader(Endless(), 4, sampler=SubsetRandomSampler(range(48))), id).samples == 96


@pytest.mark.parametrize("num_workers", [0, 1])
def test_change_of_the_length_is_an_error(num_workers):
    loader = DataLoader(list(zip(X.numpy(), Y.numpy())), 4, num_workers=num_workers)
    with pytest.raises(lu.ArgumentError, match="length has changed from 48 to 47"):
        train(loader, list.pop)


def test_failed_restart_saves_the_run(tmp_path):
    def add_lock(dataset):
        dataset.lock = threading.Lock() if hasattr(dataset, "lock") else None

    with pytest.warns(UserWarning, match="Checkpoint saved after 48 samples"), pytest.raises(DataError, match="lock"):
        train(DataLoader(Labeled(), 4, num_workers=1), add_lock, save=tmp_path / "run.pt")
