"""Errors, killed loading processes and signals end a run cleanly, on any engine."""

import multiprocessing
import os
import resource
import signal
import time

import pytest
import torch
from forked import Forked
from loading_cases import SAMPLES, Noisy, initialize, list_resources, make_task, read_log, train
from torch.utils.data import DataLoader

import minilayup as lu
from minilayup.errors import DataError
from minilayup.host.children import is_running
from minilayup.loading import processes, start
from tests.loading.test_guarantees import ENGINES, check, list_indices, on

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")


@pytest.fixture
def log(tmp_path):
    return tmp_path / "log"


def get_traceback(reports):
    for report in reports:
        assert report.get("leaks", []) == [], report
    return "".join(report.get("traceback", "") for report in reports)


@pytest.mark.ci_cases("virtual", "threads", "processes")
@pytest.mark.parametrize("engine", ENGINES)
def test_error_in_the_dataset_arrives_with_its_traceback(engine, log):
    text = get_traceback(train(engine, "SyncSGD", {"log": log, "fault": "exception"}))
    assert "OSError: image file is truncated" in text
    assert "in __getitem__" in text


def test_error_in_a_batch_that_is_only_loaded_ahead_is_not_raised(log):
    options = {"epochs": None, "samples": 40, "shuffle": False}
    assert check(train("virtual", "SGD", {"log": log, "fault": "exception"}, **options))["samples"] == 40


@pytest.mark.ci_cases("virtual", "threads", "processes")
@pytest.mark.parametrize("engine", ENGINES)
def test_killed_loading_process_is_an_error(engine, log):
    text = get_traceback(train(engine, "SyncSGD", {"log": log, "fault": "kill"}, shuffle=False))
    assert "was killed by signal 9" in text


def test_loaders_timeout_ends_the_wait_for_a_hung_dataset(log, monkeypatch):
    monkeypatch.setattr(processes, "EXIT_TIMEOUT", 0.2)
    task = make_task(log, fault="hang", timeout=1e-9)
    before = list_resources()
    with pytest.raises((lu.ProgramError, DataError), match="timeout=1e-09"):
        lu.train(task, lu.SGD(), epochs=1, progress=False)
    assert list_resources() <= before


def test_error_in_the_worker_init_fn_is_raised(log):
    def fail(worker_id):
        raise KeyError("no such shard")

    text = get_traceback(train("threads", "SGD", {"log": log, "worker_init_fn": fail}))
    assert "no such shard" in text
    assert "in fail" in text


@pytest.mark.ci_cases("threads")
@pytest.mark.slow
@pytest.mark.parametrize("engine", ["virtual", "threads", "processes", "torchrun"])
def test_ctrl_c_ends_a_run_that_waits_for_a_hung_dataset(engine, log):
    reports = train(engine, "LayUp", {"log": log, "fault": "interrupt and hang"}, is_isolated=True, shuffle=False)
    assert "KeyboardInterrupt" in get_traceback(reports)


@pytest.mark.ci_cases("threads-interrupt", "processes-terminate")
@pytest.mark.slow
@pytest.mark.parametrize("fault", ["interrupt", "terminate"])
@pytest.mark.parametrize("engine", ["virtual", "threads", "processes", "torchrun"])
def test_signal_to_all_processes_saves_a_checkpoint_that_loses_no_batch(engine, fault, log, tmp_path):
    options = {"epochs": 20, "save": str(tmp_path / "run.pt"), "resume": True, "shuffle": False}
    reports = train(engine, "SyncSGD", {"log": log, "fault": fault, "num_workers": 1}, is_isolated=True, **options)
    assert {report["error"] for report in reports} == {"KeyboardInterrupt" if fault == "interrupt" else "SystemExit"}
    assert "DataError" not in get_traceback(reports)

    check(train(engine, "SyncSGD", {"log": log}, **{**options, "epochs": 21}))
    assert list_indices(read_log(log)) == sorted([*range(SAMPLES)] * 21)


def train_with_own_handlers(log):
    os.setpgid(0, 0)
    for number in (signal.SIGTERM, signal.SIGUSR1):
        signal.signal(number, lambda number, frame: os.write(1, f"{number} in {os.getpid()}\n".encode()))

    def send_signals(point, model):
        if not point.samples:
            os.killpg(0, signal.SIGUSR1)
            os.killpg(0, signal.SIGTERM)

    options = {"epochs": 1, "evaluate_every": SAMPLES, "on_evaluation": send_signals, "progress": False}
    result = lu.train(make_task(log, num_workers=1, persistent_workers=True), lu.SGD(), **options)
    assert (result.samples, result.unscored) == (SAMPLES, "")


@pytest.mark.slow
def test_programs_own_signal_handlers_run_only_in_its_own_process(log):
    process = Forked(__name__, [log], {}, entry="train_with_own_handlers")
    stdout, stderr = process.communicate(120)
    process.wait()
    assert process.returncode == 0, stderr
    assert stdout.splitlines() == [f"{number} in {process.pid}" for number in (signal.SIGUSR1, signal.SIGTERM)]


def limit_shared_memory(worker_id):
    initialize(worker_id)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1024, 1024))  # PyTorch then fails where a full /dev/shm lets it fail.


def test_full_shared_memory_is_reported_as_such(log):
    task = make_task(log, padding=2**13, worker_init_fn=limit_shared_memory)
    with pytest.raises(RuntimeError, match=r"(?s)</torch_.*shared memory \(/dev/shm\)") as caught:
        lu.train(task, lu.SGD(), epochs=1, progress=False)
    assert "same size" not in str(caught.value)


def test_full_shared_memory_at_the_start_is_reported_as_such(log, monkeypatch):
    def fail(size):
        raise RuntimeError("unable to allocate shared memory(shm) for file </torch_1_2_3>: No space left on device")

    monkeypatch.setattr(torch.UntypedStorage, "_new_shared", fail)
    with pytest.raises(lu.ArgumentError, match=r"Not enough shared memory.*--shm-size.*num_workers=0"):
        lu.train(make_task(log), lu.SGD(), epochs=1, progress=False)


def train_until_killed(log):
    def report(point, model):
        print(*(process.pid for process in multiprocessing.active_children()), "started", flush=True)
        signal.raise_signal(signal.SIGKILL)

    lu.train(make_task(log), lu.SGD(), epochs=1, on_evaluation=report, progress=False)


def is_alive(pid):
    if not os.path.exists("/proc/self/stat"):
        return is_running(pid)
    try:
        with open(f"/proc/{pid}/stat") as file:
            return file.read().rpartition(") ")[2][0] != "Z"  # A container may never reap an orphan.
    except OSError:
        return False


@pytest.mark.slow
def test_loading_processes_exit_with_a_killed_parent(log):
    process = Forked(__name__, [log], {}, entry="train_until_killed")
    *pids, _ = process.communicate(120)[0].split()
    process.wait()
    assert len(pids) == 4
    while any(is_alive(int(pid)) for pid in pids):  # The test's timeout ends this.
        time.sleep(0.01)


@pytest.mark.parametrize(
    "engine, method, skew",
    [on("virtual", lu.LocalSGD(3, 8), 0.0), on("virtual", lu.LayUp(2), 1.0), on("threads", lu.Hogwild(4), 0.0)]
    + [on("processes", lu.LayUp(2), 0.0)],
    ids=str,
)
def test_batches_in_memory_do_not_grow_with_the_run(engine, method, skew, log, monkeypatch):
    held = []
    take = start.Prefetcher.take

    def count(self, *arguments):
        held.append(len(self._pending))
        return take(self, *arguments)

    monkeypatch.setattr(start.Prefetcher, "take", count)
    task = make_task(log, skew=skew, prefetch_factor=3)
    lu.train(task, method, epochs=9, engine=engine, slow={0: 3.0}, evaluate_every=10_000, progress=False)
    assert len(held) == 9 * 16
    assert 6 <= max(held) <= 6 + method.workers  # A thread may have taken an index and not yet its batch.


@pytest.mark.skipif(not os.path.exists("/proc/self/maps"), reason="Only Linux lists the mappings.")
@pytest.mark.parametrize("engine, method", [("virtual", lu.LayUp(2)), ("threads", lu.PDASGD(1, 1))], ids=str)
def test_result_holds_no_batch_in_shared_memory(engine, method, log):
    def list_mappings():
        with open("/proc/self/maps") as file:
            return {line for line in file if "/torch_" in line and "/dev/shm" in line}

    during = set()
    before = list_mappings()
    options = {"epochs": 1, "engine": engine, "on_evaluation": lambda *_: during.update(list_mappings())}
    result = lu.train(make_task(log, padding=2**13, persistent_workers=True), method, progress=False, **options)
    assert list_mappings() <= before < before | during
    assert result.samples == SAMPLES


def test_killed_test_loader_keeps_the_trained_model(log):
    task = make_task(log)
    test = DataLoader(Noisy("kill"), 24, num_workers=1, worker_init_fn=task.train._worker_options.worker_init_fn)
    result = lu.train(lu.Task(task.model, task.train, test, task.loss), lu.SGD(), epochs=1, progress=False)
    assert result.samples == SAMPLES
    assert "was killed by signal 9" in result.unscored
