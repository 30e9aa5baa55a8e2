"""A failed evaluation stops every kind of experiment, and is never cached."""

from dataclasses import replace
from functools import partial

import pytest
import torch
from typer.testing import CliRunner

import minilayup as lu
from minilayup.cli import app
from minilayup.errors import DataError
from minilayup.experiments import parallel, trials
from minilayup.experiments.benchmarks import accuracy as accuracy_benchmark
from minilayup.experiments.critical import critical_rate
from minilayup.experiments.paper.protocol import Condition, Contestant, Protocol, Study
from minilayup.host.limits import cores
from tests.experiments.helpers import compare
from tests.experiments.tiny_task import make_tiny_task

FAILURE = r"SGD\(.*\) with seed \d+ and learning rate .* failed \(OSError: The disk is gone\.\)"


class Counting(torch.nn.Linear):
    """A model that counts its training steps."""

    def __init__(self):
        super().__init__(6, 4)
        self.register_buffer("steps", torch.zeros(()))

    def forward(self, inputs):
        self.steps += self.training
        return super().forward(inputs)


def fail_after(steps, model, batch):
    if model.steps > steps:
        raise OSError("The disk is gone.")
    return lu.tasks.classification_accuracy(model, batch)


def make_task(*_, **__):
    """Return a task whose evaluations fail after three training steps."""
    return replace(make_tiny_task(), model=Counting, accuracy=partial(fail_after, 3))


def run_protocol(cache):
    study = Study(Protocol(samples=96, batch_size=8, evaluations=1, seeds=2, configurations=1), cache, progress=False)
    study.measure("title", [(Condition("plain", make_task()), Contestant("SGD", lu.SGD()))])


def run_sweep(cache):
    options = {"samples": 96, "batch_size": 8, "lr": 0.1, "engine": "virtual", "progress": False}
    lu.sweep(make_task(), [lu.SGD()], {"plain": {}}, target=0.99, cache=cache, **options)


EXPERIMENTS = {
    "compare": lambda cache: compare([lu.SGD()], make_task(), cache=cache),
    "threads": lambda cache: compare([lu.SGD()], make_task(), cache=cache, engine="threads"),
    "rates": lambda cache: compare([lu.SGD()], make_task(), cache=cache, rates=[0.1, 0.2]),
    "configurations": lambda cache: compare([lu.SGD()], make_task(), cache=cache, configurations=2),
    "critical": lambda cache: critical_rate(
        make_task(), lu.SGD(), target=0.5, low=0.1, high=1.0, samples=96, batch_size=8, cache=cache
    ),
    "sweep": run_sweep,
    "protocol": run_protocol,
}


@pytest.fixture
def no_process_pool(monkeypatch):
    monkeypatch.setattr(trials, "_compute_in_processes", lambda *_: iter(()))


@pytest.mark.parametrize("has_cache", [False, True], ids=["uncached", "cached"])
@pytest.mark.parametrize("name", EXPERIMENTS)
def test_failed_evaluation_stops_the_experiment(name, has_cache, tmp_path, no_process_pool):
    with pytest.raises(DataError, match=FAILURE):
        EXPERIMENTS[name](tmp_path if has_cache else None)
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_failure_in_the_pool_reaches_the_caller_and_earlier_runs_stay_cached(tmp_path, monkeypatch):
    monkeypatch.setattr(parallel, "cores", lambda: cores()[:1])  # The trials then finish in order.
    task = make_task()
    short, long = (trials.Trial(task, lu.SGD(), {"samples": n, "batch_size": 8, "engine": "virtual"}) for n in (8, 96))
    monkeypatch.setattr(trials, "train", lambda *_, **__: pytest.fail("The trial did not run in the pool."))
    with pytest.raises(DataError, match=FAILURE):
        list(trials.run_all([short, long], tmp_path))
    assert [path.stem for path in tmp_path.iterdir()] == [short.key()]


@pytest.mark.parametrize(
    "module, arguments",
    [
        ("commands.compare", "compare sgd --samples 320 --cache cache"),
        ("experiments.race.runner", "race --no-opening --engine virtual --workers 2 --samples 640 --seeds 1"),
    ],
    ids=["compare", "race"],
)
def test_command_reports_a_failed_evaluation_in_one_line(module, arguments, tmp_path, monkeypatch, no_process_pool):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(f"minilayup.{module}.fashion_mnist", make_task)
    result = CliRunner().invoke(app, [*arguments.split(), "--out", "out"], catch_exceptions=False)
    assert result.exit_code == 2
    assert "OSError: The disk is gone." in result.stderr.splitlines()[-1]


@pytest.mark.slow
def test_accuracy_benchmark_does_not_take_a_failed_evaluation_for_a_miss(monkeypatch):
    monkeypatch.setattr(accuracy_benchmark, "SAMPLES", 640)
    monkeypatch.setattr(accuracy_benchmark, "EVALUATIONS", 1)
    with pytest.raises(DataError, match=FAILURE):
        accuracy_benchmark.time_to_target(make_task(), lu.SGD(), lr=0.1, seed=0, slow=1.0)
