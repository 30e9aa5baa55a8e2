"""make soak, the second part: torchrun starts two ranks, again and again, with random faults; nothing may be left.

python tests/soak_ranks.py [runs] [seed]
"""

import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from ranks import LIMIT, free_port

HERE = Path(__file__).parent
METHODS = ["average", "push-sum", "sync-sgd", "ddp"]
FAULTS = ["none", "exception", "kill", "ctrl-c"]


def of_all_processes(name):
    """A file of each process in /proc, by what the process is called."""
    for process in Path("/proc").glob("[0-9]*"):
        try:
            yield (process / "cmdline").read_text().replace("\0", " "), (process / name).read_text(errors="replace")
        except OSError:  # it has ended meanwhile, or is somebody else's
            pass


def unused(names):
    """Those files in shared memory that are there, but not in use: other programs have theirs, too."""
    maps = "".join(text for _, text in of_all_processes("maps"))
    return [name for name in names if name not in maps and os.path.exists(f"/dev/shm/{name}")]


def one(method, fault, folder):
    """One run; returns how torchrun has ended and what the ranks have said, after a look at what they have left."""
    port, shared = free_port(), set(os.listdir("/dev/shm"))
    command = [
        sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2", "--master-port", str(port),
        str(HERE / "rank_run.py"), method, "seconds=0.5" if fault == "none" else "seconds=60", "at=1",
        f"fault={json.dumps(fault)}",
    ]  # fmt: skip
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "TMPDIR": folder}
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True
    ) as launcher:
        try:
            said = []
            if fault == "ctrl-c":
                while "training" not in (line := launcher.stdout.readline()):
                    said.append(line)
                os.killpg(launcher.pid, signal.SIGINT)  # as a terminal does
            said += launcher.communicate(timeout=LIMIT)[0].splitlines()
        finally:
            launcher.kill()
    ends = [json.loads(line) for line in said if line.startswith("{")]
    left = {
        "processes": [name for name, text in of_all_processes("environ") if f"TMPDIR={folder}" in text],
        "folders": [name for name in os.listdir(folder) if not name.startswith("torch")],  # its caches, torchrun's log
        "shared memory": unused(set(os.listdir("/dev/shm")) - shared),
        "in the ranks": [end["left"] for end in ends if end["left"]],
    }
    assert not any(left.values()), (method, fault, left)
    assert (launcher.returncode == 0) == (fault == "none"), (method, fault, "\n".join(said))
    return launcher.returncode, sorted(end.get("error", "end") for end in ends)


def main(runs=20, seed=0):
    source, ends, start = random.Random(seed), Counter(), time.perf_counter()
    for _ in range(runs):
        method, fault = source.choice(METHODS), source.choice(FAULTS)
        with tempfile.TemporaryDirectory() as folder:
            ends[fault, str(one(method, fault, folder))] += 1
    print(f"torchrun: {runs} runs in {time.perf_counter() - start:.0f} s")
    for (fault, end), count in sorted(ends.items()):
        print(f"  {fault:<10} -> {end:<40} {count}")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
