"""Minimal workloads for smoke tests of the benchmarks, whose timings are then meaningless."""

import itertools
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

import minilayup as lu
from minilayup.experiments.benchmarks import (
    accuracy,
    call_cost,
    host_cost,
    loading,
    multinode,
    operations,
    plain_loop,
    processes,
    suite,
)


def shrink_benchmarks(patch: pytest.MonkeyPatch) -> None:
    """Make every benchmark train for only a few steps."""
    squares = (float(count**2) for count in itertools.count())
    workloads = {name: replace(workload, steps=2) for name, workload in plain_loop.WORKLOADS.items()}
    replacements = {
        accuracy: {"SAMPLES": 10 * accuracy.BATCH_SIZE, "EVALUATIONS": 2, "GRID": accuracy.GRID[:1]},
        lu.Result: {"to_target": lambda result, target: result.seconds},  # So short a run misses the target.
        call_cost: {"SIZES": dict.fromkeys(call_cost.SIZES, call_cost.Size(256, steps=10))},
        # On a real clock, noise could make the difference between two short runs negative.
        host_cost: {"FEW_STEPS": 2, "STEPS": 2, "time": SimpleNamespace(process_time=squares.__next__)},
        loading: {"STEPS": 4, "NUM_WORKERS": 1},
        multinode: {"BATCHES": (9, 9)},
        operations: {"models": SimpleNamespace(resnet18=partial(lu.models.mlp, width=8, inputs=64))},
        plain_loop: {"WORKLOADS": workloads},
        processes: {"BATCHES": dict.fromkeys(processes.BATCHES, 8), "SENDS": 10},
        suite: {"BATCHES": dict.fromkeys(suite.BATCHES, 1), "RATE_BATCHES": 4, "MANY_WORKERS": 16},
    }
    for owner, values in replacements.items():
        for name, value in values.items():
            patch.setattr(owner, name, value)
