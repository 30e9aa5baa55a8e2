"""Runs in several threads do not disturb each other, and leave the state of the process as they found it."""

import multiprocessing
import os
import subprocess
import sys
import threading
import warnings
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from multiprocessing import forkserver
from types import SimpleNamespace

import fault_task
import pytest
import torch
from ranks import TIMEOUT
from recipes import make_task, mlp, train
from torch._dynamo import eval_frame
from torch.multiprocessing.spawn import ProcessContext

import minilayup as lu
from minilayup.experiments.options import expect_skipped_sends, show_warnings_once
from minilayup.experiments.parallel import map_in_processes
from minilayup.experiments.trials import compute_entry, expect_divergence
from minilayup.host.spawning import START_LOCK, get_context, hide_main_module
from minilayup.trainer.checks.preflight import isolate_trial
from minilayup.trainer.engines.worker_pool import WorkerPool

TRIAL = partial(isolate_trial, SimpleNamespace(devices=[torch.device("cpu")]))


def get_state():
    return list(warnings.filters), warnings.showwarning, eval_frame._stance


@pytest.mark.parametrize("make_context", [TRIAL, expect_divergence, expect_skipped_sends, show_warnings_once])
def test_change_lasts_until_the_last_thread_exits(make_context):
    before = get_state()
    first, second = make_context(), make_context()
    with ThreadPoolExecutor(1) as other:
        first.__enter__()
        other.submit(second.__enter__).result()
        first.__exit__(None, None, None)
        between = get_state()
        other.submit(second.__exit__, None, None, None).result()
    assert between != before
    assert get_state() == before


def test_trial_hides_only_the_warnings_of_its_thread():
    with warnings.catch_warnings(record=True) as caught, ThreadPoolExecutor(1) as other:
        warnings.simplefilter("always")
        with TRIAL():
            warnings.warn("In the trial", stacklevel=1)
            other.submit(warnings.warn, "In another run").result()
        warnings.warn("After the trial", stacklevel=1)
    assert [str(item.message) for item in caught] == ["In another run", "After the trial"]


def test_runs_with_overlapping_trials_restore_the_warning_filters_and_the_compiler(monkeypatch):
    has_entered = [threading.Event(), threading.Event()]
    has_first_ended = threading.Event()

    @contextmanager
    def overlap(plan):
        """Make the first trial of run 1 begin during that of run 0, and end after it."""
        with isolate_trial(plan):
            has_entered[plan.seed].set()
            assert (has_first_ended if plan.seed else has_entered[1]).wait(TIMEOUT)
            yield

    def make_model():
        model = mlp()
        model.register_forward_hook(lambda module, inputs, output: None)  # A hook makes the run try several passes.
        return model

    def run(index):
        assert index == 0 or has_entered[0].wait(TIMEOUT)
        train(make_task(make_model, accuracy=lu.tasks.classification_accuracy), lu.SGD(), seed=index)
        has_first_ended.set()

    monkeypatch.setattr("minilayup.trainer.checks.probe.isolate_trial", overlap)
    before = get_state()
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(run, range(2)))
    assert has_entered[1].is_set()
    assert get_state() == before


def test_concurrent_cached_trials_record_only_their_own_warnings():
    def run(name):
        for _ in range(200):
            warnings.warn(name, stacklevel=1)
            torch.ones(1000).sum()  # Releases the GIL.
        return lu.Diverged(name)

    names = list("abcdefgh")
    before = get_state()
    with ThreadPoolExecutor(4) as pool:
        entries = pool.map(compute_entry, [SimpleNamespace(run=partial(run, name), describe=dict) for name in names])
    assert [list(entry["warnings"]) for entry in entries] == [[name] for name in names]
    assert get_state() == before


def test_workers_of_an_ended_run_can_still_be_polled(monkeypatch):
    """`Process.start` lists all children and then polls each, and another thread's run may end in between."""
    before, listed = set(multiprocessing.active_children()), set()
    start_training = WorkerPool.start_training

    def list_and_start(pool, seconds):
        listed.update(multiprocessing.active_children())
        start_training(pool, seconds)

    monkeypatch.setattr(WorkerPool, "start_training", list_and_start)
    train(method=lu.LayUp(2), engine="processes")
    assert [process.exitcode for process in listed - before] == [0, 0]


def poll_as_concurrent_start():
    """Poll all children as a start in another thread would, and return False if that start would have to wait."""

    def poll():
        if is_free := START_LOCK.acquire(blocking=False):
            multiprocessing.active_children()
            START_LOCK.release()
        return is_free

    with ThreadPoolExecutor(1) as other:
        return other.submit(poll).result()


@pytest.fixture
def concurrent_starts(monkeypatch):
    """Poll before each read of an exit code. The fork server sends it once, so a second reader reports code 255."""
    read_signed, caller = forkserver.read_signed, threading.current_thread()

    def poll_and_read(descriptor):
        if threading.current_thread() is caller:
            poll_as_concurrent_start()
        return read_signed(descriptor)

    monkeypatch.setattr(forkserver, "read_signed", poll_and_read)


def test_concurrent_start_does_not_change_the_exit_code_of_a_rank(concurrent_starts):
    assert lu.launch(abs, 2, -3) == [3, 3]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "error", "message"), [("exit", lu.WorkerLost, "exit code 3"), ("exception", lu.ProgramError, "KeyError")]
)
def test_concurrent_start_does_not_change_the_cause_of_a_failed_run(fault, error, message, concurrent_starts, tmp_path):
    task = replace(fault_task.task(), loss=partial(fault_task.fail_in_worker, fault, 1, tmp_path / "faulted"))
    with pytest.raises(error, match=message):
        train(task, lu.SyncSGD(2), engine="processes")


def test_launch_lets_other_threads_start_processes_while_it_stops_its_ranks(monkeypatch):
    join, could_start = ProcessContext.join, []

    def poll_and_join(context, timeout):
        could_start.append(poll_as_concurrent_start())
        return join(context, timeout)

    monkeypatch.setattr(ProcessContext, "join", poll_and_join)
    with pytest.raises(lu.WorkerLost, match="exit code 3"):
        lu.launch(os._exit, 2, 3)
    assert set(could_start) == {True}


def test_pool_terminates_only_its_own_processes():
    results = map_in_processes(abs, [-3])
    assert next(results) == (0, 3)
    with ProcessPoolExecutor(1, get_context("forkserver")) as other:
        with hide_main_module(True):
            pid = other.submit(os.getpid).result()
        results.close()
        assert other.submit(os.getpid).result() == pid


SEARCH = """
import sys
from concurrent.futures import ThreadPoolExecutor
import torch
import minilayup as lu

def compute_loss(model, batch):
    return model(batch[0]).square().mean()

def run(seed):
    data = (torch.ones(8, 2), torch.ones(8))
    task = lu.Task(torch.nn.Linear(2, 1), data, data, compute_loss)
    lu.train(task, lu.LayUp(2), samples=8, batch_size=2, engine="processes", seed=seed, progress=False)

if __name__ == "__main__":
    main = sys.modules["__main__"]
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(run, range(6)))
    assert sys.modules["__main__"] is main
"""


@pytest.mark.slow
def test_concurrent_runs_in_processes_find_the_script_and_restore_its_module(tmp_path):
    (tmp_path / "search.py").write_text(SEARCH, encoding="utf-8")
    done = subprocess.run([sys.executable, "search.py"], cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
