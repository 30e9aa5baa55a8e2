"""Compare the calibrated virtual clock's throughput with real two-worker runs that were not used to calibrate it.

    python bench/calibration.py

Writes data/results/calibration.json in about 15 minutes. It needs two idle cores. The torchrun rows need Linux, root
and tc (Debian: apt install iproute2), because their ranks run in network namespaces with a slowed link between them.

A shared machine changes speed within minutes, so each round calibrates again before its real runs.
"""

import json
import os
import sys
from pathlib import Path
from statistics import median
from typing import Any

import minilayup as lu
from minilayup.display.json_output import format_json, machine_info, round_floats
from minilayup.experiments.benchmarks.network import VirtualNetwork
from minilayup.runtime.network.rendezvous import Ranks

ROUNDS = 7
MODEL = "cnn"
SECONDS = 3.0
MBITS = 50
PAYLOAD = 1448 / 1514  # The TCP payload of a full Ethernet frame, which is what the rate limit counts.
METHODS = {"DDP": lu.DDP(2), "LocalSGD": lu.LocalSGD(2, steps=4), "LayUp": lu.LayUp(2)}
SLOWDOWNS = (1.0, 4.0)
CASES = [(name, slowdown) for name in METHODS for slowdown in SLOWDOWNS]
OPTIONS: dict[str, Any] = {
    "batch_size": 64,
    "lr": 0.01,
    "evaluate_every": 10**9,
    "score_worker0": False,
    "progress": False,
}


def measure(task: lu.Task, **options: Any) -> list[float]:
    """Return the samples per second of each case. A real run is not charged the final averaging, so neither is any."""
    throughputs = []
    for name, slowdown in CASES:
        result = lu.train(task, METHODS[name], slow={1: slowdown}, **OPTIONS, **options)
        throughputs.append(result.samples / (result.seconds - result.points[-1].averaging_seconds))
    return throughputs


def measure_with_torchrun() -> list[float]:
    """Run all cases on two hosts, whose ranks get the environment that torchrun sets."""
    with VirtualNetwork(MBITS, burst_kb=8) as network:
        for rank in range(2):
            ranks = Ranks(rank, 2, local=0, here=1, address=network.address(0), port=29500)
            environment = {**os.environ, **ranks.environment(), "OMP_NUM_THREADS": "1"}
            network.start([sys.executable, __file__, "rank"], environment)
        output, _ = network.hosts[0].communicate()
    if network.hosts[0].returncode:
        raise RuntimeError(f"Rank 0 failed with this output:\n{output}")
    return list(json.loads(output.splitlines()[-1]))


def main() -> None:
    task = lu.tasks.fashion_mnist(MODEL)
    if sys.argv[1:] == ["rank"]:
        print(json.dumps(measure(task, engine="torchrun", seconds=SECONDS)))
        return

    links = {"processes": None, f"torchrun, {MBITS} Mbit/s": lu.Link(bandwidth=PAYLOAD * MBITS * 1e6 / 8)}
    pairs: dict[tuple[str, str, float], list[tuple[float, float]]] = {}
    for _ in range(ROUNDS):
        for engine, link in links.items():
            virtual = lu.Virtual.calibrated(task, batch_size=OPTIONS["batch_size"], engine=engine.split(",")[0])
            print(virtual, flush=True)
            real = measure(task, engine="processes", seconds=SECONDS) if link is None else measure_with_torchrun()
            predicted = measure(task, engine=virtual, link=link, samples=80 * OPTIONS["batch_size"], trace=False)
            for case, pair in zip(CASES, zip(predicted, real)):
                pairs.setdefault((engine, *case), []).append(pair)
                print(
                    engine,
                    *case,
                    f"predicted {pair[0]:,.0f}, measured {pair[1]:,.0f}: {pair[0] / pair[1]:.2f}",
                    flush=True,
                )

    rows = [
        {
            "engine": engine,
            "method": method,
            "slowdown": slowdown,
            "predicted": median(predicted for predicted, _ in values),
            "measured": median(measured for _, measured in values),
            "ratios": [predicted / measured for predicted, measured in values],
        }
        for (engine, method, slowdown), values in pairs.items()
    ]
    path = Path(__file__).parents[1] / "data" / "results" / "calibration.json"
    path.write_text(format_json({"model": MODEL, "machine": machine_info(), "rows": round_floats(rows)}), "utf-8")
    print("Wrote", path.name)


if __name__ == "__main__":
    main()
