"""Queues and barriers on both clocks."""

from functools import partial

import pytest
from common import (
    CLOCKS,
    no_leaked_threads,  # noqa: F401
    run_threads,
)


@pytest.mark.parametrize("clock_type", CLOCKS)
def test_queue_drains_and_closes_after_last_producer(clock_type):
    clock = clock_type()
    queue = clock.queue(producers=2)
    received = [[], []]

    def producer(k):
        for item in range(20):
            clock.sleep(0.0001 * (k + 1))
            queue.put(10 * item + k)
        queue.close()

    def consumer(k):
        received[k].extend(queue)

    run_threads(clock, *(partial(producer, k) for k in (0, 1)), *(partial(consumer, k) for k in (0, 1)))
    assert sorted(received[0] + received[1]) == sorted(10 * item + k for item in range(20) for k in (0, 1))
    with pytest.raises(EOFError):
        queue.get()


@pytest.mark.parametrize("clock_type", CLOCKS)
def test_barrier_shrinks_when_a_thread_ends(clock_type):
    clock = clock_type()
    barrier = clock.barrier(3)
    passed = []

    def body(k):
        for turn in range(3 - k):  # Thread 2 arrives once, thread 0 three times.
            barrier.wait(lambda turn=turn: passed.append(turn))
            clock.sleep(0.001)

    run_threads(clock, *(partial(body, k) for k in range(3)))
    assert passed == [0, 1, 2]
