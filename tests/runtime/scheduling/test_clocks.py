"""Scheduling on both clocks: virtual time, delayed messages and deadlock detection."""

import ctypes
import os
import platform
import subprocess
import sys
from functools import partial
from types import SimpleNamespace

import pytest
from common import (
    CLOCKS,
    no_leaked_threads,  # noqa: F401
    run_threads,
    tiny_task,
)

import minilayup as lu
from minilayup.runtime.scheduling.clocks import VirtualClock
from minilayup.runtime.scheduling.threads import Deadlock, ProgramError


@pytest.mark.parametrize("clock_type", CLOCKS)
def test_deadlock_raises(clock_type):
    clock = clock_type()
    first = clock.queue()
    second = clock.queue()
    with pytest.raises(ProgramError, match="waits for another") as caught:
        run_threads(clock, first.get, second.get)
    assert isinstance(caught.value.__cause__, Deadlock)


@pytest.mark.parametrize("clock_type", CLOCKS)
def test_deadlock_is_detected_when_last_running_thread_ends(clock_type):
    clock = clock_type()
    queue = clock.queue()
    with pytest.raises(ProgramError) as caught:
        run_threads(clock, queue.get, lambda: clock.sleep(0.02))
    assert isinstance(caught.value.__cause__, Deadlock)


@pytest.mark.parametrize("clock_type", CLOCKS)
def test_pending_messages_arrive_in_order_before_run_ends(clock_type):
    clock = clock_type()
    received = []

    def sends():
        clock.call_later(1e4, lambda: received.append("late"))  # Only the end of the run delivers it.
        clock.call_later(0.0, lambda: received.append("early"))

    run_threads(clock, sends)
    assert received == ["early", "late"]


@pytest.mark.parametrize("clock_type", CLOCKS)
def test_exception_during_delivery_is_reported(clock_type):
    clock = clock_type()

    def send():
        clock.call_later(0.0, lambda: 1 / 0)
        clock.sleep(0.05)

    with pytest.raises(ProgramError, match="a message: ZeroDivisionError"):
        run_threads(clock, send)


def test_virtual_clock_runs_earliest_thread_and_breaks_ties_fifo():
    clock = VirtualClock()
    events = []

    def body(name, step):
        for _ in range(3):
            events.append((name, clock.now()))
            clock.sleep(step)

    run_threads(clock, partial(body, "a", 2.0), partial(body, "b", 3.0))
    assert events == [("a", 0.0), ("b", 0.0), ("a", 2.0), ("b", 3.0), ("a", 4.0), ("b", 6.0)]
    assert clock.ended == 9.0


@pytest.mark.exhaustive
def test_virtual_clock_scales_to_1024_workers():
    result = lu.train(
        tiny_task(),
        lu.LayUp(1024),
        samples=16 * 2048,
        batch_size=16,
        engine=lu.Virtual(),
        trace=False,
        evaluate_every=16 * 2048,
        progress=False,
    )
    assert result.updates == 2048
    assert result.seconds < 3 * 3.0


@pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="This system does not pin threads")
def test_virtual_threads_share_the_core_that_the_kernel_chose_for_the_first(monkeypatch):
    allowed = os.sched_getaffinity(0)
    for order in ([min(allowed), max(allowed)], [max(allowed), min(allowed)]):
        monkeypatch.setattr(ctypes, "CDLL", lambda name, cores=order[:]: SimpleNamespace(sched_getcpu=cores.pop))
        seen = []
        run_threads(VirtualClock(), *2 * [lambda seen=seen: seen.append(os.sched_getaffinity(0))])
        assert seen == 2 * [{order[-1]}]
    assert os.sched_getaffinity(0) == allowed


@pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="This system does not pin threads")
@pytest.mark.parametrize("core", [-1, 100_000])
def test_virtual_threads_are_not_pinned_to_a_core_outside_the_affinity_mask(core, monkeypatch):
    monkeypatch.setattr(ctypes, "CDLL", lambda name: SimpleNamespace(sched_getcpu=lambda: core))
    seen = []
    run_threads(VirtualClock(), lambda: seen.append(os.sched_getaffinity(0)))
    assert seen == [os.sched_getaffinity(0)]


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="measures glibc's allocator")
def test_new_process_keeps_the_memory_of_its_steps_on_the_real_clock():
    script = """
import resource
from minilayup.runtime.scheduling.clocks import RealClock

def count_page_faults():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for step in range(50):
        activations = [bytearray(2**20) for layer in range(24)]
        del activations
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

control = count_page_faults()
RealClock()
print(control / max(1, count_page_faults()))
"""
    assert float(subprocess.check_output([sys.executable, "-c", script])) > 10
