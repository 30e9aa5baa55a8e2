import json
import os
import subprocess
import sys

import pytest
from ranks import LOOPBACK, PROJECT, expect


@pytest.mark.usefixtures("requires_gossip")
def test_all_trainers_learn_under_torchrun(tmp_path):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
    race = [PROJECT / "race.py", "--synthetic", "--batches", "60", "--batch-size", "16", "--out", tmp_path / "race.png"]
    environment = {**os.environ, "GLOO_SOCKET_IFNAME": LOOPBACK, "OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
    # The script ends a deadlock itself.
    process = subprocess.run(
        [*torchrun, "--nproc-per-node", "2", *race], env=environment, text=True, capture_output=True
    )

    errors = process.stderr.splitlines()
    lines = [line.strip() for line in errors if "mylayup" in line or "Error" in line or "Timeout" in line]
    hint = "Finish parts 1, 2 and 4 first. To see all output, run the command in README.md."
    # If a thread dies, the replicas may go on learning without gossip.
    is_clean = process.returncode == 0 and "Exception in thread" not in process.stderr
    expect(is_clean, "the race finishes without an error", "\n              ".join(lines[:12] or errors[-12:]), hint)

    for result in json.loads((tmp_path / "race.json").read_text()):
        yours = f"{result['accuracies'][-1]:.0%} with {result['method']}"
        expect(result["accuracies"][-1] > 0.8, "at least 80% accuracy on an easy task", yours, hint)
