import json
import os
import subprocess
import sys

from ranks import LOOPBACK, PROJECT, expect


def test_all_trainers_learn_under_torchrun(tmp_path):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
    race = [PROJECT / "race.py", "--synthetic", "--batches", "60", "--batch-size", "16", "--out", tmp_path / "race.png"]
    environment = {**os.environ, "GLOO_SOCKET_IFNAME": LOOPBACK, "OMP_NUM_THREADS": "1"}
    # The script ends a deadlock itself.
    process = subprocess.run(
        [*torchrun, "--nproc-per-node", "2", *race], env=environment, text=True, capture_output=True
    )

    errors = process.stderr.splitlines()
    lines = [line.strip() for line in errors if "mylayup" in line or "Error" in line or "Timeout" in line]
    hint = "Finish parts 1, 2 and 4 first. To see all output, run the command in README.md."
    expect(process.returncode == 0, "the race finishes", "\n              ".join(lines[:12] or errors[-12:]), hint)

    for result in json.loads((tmp_path / "race.json").read_text()):
        yours = f"{result['accuracies'][-1]:.0%} with {result['method']}"
        expect(result["accuracies"][-1] > 0.8, "at least 80% accuracy on an easy task", yours, hint)
