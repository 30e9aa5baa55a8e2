"""Errors and interrupts end a run with a clear report, leave no thread behind and restore global state."""

import itertools
import signal
import threading
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial

import pytest
import torch
from common import (
    CLOCKS,
    METHODS,
    no_leaked_threads,  # noqa: F401
    run_threads,
    tiny_task,
)
from forked import Forked

import minilayup as lu
from minilayup.runtime.scheduling.clocks import RealClock, VirtualClock
from minilayup.runtime.scheduling.threads import Program, ProgramError


@pytest.mark.parametrize("clock_type", CLOCKS)
def test_first_exception_is_raised_and_stops_other_threads(clock_type):
    clock = clock_type()
    queue = clock.queue()

    def fails():
        clock.sleep(0.01)
        raise KeyError("injected")

    def waits():
        queue.get()

    def works():
        while True:
            clock.sleep(0.001)

    with pytest.raises(ProgramError, match=r"worker 0, worker thread 0.*KeyError.*injected") as caught:
        run_threads(clock, fails, waits, works)
    assert isinstance(caught.value.__cause__, KeyError)


@pytest.mark.parametrize("clock_type", CLOCKS)
def test_exception_in_tick_stops_the_run(clock_type):
    clock = clock_type()

    def forever():
        while True:
            clock.sleep(0.001)

    with pytest.raises(ZeroDivisionError):
        clock.run([Program(0, forever)], tick=lambda: 1 / 0)


@pytest.mark.sampled
@pytest.mark.parametrize("method", METHODS, ids=str)
@pytest.mark.parametrize("engine", ["threads", lu.Virtual()])
def test_exception_in_loss_names_worker_thread_and_step(method, engine):
    task = tiny_task()
    calls = itertools.count(1)

    def loss(module, batch):
        if next(calls) > 20:
            raise ValueError("corrupt")
        return lu.tasks.classification_loss(module, batch)

    task = lu.Task(task.model, task.train, task.test, loss)
    with pytest.raises(ProgramError, match=r"worker \d, \w+ thread \d, step \d+: ValueError: corrupt"):
        lu.train(task, method, samples=10_000, batch_size=16, engine=engine, progress=False)


@dataclass(frozen=True)
class FailsInHook(lu.Method):
    """A method that raises inside an autograd hook, in the middle of a backward pass."""

    workers: int = 2

    def programs(self, run):
        replica = run.replica()

        def on_layer(view, layer, grads):
            run.write(view, layer, grads)
            if view.batch.index == 7:
                raise RuntimeError("in the hook")

        def worker(i):
            view = run.view(replica, on_layer)
            for batch in run.batches(i):
                view.backward(view.forward(batch))

        return [Program(i, partial(worker, i)) for i in range(self.workers)]


@pytest.mark.parametrize("engine", ["threads", lu.Virtual()])
def test_exception_in_hook_propagates_from_train(engine):
    with pytest.raises(ProgramError, match=r"step 7: RuntimeError: in the hook"):
        lu.train(tiny_task(), FailsInHook(), samples=10_000, batch_size=16, engine=engine, progress=False)


@pytest.mark.parametrize("engine", ["threads", lu.Virtual()])
def test_divergence_error_names_location_and_fix(engine):
    with pytest.raises(lu.Diverged, match=r"worker \d.*learning rate 1e\+12.*smaller learning rate"):
        lu.train(
            tiny_task(),
            lu.Hogwild(2),
            samples=10_000,
            batch_size=16,
            rule=lu.rules.SGD(lr=1e12),
            engine=engine,
            progress=False,
        )


@pytest.mark.parametrize("engine", ["threads", lu.Virtual()])
def test_train_restores_torch_state(engine):
    torch.manual_seed(5)
    threads = torch.get_num_threads()
    state = torch.get_rng_state()
    lu.train(tiny_task(), lu.LayUp(2), samples=640, batch_size=16, engine=engine, progress=False)
    assert torch.get_num_threads() == threads
    assert torch.equal(torch.get_rng_state(), state)


@pytest.mark.parametrize("clock_type", CLOCKS)
@pytest.mark.parametrize("fails", [False, True])
def test_clock_restores_torch_state(clock_type, fails):
    def body():
        torch.rand(3)
        if fails:
            raise ZeroDivisionError

    torch.manual_seed(5)
    threads = torch.get_num_threads()
    state = torch.get_rng_state()
    with pytest.raises(ProgramError) if fails else nullcontext():
        clock_type().run([lu.Program(0, body), lu.Program(1, body, index=1)])
    assert torch.get_num_threads() == threads
    assert torch.equal(torch.get_rng_state(), state)


def test_failed_thread_start_leaks_no_threads(monkeypatch):
    start = threading.Thread.start
    started = []

    def third_fails(thread):
        if len(started) == 2:
            raise RuntimeError("can't start new thread")
        started.append(thread)
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", third_fails)
    for clock in (RealClock(), VirtualClock()):
        started.clear()
        with pytest.raises(RuntimeError, match="can't start"):
            run_threads(clock, *[lambda clock=clock: clock.sleep(0.01)] * 4)


def train_until_interrupted(engine, method):
    """Print "started", train until Ctrl-C, then print the names of the remaining threads."""
    methods = {"layup": lu.LayUp(3), "pd": lu.PDASGD(1, 2), "sync": lu.SyncSGD(3)}
    calls = itertools.count()

    def loss(module, batch):
        if module.training and next(calls) == 1:  # Call 0 is the preflight check, before any thread starts.
            print("started", flush=True)
        return lu.tasks.classification_loss(module, batch)

    task = tiny_task()
    task.loss = loss
    try:
        lu.train(task, methods[method], seconds=1e9, batch_size=16, engine=engine, progress=False)
    except KeyboardInterrupt:
        print(*(thread.name for thread in threading.enumerate()), flush=True)


@pytest.mark.sampled
@pytest.mark.parametrize("method", ["layup", "pd", "sync"])
@pytest.mark.parametrize("engine", ["threads", "virtual"])
def test_ctrl_c_joins_all_threads(engine, method):
    process = Forked(__name__, [engine, method], {}, entry="train_until_interrupted")
    try:
        process.wait_for("started")
        process.send_signal(signal.SIGINT)
        out, err = process.communicate(60)
    finally:
        process.kill()
        process.wait()
    assert process.returncode == 0, err
    assert out.splitlines() == ["started", "MainThread"]
