"""Detection of a kernel that is ready to run but gets little CPU time, as on an overloaded or throttled machine."""

from __future__ import annotations

import threading
import time
from contextlib import suppress

import psutil

SAMPLE_SECONDS = 0.5
MIN_CPU_SHARE = 0.25  # Of one core.
# A deadlocked or sleeping notebook uses no CPU time either, but none of its threads is in one of these states.
READY_STATES = (psutil.STATUS_RUNNING, psutil.STATUS_STOPPED, psutil.STATUS_DISK_SLEEP)


class CpuMeter:
    """A context manager that samples a process and its descendants.

    Attributes:
        is_starved: Whether they were ready to run during most of the latest block, but got little CPU time.
    """

    def __init__(self, pid: int) -> None:
        self.is_starved = False
        self._pid = pid

    def __enter__(self) -> None:
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._measure)
        self._thread.start()

    def __exit__(self, *exception: object) -> None:
        self._stop.set()
        self._thread.join()

    def _measure(self) -> None:
        start = time.monotonic()
        cpu_seconds = 0.0
        totals: dict[int, float] = {}  # The CPU time of each process at the previous sample.
        samples = []
        while not self._stop.wait(SAMPLE_SECONDS):
            with suppress(psutil.Error):  # A process or a thread has just ended.
                root = psutil.Process(self._pid)
                processes = [root, *root.children(recursive=True)]
                for process in processes:
                    total = sum(process.cpu_times()[:2])
                    cpu_seconds += total - totals.get(process.pid, total)
                    totals[process.pid] = total
                if psutil.LINUX:  # Elsewhere, the state of a process already covers all of its threads.
                    processes = [psutil.Process(thread.id) for process in processes for thread in process.threads()]
                samples.append(any(process.status() in READY_STATES for process in processes))
        is_mostly_ready = len(samples) > 2 and 2 * sum(samples) > len(samples)
        self.is_starved = is_mostly_ready and cpu_seconds < MIN_CPU_SHARE * (time.monotonic() - start)
