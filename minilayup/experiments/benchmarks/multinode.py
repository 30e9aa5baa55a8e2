"""The multi-node benchmark: three simulated nodes on this machine, connected by a slow network."""

import json
import os
import sys
from functools import partial

from ... import rules
from ...methods import DDP, LayUp, Method
from ...runtime.network.rendezvous import Ranks
from ...task import Task
from .network import VirtualNetwork
from .timing import LR, BenchmarkResult, make_task, ratios, train_steps

NODES = 3
MBITS = 200
BATCH_SIZE = 64
BATCHES = (120, 1200)  # Per run of DDP and of LayUp, chosen so that each run takes a few seconds.


def measure_multinode(pairs: int) -> BenchmarkResult:
    """Measure LayUp's throughput relative to DDP's when communication is the bottleneck.

    Sending the MLP's 1.3 MB gradient takes longer than computing it.
    """
    command = [sys.executable, "-m", __name__, json.dumps([min(pairs, 5), *BATCHES])]
    with VirtualNetwork(MBITS) as network:
        for rank in range(NODES):
            ranks = Ranks(rank, NODES, local=0, here=1, address=network.address(0), port=29500)
            network.start(command, {**os.environ, **ranks.environment()})
        output, _ = network.hosts[0].communicate()

    if network.hosts[0].returncode:
        raise RuntimeError(f"Rank 0 of the multi-node benchmark failed with this output:\n{output}")
    description = f"samples/s, {NODES} nodes with {MBITS} Mbit/s each, MLP: LayUp / torch DDP on gloo"
    return BenchmarkResult.of(description, json.loads(output.splitlines()[-1]), 2.0, ">=")


def run_rank(pairs: int, ddp_steps: int, layup_steps: int) -> list[float]:
    """Run the benchmark on this rank. All ranks must perform the same runs in the same order."""
    task = make_task("mlp")
    ddp = partial(time_per_sample, task, DDP(NODES), ddp_steps)
    layup = partial(time_per_sample, task, LayUp(NODES), layup_steps)
    return ratios(ddp, layup, pairs)


def time_per_sample(task: Task, method: Method, steps: int) -> float:
    """Train and return the seconds per sample, counting the samples of all ranks."""
    result = train_steps(task, method, steps, BATCH_SIZE, rule=rules.SGD(lr=LR), engine="torchrun", trace=False)
    return 1 / result.samples_per_second


if __name__ == "__main__":
    json.dump(run_rank(*json.loads(sys.argv[1])), sys.stdout)
