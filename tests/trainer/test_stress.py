"""Under heavy thread contention, every gradient is applied exactly once.

Each case runs in a separate process, because a failure can crash the interpreter.
"""

import json
from functools import partial

import pytest
import torch
from common import run_isolated, slow_case

import minilayup as lu
from minilayup.models import mlp


def record_runs(method_type):
    """Return a subclass of a method and the list in which it records its runs, to inspect their counters."""
    runs = []

    class Recording(method_type):
        def programs(self, run):
            runs.append(run)
            return super().programs(run)

    return Recording, runs


CASES = {
    "pd": partial(lu.PDASGD, 1, 4),
    "pd, stashed": partial(lu.PDASGD, 2, 3, weights="stashed", update="block"),
    "hogwild": partial(lu.Hogwild, 4, update="layer"),
    "layup": partial(lu.LayUp, 4, probability=0.5),
    "layup, by layer, over a link": partial(lu.LayUp, 4, exchange="push-sum", draw="layer"),
}


def stress(name: str, batches: int) -> None:
    """Train one case and print the run's counters as JSON."""
    rng = torch.Generator().manual_seed(0)
    x = torch.randn(512, 16, generator=rng)
    y = (x @ torch.randn(16, 3, generator=rng)).argmax(1)
    task = lu.Task(partial(mlp, 16, 1, 16, 3), (x, y), (x, y), lu.tasks.classification_loss)
    case = CASES[name]
    method_type, runs = record_runs(case.func)
    # A round trip is shorter than any step, so no send is skipped, however fast the machine is.
    link = lu.Link(latency=1e-6, loss=0.1, lost="returned") if "link" in name else None
    result = lu.train(
        task,
        method_type(*case.args, **case.keywords),
        samples=4 * batches,
        batch_size=4,
        link=link,
        rule=lu.rules.SGD(0.01),
        evaluate_every=4 * batches,
        progress=False,
    )
    (run,) = runs
    counts = {
        "samples": result.samples,
        "updates": result.updates,
        "versions": [[layer.version for layer in replica.layers] for replica in run.replicas],
        "by replica": [replica.batches for replica in run.replicas],
        "traced": [sum(result.trace.staleness(k).values()) for k in range(len(result.trace.layers))],
        "merges": result.merges,
        "before": result.points[0].score,
        "after": result.score,
    }
    print(json.dumps(counts))


def run_case(name: str, batches: int) -> dict:
    process = run_isolated(stress, name, batches)
    assert process.returncode == 0, process.stderr
    return json.loads(process.stdout)


@pytest.mark.ci_cases("*-1000")
@pytest.mark.parametrize("name, batches", [("pd", 6_000), ("pd, stashed", 1_000), ("hogwild", 6_000)])
def test_shared_replica_applies_every_gradient_once(name, batches):
    counts = run_case(name, batches)
    assert counts["updates"] == batches
    assert counts["samples"] == 4 * batches
    assert counts["versions"] == [[batches] * 2]
    assert counts["traced"] == [batches] * 2
    assert counts["after"] < counts["before"]


@pytest.mark.parametrize("name, batches", [slow_case("layup", 2_000), slow_case("layup, by layer, over a link", 1_000)])
def test_replicas_apply_every_gradient_and_merge_once(name, batches):
    counts = run_case(name, batches)
    assert counts["updates"] == sum(counts["by replica"]) == batches
    assert counts["traced"] == [batches] * 2  # The trace counts optimizer steps, not merges.
    assert counts["merges"] > batches / 4
    assert sum(map(sum, counts["versions"])) == 2 * batches + counts["merges"]
    assert counts["after"] < counts["before"]
