"""The performance figure of runs over several machines: three hosts on this one, which a slow network joins."""

from __future__ import annotations

import json
import os
import sys
from functools import partial

from ... import rules
from ...methods import DDP, LayUp, Method
from ...runtime.multinode.rendezvous import Ranks
from ...task import Task
from ...train import train
from .network import Network, NoNetwork
from .timing import Figure, ratios, task

HOSTS, MBITS, ROWS = 3, 200, 64
BATCHES = {DDP: 120, LayUp: 1200}  # of one run, so that each takes seconds


def hosts(pairs: int, tiny: bool = False) -> Figure:
    """LayUp against DDP over a network on which a gradient takes longer than computing it: 1.3 MB of an MLP."""
    command = [
        sys.executable,
        "-m",
        "minilayup.experiments.benchmarks.multinode",
        str(min(pairs, 5)),
        "tiny" if tiny else "full",
    ]
    try:
        with Network(MBITS) as network:
            for rank in range(HOSTS):
                ranks = Ranks(rank, HOSTS, local=0, here=1, address=network.address(0), port=29500)
                network.start(command, {**os.environ, **ranks.environment()})
            said = network.hosts[0].communicate()[0]
    except NoNetwork as error:
        return Figure.missing("hosts", str(error))
    if network.hosts[0].returncode:
        raise RuntimeError(f"the first of the hosts has failed:\n{said}")
    what = f"samples/s, {HOSTS} hosts with {MBITS} Mbit/s each, MLP: LayUp / torch DDP on gloo"
    return Figure.of("hosts", what, json.loads(said.splitlines()[-1]), 2.0, ">=")


def of_one_rank(pairs: int, tiny: bool) -> list[float]:
    """What each host does: the same runs in the same order."""
    made = task("mlp")
    ddp, layup = (partial(per_sample, made, method, tiny) for method in (DDP(HOSTS), LayUp(HOSTS)))
    return ratios(ddp, layup, pairs)


def per_sample(task: Task, method: Method, tiny: bool) -> float:
    """Seconds, by the run's own clock, for each sample that all hosts together have trained."""
    run = train(
        task,
        method,
        samples=ROWS * (9 if tiny else BATCHES[type(method)]),
        batch_size=ROWS,
        rule=rules.SGD(lr=0.01),
        engine="torchrun",
        trace=False,
        evaluate_every=10**9,
        progress=False,
    )
    return 1 / run.samples_per_second


if __name__ == "__main__":
    sys.stdout.write(json.dumps(of_one_rank(int(sys.argv[1]), sys.argv[2] == "tiny")))
