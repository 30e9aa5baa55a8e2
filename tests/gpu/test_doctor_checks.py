"""The checks of `minilayup doctor --gpu` pass on the GPUs under test, and simulated results are labeled."""

import json

import pytest
import torch
from gpus import ONE_GPU, TWO_GPUS, gpu, placements, simulated_only, small_task, two_gpus
from typer.testing import CliRunner

import minilayup as lu
from minilayup.cli import app
from minilayup.commands.doctor import check_gpu
from minilayup.commands.gpu_doctor import agreement, communication, isolation
from minilayup.commands.gpu_doctor.agreement import check_resume
from minilayup.commands.gpu_doctor.checks import list_checks
from minilayup.commands.gpu_doctor.outcome import WrongResult
from minilayup.experiments.race.report import curves
from minilayup.experiments.race.verdict import Standings
from minilayup.runtime.gpu.graphs import GraphSequence

CHECKS = {check.name: check for check in list_checks()}


@two_gpus
@pytest.mark.parametrize("name", ["cnn", "float16-sync-sgd", "method-bll-2gpus", "graphs-sgd", "graphs-layup"])
def test_check_passes(name):
    assert CHECKS[name].function(TWO_GPUS[: CHECKS[name].gpus]).status == "passed"


@pytest.mark.parametrize("name", ["graphs-sgd", "graphs-sync-sgd", "graphs-layup"])
def test_replay_that_breaks_during_training_is_detected(monkeypatch, name):
    def replay_only_events(sequence):
        return (event for _, events in sequence.segments for event in events)

    def train_with_broken_replay(*args, **options):
        def break_replay(point, model):
            if point.samples:  # The run's own check of the graphs has passed by then.
                monkeypatch.setattr(GraphSequence, "replay", replay_only_events)

        return lu.train(*args, on_evaluation=break_replay if options.get("cuda_graphs") else None, **options)

    monkeypatch.setattr(agreement, "train", train_with_broken_replay)
    with pytest.raises(WrongResult, match="differs from an eager run"):
        CHECKS[name].function(ONE_GPU)


@simulated_only
@placements
def test_unrestored_gpu_generator_is_detected(monkeypatch, devices):
    generators = [torch.Generator(), torch.Generator()]  # One per device, as in CUDA.

    def select(device):
        return generators[torch.device(device).index]

    def dropout(x, p=0.5, training=True, inplace=False):
        return x * (torch.rand(x.shape, generator=select(x.device)) > p).to(x.device) if training else x

    monkeypatch.setattr(torch.nn.functional, "dropout", dropout)
    monkeypatch.setattr(gpu, "manual_seed_all", lambda seed: [generator.manual_seed(seed) for generator in generators])
    monkeypatch.setattr(gpu, "get_rng_state", lambda device: select(device).get_state())
    monkeypatch.setattr(gpu, "set_rng_state", lambda state, device: select(device).set_state(state))
    assert check_resume(devices).status == "passed"

    monkeypatch.setattr(gpu, "set_rng_state", lambda state, device: None)
    with pytest.raises(WrongResult, match="uninterrupted"):
        check_resume(devices)


@two_gpus
@simulated_only
def test_processes_communicate_but_nccl_is_skipped():
    assert communication.check_shared_tensors(TWO_GPUS, start="forkserver").status == "passed"
    assert communication.check_nccl(TWO_GPUS, start="forkserver").status == "skipped"


@two_gpus
def test_peak_memory_includes_worker_processes():
    values = CHECKS["speed-ddp-processes"].function(TWO_GPUS).values
    assert values["worker_processes"] == 2
    assert values["peak_bytes"][TWO_GPUS[1]] > 2048 * 28 * 28 * 4  # Only worker 1 copies the data there.


@simulated_only
def test_doctor_labels_simulated_gpus(monkeypatch, tmp_path):
    monkeypatch.setattr(isolation, "START_METHOD", "forkserver")
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(app, ["doctor", "--gpu", "--only", "plain-loop"])
    assert result.exit_code == 0, result.output
    assert "peak memory on simulated GPUs" in result.output
    report = json.loads((tmp_path / "minilayup-gpu-report.json").read_text())
    assert report["simulated"] is True
    assert report["checks"]["speed-plain-loop"]["message"].startswith("[simulated]")
    assert "simulated" in check_gpu().text


@simulated_only
def test_experiments_label_simulated_gpus():
    options = {"samples": 128, "seeds": 1, "target": 0.1, "devices": ONE_GPU, "progress": False}
    race = lu.sweep(small_task(), [lu.SGD()], {"equal": {}}, **options)
    comparison = race.comparisons["equal"]
    run = lu.Result.from_dict(comparison.first_run.to_dict())
    tables = [comparison.table(), race.table(), Standings(race, "equal").tabulate()]
    for output in (run.summary(), comparison.to_dict(), race.rows(), curves(comparison), *tables):
        assert "simulated GPUs" in str(output)
