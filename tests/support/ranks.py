"""Start the ranks of a run on the loopback interface as torchrun would, but without its startup time."""

import json
import secrets
import signal
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from forked import Forked

from minilayup.runtime.network.rendezvous import Ranks

LOOPBACK = "127.0.0.1"
TIMEOUT = 120  # Seconds after which a test counts as hung. Passing tests never wait for it.


def free_port():
    """Return an unused TCP port, below those that the system may give to another test before rank 0 has started."""
    while True:
        port = 15_000 + secrets.randbelow(14_000)
        with suppress(OSError), socket.create_server((LOOPBACK, port)):
            return port


def make_local_ranks(rank, world_size, port):
    """Return the `Ranks` of one process in a single-node run."""
    return Ranks(rank=rank, ranks=world_size, local=rank, here=world_size, address=LOOPBACK, port=port)


def environment(rank, world_size, port):
    """Return the environment variables that torchrun sets for one process in a single-node run."""
    return {"OMP_NUM_THREADS": "1", **make_local_ranks(rank, world_size, port).environment()}


def map_in_threads(function, items):
    """Call a function on all items concurrently, as the ranks of a collective must, and return the results."""
    with ThreadPoolExecutor(len(items)) as pool:
        return list(pool.map(function, items))


def format_options(**options):
    """Return options as the ``name=JSON`` arguments that ``rank_run.py`` takes."""
    return [f"{name}={json.dumps(value, default=str)}" for name, value in options.items()]


def outcome(world_size, *arguments, script="rank_run", **options):
    """Run a script's ``main`` on each rank and return one report per rank.

    Args:
        world_size: Number of ranks.
        *arguments: Positional arguments for ``main``.
        script: Name of a module in this folder.
        **options: Options for ``rank_run.py``. A list holds one value per rank.

    Returns:
        For each rank, the JSON object on its last output line, plus its exit ``code`` and its ``stderr``.
    """
    port = free_port()
    processes = []
    try:
        for rank in range(world_size):
            rank_options = {name: value[rank] if isinstance(value, list) else value for name, value in options.items()}
            rank_arguments = [*arguments, *format_options(**rank_options)]
            processes.append(Forked(script, rank_arguments, environment(rank, world_size, port)))
        return collect_reports(processes)
    finally:
        for process in processes:
            process.kill()
            process.wait()


def collect_reports(processes):
    """Wait for all processes and return their reports. A frozen process is resumed once the others have exited."""
    reports = {}
    deadline = time.monotonic() + TIMEOUT
    while pending := [process for process in processes if process not in reports]:
        assert time.monotonic() < deadline, f"{len(pending)} ranks did not exit. The others: {list(reports.values())}"
        if all(map(is_frozen, pending)):
            for process in pending:
                process.send_signal(signal.SIGCONT)

        for process in pending:
            try:
                stdout, stderr = process.communicate(timeout=0.1)
            except subprocess.TimeoutExpired:
                continue
            last_line = (stdout.splitlines() or [""])[-1]
            report = json.loads(last_line) if last_line.startswith("{") else {}
            reports[process] = {"code": process.returncode, "stderr": stderr, **report}
    return [reports[process] for process in processes]


def is_frozen(process):
    """Return whether a process has been stopped by SIGSTOP."""
    if not Path("/proc/self/stat").exists():  # macOS
        state = subprocess.run(["ps", "-o", "state=", "-p", str(process.pid)], capture_output=True, text=True).stdout
        return state.strip().startswith("T")
    try:
        stat = Path(f"/proc/{process.pid}/stat").read_text()
    except OSError:
        return False
    _, _, fields_after_name = stat.rpartition(") ")
    return fields_after_name.startswith("T")


def check_agreement(reports):
    """Assert that all ``rank_run.py`` ranks succeeded, leaked nothing and got the same result. Return the first."""
    for report in reports:
        assert report["code"] == 0, report.get("traceback") or report
        assert report["leaks"] == []

    per_rank_keys = {"rank", "stderr", "traced_updates", "local_head", "local_skipped", "total_mass"}
    results = [{key: value for key, value in report.items() if key not in per_rank_keys} for report in reports]
    assert all(result == results[0] for result in results)
    return reports[0]
