"""Starts the ranks of a run as torchrun would, without waiting for torchrun itself."""

import json
import signal
import socket
import subprocess
import time
from pathlib import Path

from forked import Forked

from minilayup.runtime.multinode.rendezvous import Ranks

LIMIT = 120  # seconds: a run that does not end is a failed test


def free_port():
    """A port of this machine that nobody uses now."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def environment(rank, ranks, port):
    """That of a rank on this machine, as torchrun makes it."""
    return {"OMP_NUM_THREADS": "1", **Ranks(rank, ranks, rank, ranks, "127.0.0.1", port).environment()}


def start(ranks, arguments, script="rank_run"):
    """The processes of all ranks, on this machine.  An argument that is a function gets the rank."""
    port = free_port()
    return [
        Forked(
            script,
            [argument(rank) if callable(argument) else argument for argument in arguments],
            environment(rank, ranks, port),
        )
        for rank in range(ranks)
    ]


def outcome(ranks, *arguments, script="rank_run"):
    """What each rank says of its run: its JSON, its exit code and its standard error."""
    return collect(start(ranks, arguments, script))


def collect(processes):
    """Wait for all; frozen ones are woken when the others have ended."""
    told, until = {}, time.monotonic() + LIMIT
    try:
        while left := [process for process in processes if process not in told]:
            if all(map(frozen, left)):
                for process in left:
                    process.send_signal(signal.SIGCONT)
            for process in left:
                try:
                    out, err = process.communicate(timeout=0.1)
                except subprocess.TimeoutExpired:
                    if time.monotonic() > until:
                        raise
                    continue
                last = (out.splitlines() or [""])[-1]
                said = json.loads(last) if last.startswith("{") else {}
                told[process] = {"code": process.returncode, "stderr": err, **said}
    finally:
        for process in processes:
            process.kill()
            process.wait()
    return [told[process] for process in processes]


def frozen(process):
    """Whether a process is stopped."""
    try:
        return Path(f"/proc/{process.pid}/stat").read_text().rsplit(")", 1)[1].split()[0] == "T"
    except OSError:
        return False
