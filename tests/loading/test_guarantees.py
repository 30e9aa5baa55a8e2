"""Loading ahead changes no guarantee, on any engine."""

from collections import defaultdict

import pytest
import torch
from loading_cases import BATCH_SIZE, SAMPLES, make_task, read_log, train

import minilayup as lu
from minilayup.data import Stream
from minilayup.loading.prefetcher import Prefetcher
from minilayup.loading.start import load_in_processes

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")


def on(engine, *values):
    return pytest.param(engine, *values, marks=[] if engine in ("threads", "virtual") else pytest.mark.slow)


ENGINES = [on(engine) for engine in ("virtual", "threads", "processes", "torchrun")]


@pytest.fixture
def log(tmp_path):
    return tmp_path / "log"


def check(reports):
    for report in reports:
        assert "error" not in report, report["traceback"]
        assert report["leaks"] == []
    return reports[0]


def list_indices(batches):
    return sorted(index for batch in batches for index in batch["index"])


@pytest.mark.ci_cases("virtual-*", "threads-*", "processes-LayUp", "processes-DDP", "torchrun-SyncSGD")
@pytest.mark.sampled
@pytest.mark.parametrize(
    "engine, method",
    [
        *(on(engine, method) for engine in ("virtual", "threads") for method in ("LayUp", "PDASGD", "LocalSGD")),
        *(on("processes", method) for method in ("LayUp", "Hogwild", "PDASGD", "LocalSGD", "DDP")),
        *(on("torchrun", method) for method in ("SyncSGD", "DDP")),
    ],
)
def test_each_epoch_visits_each_sample_once_across_checkpoints(engine, method, log, tmp_path):
    options = {"epochs": 2, "save": str(tmp_path / "run.pt"), "save_every": 64 if method == "LocalSGD" else 48}
    reports = train(engine, method, {"log": log}, **options)
    assert check(reports)["samples"] == 2 * SAMPLES
    batches = read_log(log)
    assert list_indices(batches) == sorted([*range(SAMPLES)] * 2)
    assert len({pid for batch in batches for pid in batch["loader"]}) == 2 * len(reports)  # They start only once.

    noise = [value for batch in batches for sample in batch["noise"] for value in sample]
    assert len(set(noise)) == len(noise)  # It differs between libraries, samples, batches and epochs.


@pytest.mark.parametrize("engine", ENGINES)
def test_batch_depends_only_on_the_seed_and_its_index(engine, tmp_path):
    def get_noise(name, *arguments, num_workers, **options):
        check(train(*arguments, {"log": tmp_path / name, "num_workers": num_workers}, **options))
        return {tuple(batch["index"]): batch["noise"] for batch in read_log(tmp_path / name)}

    expected = get_noise("reference", "virtual", "SGD", num_workers=1, epochs=3)
    order = Stream(SAMPLES, BATCH_SIZE, seed=0)
    assert list(expected) == [tuple(order.rows(k).tolist()) for k in range(3 * SAMPLES // BATCH_SIZE)]
    assert get_noise("other", engine, "LayUp", num_workers=3).items() <= expected.items()


def test_another_seed_gives_other_augmentation_of_the_same_samples(tmp_path):
    for seed in (0, 1):
        check(train("virtual", "SGD", {"log": tmp_path / str(seed)}, seed=seed, shuffle=False))
    for first, second in zip(read_log(tmp_path / "0"), read_log(tmp_path / "1"), strict=True):
        assert first["index"] == second["index"]
        assert first["noise"] != second["noise"]


@pytest.mark.parametrize("engine", ENGINES)
def test_faster_worker_takes_the_batches_that_were_loaded_ahead(engine, log):
    is_real = engine != "virtual"
    options = {"evaluate_every": 10 * SAMPLES} if is_real else {"slow": {0: 100.0}}
    check(train(engine, "LayUp", {"log": log, "straggles": is_real}, **options))
    workers = [batch["worker"] for batch in read_log(log)]
    assert max(map(workers.count, workers)) >= SAMPLES // BATCH_SIZE - 2


@pytest.mark.parametrize("engine", ENGINES)
def test_non_iid_workers_train_on_their_own_shards(engine, log):
    check(train(engine, "SyncSGD", {"log": log, "skew": 1.0}))
    by_worker = defaultdict(list)
    for batch in read_log(log):
        by_worker[batch["worker"]].append(batch)
    assert sorted(map(list_indices, by_worker.values())) == [[*range(0, SAMPLES, 2)], [*range(1, SAMPLES, 2)]]


@pytest.mark.parametrize(
    "engine, method, skew",
    [on("virtual", lu.LayUp(3), 0.0), on("virtual", lu.LayUp(2), 1.0), on("threads", lu.SGD(), 0.0)]
    + [on("processes", lu.SyncSGD(2), 0.0)],
    ids=str,
)
def test_resumed_run_equals_the_uninterrupted_one(engine, method, skew, log, tmp_path):
    task = make_task(log, skew=skew)
    options = {"engine": engine, "evaluate_every": 24, "progress": False}
    whole = lu.train(task, method, samples=96, save=tmp_path / "whole.pt", save_every=48, **options)
    lu.train(task, method, samples=48, save=tmp_path / "half.pt", **options)
    resumed = lu.resume(tmp_path / "half.pt", task=task, samples=96, progress=False)
    assert torch.equal(resumed.model.weight, whole.model.weight)
    assert resumed.score == whole.score


def test_one_worker_equals_a_plain_loop_over_the_same_batches(log):
    task = make_task(log, padding=2**13)  # So large a tensor travels through shared memory.
    model = task.model()
    result = lu.train(lu.Task(model, task.train, task.test, task.loss), lu.SGD(), epochs=1, lr=0.1, progress=False)

    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for batch in read_log(log):
        optimizer.zero_grad()
        (model(torch.tensor(batch["noise"]))[:, 0] - torch.tensor(batch["index"]) % 2).square().mean().backward()
        optimizer.step()
    assert torch.equal(result.model.weight, model.weight)


@pytest.mark.slow
def test_each_worker_process_gets_at_least_one_loading_process(log):
    check(train("processes", "LayUp", {"log": log, "num_workers": 1, "padding": 2**13}))
    assert len({pid for batch in read_log(log) for pid in batch["loader"]}) == 2


def test_batches_taken_out_of_order_are_not_loaded_again(log):
    with load_in_processes(make_task(log).train, seed=0) as rows:
        prefetcher = rows._prefetcher
        prefetcher.follow([Stream(SAMPLES, BATCH_SIZE, seed=0)], workers=2, is_forwarded=False)
        for position in (1, 0, 3, 2):
            prefetcher.take(0, position, 1, check=bool)
        assert sorted(prefetcher._pending) == [(0, 4), (0, 5), (0, 6), (0, 7)]


@pytest.mark.parametrize("skew", [0.0, 1.0])
def test_first_batches_are_ready_when_a_resumed_run_starts(skew, log, tmp_path, monkeypatch):
    were_ready = []
    take = Prefetcher.take

    def record(self, shard, position, *arguments):
        were_ready.append((shard, position) in self._pending and self._pending[shard, position].done())
        return take(self, shard, position, *arguments)

    task = make_task(log, skew=skew)
    lu.train(task, lu.SyncSGD(2), samples=16, engine="virtual", save=tmp_path / "run.pt", progress=False)
    monkeypatch.setattr(Prefetcher, "take", record)
    lu.resume(tmp_path / "run.pt", task=task, samples=24, progress=False)
    assert were_ready == [True, True]
