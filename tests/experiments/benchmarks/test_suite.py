"""Tests that benchmarks run and are reported correctly. No test asserts a timing."""

import json
import math

import pytest
import torch

from minilayup.errors import ArgumentError
from minilayup.experiments.benchmarks import suite
from minilayup.experiments.benchmarks.timing import BenchmarkResult
from tests.experiments.benchmarks.tiny import shrink_benchmarks

QUICK = {"step-mlp", "layup-mlp", "gradient-memory", "put", "trace", "virtual-rate", "virtual-scale", "cost-one-mlp"}


def select_representatives():
    """Return one name from each group of benchmarks that differ only in model, lesson or slowdown factor.

    The "hosts" benchmark is tested in tests/trainer/torchrun, and the operation counts in tests/gpu.
    """
    names = {}
    for name, benchmark in suite.BENCHMARKS.items():
        function = getattr(benchmark, "func", benchmark)
        baseline = getattr(benchmark, "args", ())[1:]
        names.setdefault((function, baseline), name)
    return [name for name in names.values() if name not in ("hosts", "cost-ops-sgd")]


REPRESENTATIVES = select_representatives()


def test_every_benchmark_group_is_represented():
    assert len(REPRESENTATIVES) >= 14
    assert QUICK <= set(REPRESENTATIVES)


@pytest.mark.ci_cases(
    "*-mlp",
    "put",
    "*slow-4",
    "cost-cpu-sgd",
    "host-cost-train-1",
    "loading-one",
    "gradient-memory",
    "hogwild-recipe",
    "trace",
    "virtual-*",
)
@pytest.mark.sampled
@pytest.mark.parametrize(
    "name", [name if name in QUICK else pytest.param(name, marks=pytest.mark.slow) for name in REPRESENTATIVES]
)
def test_benchmark_runs_and_is_reported(name, monkeypatch):
    shrink_benchmarks(monkeypatch)
    threads = torch.get_num_threads()
    result = suite.BENCHMARKS[name](1)
    assert math.isfinite(result.median)
    assert result.median > 0
    assert result.spread == 0
    assert torch.get_num_threads() == threads

    results = {name: result, "second": BenchmarkResult.of("a / b", [2.0], 1.0)}
    table = suite.main_table(results)
    for key, row in results.items():
        assert key in table
        assert row.what in table
    stored = json.loads(suite.as_json(results))
    assert [(row["name"], row["median"]) for row in stored["figures"]] == [(name, result.median), ("second", 2.0)]
    assert "cores" in stored["machine"]


@pytest.mark.parametrize(
    "median, direction, met",
    [
        (0.9, "<=", True),
        (1.0, "<=", True),
        (1.1, "<=", False),
        (0.9, ">=", False),
        (1.0, ">=", True),
        (1.1, ">=", True),
    ],
)
def test_bound_is_checked_in_its_direction(median, direction, met):
    result = BenchmarkResult("a / b", median=median, spread=0.0, bound=1.0, direction=direction)
    assert result.met is met
    assert ("yes" if met else "NO") in suite.main_table({"f": result})
    assert json.loads(suite.as_json({"f": result}))["figures"][0]["met"] is met


def test_unavailable_benchmark_reports_the_reason(monkeypatch):
    monkeypatch.setenv("PATH", "")  # Hide the tools that create the network.
    results = suite.run_all(pairs=1, only="hosts")
    assert "hosts            not measured: setpriv was not found" in suite.main_table(results)
    assert json.loads(suite.as_json(results))["figures"][0]["median"] is None


def test_operation_counts_are_skipped_without_a_gpu(monkeypatch):
    monkeypatch.setattr("minilayup.experiments.benchmarks.operations.gpus", list)
    assert suite.main_table(suite.run_all(1, "cost-ops")).count("not measured: PyTorch finds no usable GPU") == 3


@pytest.fixture
def count_selected(monkeypatch):
    """Return a function that counts the benchmarks with a prefix that ``only`` selects, without running them."""
    monkeypatch.setattr(suite, "BENCHMARKS", dict.fromkeys(suite.BENCHMARKS, lambda pairs: None))

    def count(prefix, only):
        return sum(name.startswith(prefix) for name in suite.run_all(1, only))

    return count


@pytest.mark.parametrize(("only", "count"), [("", 0), ("memory", 0), ("1gb", 4), ("1gb-cpu", 2)])
def test_large_model_runs_only_on_request(only, count, count_selected):
    assert count_selected("1gb", only) == count


def test_all_other_benchmarks_run_by_default(count_selected):
    assert count_selected("", only="") == len(suite.BENCHMARKS) - 4


def test_cost_also_selects_the_host_costs(count_selected):
    assert count_selected("host-cost-", only="cost") == 4


def test_run_all_filters_by_name_and_validates_arguments(monkeypatch):
    shrink_benchmarks(monkeypatch)
    assert list(suite.run_all(pairs=1, only="step-m")) == ["step-mlp"]
    with pytest.raises(ArgumentError, match="import"):
        suite.run_all(pairs=1, only="imprt")
    with pytest.raises(ArgumentError, match="pairs"):
        suite.run_all(pairs=0, only="")
