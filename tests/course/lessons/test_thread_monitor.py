"""Tests for `ThreadMonitor`, which supervises the threads of exercises 04.4, 07.5 and 09.5."""

import ctypes
import queue
import sys
import threading
from functools import partial

import pytest

from minilayup.course.lessons.thread_monitor import Aborted, ThreadMonitor, describe_place

pytestmark = pytest.mark.usefixtures("no_leaked_threads")


def wait_for_queue():
    queue.Queue().get()


def wait_for_lock():
    lock = threading.Lock()
    with lock:
        lock.acquire()


@pytest.mark.parametrize(("wait", "line"), [(wait_for_queue, "queue.Queue().get()"), (wait_for_lock, "lock.acquire()")])
def test_blocked_thread_is_located_and_ended(wait, line):
    with ThreadMonitor() as monitor:
        thread = monitor.call(wait)
        monitor.wait_until()
        assert monitor.running == [thread]
        assert describe_place(thread).endswith(f" of {wait.__name__}: {line}")
    assert not thread.is_alive()
    assert describe_place(thread) == ""
    assert monitor.error is None


def test_exception_in_a_child_thread_aborts_all_waits():
    def parent():
        threading.Thread(target=lambda: 1 / 0).start()
        wait_for_queue()

    with ThreadMonitor() as monitor:
        monitor.call(parent)
        with pytest.raises(Aborted):
            monitor.block(lambda: False)
    assert isinstance(monitor.error, ZeroDivisionError)
    assert not monitor.running


def get_with_timeout(timeout):
    with pytest.raises(queue.Empty):
        queue.Queue().get(timeout=timeout)


def test_timeout_expires_by_itself():
    with ThreadMonitor() as monitor:
        monitor.call(partial(get_with_timeout, 1e-3)).join()
    assert monitor.error is None


def test_pending_timeout_does_not_keep_a_thread_alive():
    with ThreadMonitor() as monitor:
        thread = monitor.call(partial(get_with_timeout, 3600))
    assert not thread.is_alive()


@pytest.mark.parametrize("timeout", [1e-9, 3600])
def test_frozen_timeout_expires_only_in_settle(timeout):
    with ThreadMonitor(freeze_timeouts=True) as monitor:
        monitor.call(lambda: threading.Event().wait(timeout))
        monitor.wait_until()
        assert monitor.running
        assert monitor.settle()
        assert not monitor.running


def test_aborting_a_thread_that_waits_for_the_monitors_lock_leaves_it_free(monkeypatch):
    monitor = ThreadMonitor()
    is_locked = []
    c_ulong = ctypes.c_ulong

    def busy():
        while not is_locked:
            pass
        monitor.notify()

    def delay_abort(identifier):
        """Let the thread reach the lock, which the monitor holds while it aborts the thread."""
        is_locked.append(True)
        while sys._current_frames()[identifier].f_code.co_name == "busy":
            pass
        return c_ulong(identifier)

    monkeypatch.setattr(ctypes, "c_ulong", delay_abort)
    with monitor:
        monitor.call(busy)
    assert is_locked
    assert monitor._changed.acquire(blocking=False)
