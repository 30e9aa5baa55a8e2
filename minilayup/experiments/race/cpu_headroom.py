"""A check that the machine has enough idle CPU cores for meaningful wall-clock timings."""

import hashlib
import time
from concurrent.futures import ThreadPoolExecutor
from statistics import fmean

from ...display.json_output import machine_info
from ..comparison import format_count

MIN_CORE_SHARE = 0.8  # On an idle machine, a busy thread gets at least this fraction of a core.


def check_cpu_headroom(workers: int) -> str:
    """Return a warning if the machine is too small or too busy to time ``workers`` workers, and "" otherwise."""
    cores = machine_info()["cores"]
    if cores < workers:
        return (
            f"This machine has {format_count(cores, 'core')} for {workers} workers, so wall-clock times cannot show "
            "which method is faster. Use --engine virtual to simulate one core per worker."
        )

    share = measure_core_share(workers)
    if share < MIN_CORE_SHARE:
        return (
            f"This machine is busy: each worker gets {share:.0%} of a core. Timings will be noisy, and only large "
            "differences will be significant."
        )
    return ""


def measure_core_share(threads: int, seconds: float = 0.4) -> float:
    """Keep ``threads`` threads busy for ``seconds`` and return the mean fraction of a core that each received."""
    data = bytes(2**20)

    def spin(_: int) -> float:
        wall_start = time.perf_counter()
        cpu_start = time.thread_time()
        while time.perf_counter() < wall_start + seconds:
            hashlib.sha256(data)  # Hashing releases the GIL.
        return (time.thread_time() - cpu_start) / (time.perf_counter() - wall_start)

    with ThreadPoolExecutor(threads, "minilayup-cpu-probe") as pool:
        return fmean(pool.map(spin, range(threads)))
