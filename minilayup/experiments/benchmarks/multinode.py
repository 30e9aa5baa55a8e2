"""The multi-node benchmark: three simulated nodes on this machine, connected by a slow network."""

from __future__ import annotations

import json
import os
import sys
from functools import partial

from ... import rules
from ...methods import DDP, LayUp, Method
from ...runtime.network.rendezvous import Ranks
from ...task import Task
from .network import Network, NoNetwork
from .timing import LR, BenchmarkResult, make_task, ratios, train_steps

NODES = 3
MBITS = 200
BATCH_SIZE = 64
BATCHES = {DDP: 120, LayUp: 1200}  # Per run, chosen so that each run takes a few seconds.


def measure_multinode(pairs: int, tiny: bool = False) -> BenchmarkResult:
    """Measure LayUp's throughput relative to DDP's when communication is the bottleneck.

    Sending the MLP's 1.3 MB gradient takes longer than computing it.
    """
    command = [
        sys.executable,
        "-m",
        "minilayup.experiments.benchmarks.multinode",
        str(min(pairs, 5)),
        "tiny" if tiny else "full",
    ]
    try:
        with Network(MBITS) as network:
            for rank in range(NODES):
                ranks = Ranks(rank, NODES, local=0, here=1, address=network.address(0), port=29500)
                network.start(command, {**os.environ, **ranks.environment()})
            output, _ = network.hosts[0].communicate()
    except NoNetwork as error:
        return BenchmarkResult.missing("hosts", str(error))

    if network.hosts[0].returncode:
        raise RuntimeError(f"Rank 0 of the multi-node benchmark failed with this output:\n{output}")
    description = f"samples/s, {NODES} nodes with {MBITS} Mbit/s each, MLP: LayUp / torch DDP on gloo"
    return BenchmarkResult.of("hosts", description, json.loads(output.splitlines()[-1]), 2.0, ">=")


def run_rank(pairs: int, tiny: bool) -> list[float]:
    """Run the benchmark on this rank. All ranks must perform the same runs in the same order."""
    task = make_task("mlp")
    ddp = partial(time_per_sample, task, DDP(NODES), tiny)
    layup = partial(time_per_sample, task, LayUp(NODES), tiny)
    return ratios(ddp, layup, pairs)


def time_per_sample(task: Task, method: Method, tiny: bool) -> float:
    """Train and return the seconds per sample, counting the samples of all ranks."""
    steps = 9 if tiny else BATCHES[type(method)]
    result = train_steps(task, method, steps, BATCH_SIZE, rule=rules.SGD(lr=LR), engine="torchrun", trace=False)
    return 1 / result.samples_per_second


if __name__ == "__main__":
    sys.stdout.write(json.dumps(run_rank(int(sys.argv[1]), sys.argv[2] == "tiny")))
