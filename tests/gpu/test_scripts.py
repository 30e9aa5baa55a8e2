"""GPU scenarios that could crash the interpreter and therefore need subprocesses."""

import json
import subprocess
import sys
from pathlib import Path

from gpus import IS_SIMULATED

HERE = Path(__file__).parent
BATCHES = 400 if IS_SIMULATED else 2000


def run_script(script, *arguments):
    """Run a script and parse its last line of output as JSON."""
    command = [sys.executable, str(HERE / script), *map(str, arguments)]
    process = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert process.returncode == 0, process.stderr
    return json.loads(process.stdout.splitlines()[-1])


def test_every_gradient_is_applied_exactly_once(device, note):
    for name, outcome in run_script("counts.py", device, BATCHES).items():
        note(
            f"4 threads, {name}: updates, updates per layer, samples/s",
            f"{outcome['updates']}, {outcome['writes']}, {outcome['samples/s']:,.0f}",
        )
        assert outcome["samples"] == outcome["updates"] == BATCHES
        assert set(outcome["writes"]) == {BATCHES}


def test_two_processes_share_a_tensor_through_cuda_ipc(device, note):
    outcome = run_script("ipc.py", device)
    note("CUDA IPC: values that two processes left in one tensor", outcome["rows"])
    assert outcome == {"rows": [[1000.0], [1000.0]], "same": True}
