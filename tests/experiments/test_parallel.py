"""Tests for the process pool."""

import os
import signal
import threading
from concurrent.futures import Future

import pytest

from minilayup.experiments.parallel import iter_completed


@pytest.mark.skipif(os.name != "posix", reason="Sending a signal to a thread requires POSIX.")
def test_sigint_delivered_to_another_thread_interrupts_the_wait(default_sigint_handler):
    has_started = threading.Event()

    def interrupt():
        has_started.wait()  # An earlier signal would interrupt start() instead.
        signal.pthread_kill(threading.get_ident(), signal.SIGINT)

    thread = threading.Thread(target=interrupt)
    thread.start()
    with pytest.raises(KeyboardInterrupt):
        has_started.set()
        next(iter_completed([Future()]))
    thread.join()
