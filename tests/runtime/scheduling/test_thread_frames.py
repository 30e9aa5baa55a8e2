"""Reading a thread's frame does not deadlock, as ``sys._current_frames`` can in Python 3.11."""

import gc
import threading

from forked import Forked

from minilayup.runtime.scheduling.threads import get_thread_frame


def read_frames_amid_garbage():
    for threshold in range(1, 30):  # One of these starts a collection inside the call.
        gc.collect(0)
        gc.set_threshold(threshold)
        cycle = [threading.local()]  # Freeing it takes the lock that the call holds.
        cycle.append(cycle)
        del cycle
        assert get_thread_frame(threading.get_ident()).f_back.f_code.co_name == "read_frames_amid_garbage"
        assert gc.isenabled()
    gc.disable()
    assert get_thread_frame(0) is None
    assert not gc.isenabled()


def test_garbage_collection_does_not_interrupt_the_call():
    process = Forked(__name__, (), {}, entry="read_frames_amid_garbage")
    try:
        _, errors = process.communicate(timeout=60)
        assert process.returncode == 0, errors
    finally:
        process.kill()
        process.wait()
