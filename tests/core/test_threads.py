"""Threads wait for each other through queues, and all stop after an error, a deadlock or Ctrl-C."""

import itertools
import os
import signal
import threading
from functools import partial

import pytest
from common import run_isolated
from core_cases import METHODS, every_method, forbid_leaked_threads, loss, make_batches, make_model

from minilayup import core
from minilayup.core.threads import Deadlock, Queue, ThreadGroup


def test_functions_run_at_the_same_time():
    barrier = threading.Barrier(3, timeout=60)
    arrivals = []
    ThreadGroup().run([lambda: arrivals.append(barrier.wait())] * 3)
    assert sorted(arrivals) == [0, 1, 2]


def test_closed_queue_returns_its_items_in_order_and_then_ends():
    queue = Queue(ThreadGroup(), producers=1)
    queue.put("first")
    queue.put("second")
    queue.close()
    assert list(queue) == ["first", "second"]
    with pytest.raises(EOFError, match="closed and empty"):
        queue.get()


def test_consumers_receive_each_item_of_each_producer_once():
    threads = ThreadGroup()
    queue = Queue(threads, producers=2)
    received = []

    def produce(items):
        for item in items:
            queue.put(item)
        queue.close()

    def consume():
        for item in queue:
            received.append(item)

    threads.run([consume, consume, partial(produce, range(50)), partial(produce, range(50, 100))])
    assert sorted(received) == list(range(100))


@every_method
@pytest.mark.parametrize("place", ["forward", "backward", "iterator", "callback"])
def test_error_stops_all_threads_and_is_raised_unchanged(method, workers, place):
    calls = itertools.count()

    def fail_at(here, *ignored):
        if here == place and next(calls) == 7:
            raise ZeroDivisionError(place)

    def failing_loss(model, batch):
        fail_at("forward")
        value = loss(model, batch)
        value.register_hook(partial(fail_at, "backward"))
        return value

    endless = (fail_at("iterator") or batch for batch in itertools.cycle(make_batches()))
    with pytest.raises(ZeroDivisionError, match=place):
        core.train(make_model(), failing_loss, endless, method, workers=workers, on_batch=partial(fail_at, "callback"))


@pytest.mark.parametrize(
    "threads", [lambda wait: [wait, wait], lambda wait: [wait, lambda: None], lambda wait: [wait()]]
)
def test_deadlock_is_an_error(threads):
    def method(run):
        run.replica()
        return threads(run.queue().get)

    with pytest.raises(Deadlock, match="Check that each queue is filled or closed"):
        core.train(make_model(), loss, make_batches(), method)


def test_no_function_runs_if_a_thread_cannot_start(monkeypatch):
    start = threading.Thread.start
    calls = itertools.count()

    def start_only_one(thread):
        if next(calls):
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_only_one)
    batches = iter(make_batches())
    with pytest.raises(RuntimeError, match="can't start new thread"):
        core.train(make_model(), loss, batches, core.sync_sgd, workers=3)
    assert len(list(batches)) == 24


def interrupt_every_method():
    for method, workers in METHODS.values():
        calls = itertools.count()
        before = threading.active_count()
        interrupts = threading.Semaphore(0)

        def on_signal(number, frame, interrupts=interrupts):
            interrupts.release()
            raise KeyboardInterrupt

        def interrupting_loss(model, batch, calls=calls, interrupts=interrupts):
            if next(calls) == 7:
                os.kill(os.getpid(), signal.SIGINT)
                interrupts.acquire()  # This thread is still in its batch when the interrupt arrives.
            return loss(model, batch)

        signal.signal(signal.SIGINT, on_signal)
        with pytest.raises(KeyboardInterrupt):
            core.train(make_model(), interrupting_loss, itertools.cycle(make_batches()), method, workers=workers)
        assert threading.active_count() == before


def test_ctrl_c_ends_every_thread_before_train_returns():
    process = run_isolated(interrupt_every_method)
    assert process.returncode == 0, process.stderr


def test_check_for_leaked_threads_fails_if_train_does_not_wait(monkeypatch):
    release, threads = threading.Event(), []

    def method(run):
        run.replica()
        return [release.wait]

    def start_without_waiting(group, functions):
        threads.extend(threading.Thread(target=group._run_thread, args=(function,)) for function in functions)
        group._start_together(threads)

    monkeypatch.setattr(core.threads.ThreadGroup, "run", start_without_waiting)
    try:
        with pytest.raises(AssertionError, match="still running"), forbid_leaked_threads():
            with pytest.raises(ValueError, match="No batch was trained"):
                core.train(make_model(), loss, make_batches(), method)
    finally:
        release.set()
        for thread in threads:
            thread.join()
