"""Whether this machine can show who is faster: how many cores there are for the workers, and who else uses them."""

from __future__ import annotations

import hashlib
import threading
import time

from ...runtime.results.result import machine

BUSY = 0.8  # of its core is what a thread gets at least while nobody else is there


def what_is_missing(workers: int) -> str:
    """Why differences between real threads or processes may not show here, in a sentence; empty if they may."""
    if (cores := machine()["cores"]) < workers:
        few = "one core" if cores == 1 else f"{cores} cores"
        return f"This machine has {few} for {workers} workers, which take turns: too few to tell who is faster."
    if (share := share_of_a_core(workers)) < BUSY:
        return (
            f"Other programs are at work here, and each worker gets {share:.0%} of a core: expect noise, in which only "
            "large differences show."
        )
    return ""


def share_of_a_core(threads: int, seconds: float = 0.4) -> float:
    """How much of a core each of so many busy threads gets, from 0 to 1."""
    shares: list[float] = []
    data = bytes(2**20)

    def compute() -> None:
        begun, used = time.perf_counter(), time.thread_time()
        while time.perf_counter() < begun + seconds:
            hashlib.sha256(data)  # which lets other threads run meanwhile
        shares.append((time.thread_time() - used) / (time.perf_counter() - begun))

    busy = [threading.Thread(target=compute, name=f"minilayup-room-{k}") for k in range(threads)]
    for thread in busy:
        thread.start()
    for thread in busy:
        thread.join()
    return sum(shares) / threads
