"""Commands, comparisons and the lessons' hardware runs use CUDA graphs, and say when they do not."""

import json

import pytest
from gpus import ONE_GPU, small_task
from typer.testing import CliRunner

import minilayup as lu
from minilayup.cli import app
from minilayup.course import hardware as module
from minilayup.experiments.race import runner

SHORT = {"samples": 64, "batch_size": 16, "seeds": 1, "devices": ONE_GPU, "progress": False}


def invoke(*words):
    outcome = CliRunner().invoke(app, list(map(str, words)), catch_exceptions=False)
    assert outcome.exit_code == 0, outcome.output
    return outcome.output


def synchronizing_loss(model, batch):
    loss = lu.tasks.classification_loss(model, batch)
    loss.item()
    return loss


def make_uncapturable_task():
    task = small_task()
    return lu.Task(task.model, task.train, task.test, synchronizing_loss, task.accuracy)


@pytest.mark.filterwarnings("ignore:The schedule keeps")  # This short race ends early in its warm-up.
def test_race_trains_through_graphs_and_writes_its_report(tmp_path):
    invoke("race", "--device", "gpu", "--workers", 2, "--samples", 256, "--seeds", 1, "--no-opening", "--out", tmp_path)
    comparisons = json.loads((tmp_path / "results.json").read_text("utf-8"))["comparisons"]
    runs = [run for comparison in comparisons for runs in comparison["results"].values() for run in runs]
    assert [run["settings"]["cuda_graphs"] for run in runs] == [True] * 10
    assert all(run["samples"] >= 256 for run in runs)
    assert "All methods replay their passes from CUDA graphs" in (tmp_path / "report.html").read_text("utf-8")


def test_race_is_eager_for_all_methods_if_one_cannot_use_graphs(monkeypatch):
    trials = {}
    methods = runner.contestants(2) | {"Alignment": lu.FeedbackAlignment()}
    monkeypatch.setattr(runner, "contestants", lambda workers: methods)
    monkeypatch.setattr(runner, "fashion_mnist", lambda model: small_task())
    monkeypatch.setattr(runner, "_run_trials", lambda race, comparisons, planned, say: trials.update(planned))
    race = lu.Sweep("race")
    runner.run_race(race, devices=ONE_GPU, equal_rate=0.1)
    assert {each.options["cuda_graphs"] for each in trials.values()} == {False}
    assert race.notes[-1].startswith("All methods run without CUDA graphs. One of them cannot use graphs. Alignment: ")
    with pytest.raises(lu.ArgumentError, match="Alignment: "):
        runner.run_race(race, devices=ONE_GPU, equal_rate=0.1, cuda_graphs=True)


def test_train_and_resume_commands_take_the_flag(tmp_path):
    def has_graphs(*words):
        invoke(*words, "--out", tmp_path)
        return json.loads((tmp_path / "result.json").read_text("utf-8"))["settings"].get("cuda_graphs", False)

    path = tmp_path / "run.pt"
    words = ["sgd", "--model", "small-mlp", "--device", "gpu", "--cuda-graphs", "--save", path]
    assert has_graphs("train", *words, "--samples", 64)
    assert has_graphs("resume", path, "--samples", 128)
    assert not has_graphs("resume", path, "--samples", 192, "--no-cuda-graphs")


def test_comparison_uses_graphs_in_tuning_and_in_cached_runs(tmp_path):
    options = {"rates": [0.1], "tuning_seeds": [100], "cache": tmp_path, "cuda_graphs": True, **SHORT}
    for _ in range(2):
        comparison = lu.compare(small_task(), [lu.SGD()], **options)
        assert "with the engine Threads and CUDA graphs." in str(comparison.table())
    entries = [json.loads(path.read_text("utf-8")) for path in tmp_path.iterdir()]
    assert [entry["result"]["settings"]["cuda_graphs"] for entry in entries] == [True, True]


def test_comparison_refuses_or_names_a_method_that_cannot_use_graphs():
    methods = {"SGD": lu.SGD(), "Alignment": lu.FeedbackAlignment()}
    with pytest.raises(lu.ArgumentError, match="Alignment: "):
        lu.compare(small_task(), methods, lr=0.1, cuda_graphs=True, **SHORT)
    with pytest.warns(UserWarning, match="Training without CUDA graphs") as caught:
        sweep = lu.sweep(small_task(), methods, {"equal": {}}, lr=0.1, target=0.9, cuda_graphs="auto", **SHORT)
    assert len(caught) == 1
    for output in (sweep.table(), sweep.comparisons["equal"]):
        assert "Runs of Alignment used no CUDA graphs" in " ".join(str(output).split())


def make_hardware(monkeypatch, task):
    monkeypatch.setattr(module, "create_workload", lambda name, is_large: module.Workload(task, 16, 0.1))
    monkeypatch.setattr(module, "STEADY_BATCHES", 16)
    return module.Hardware(gpus=ONE_GPU)


def test_prediction_derives_from_a_step_that_ran_as_the_run_did(monkeypatch):
    hardware = make_hardware(monkeypatch, small_task())
    steps = [hardware.time_step(), hardware.time_step(cuda_graphs=False), hardware.time_step(trace=False)]
    runs = [hardware.run(lu.SGD(), "replayed"), hardware.run(lu.SGD(), cuda_graphs=False)]
    runs.append(hardware.run(lu.SGD(), "untraced", trace=False))
    with pytest.warns(UserWarning, match="Training without CUDA graphs"):
        runs.append(hardware.run(lu.FeedbackAlignment()))
    assert [run.single for run in runs] == [16 / step.total for step in (*steps, steps[1])]
    assert "Only these runs used CUDA graphs: replayed; untraced." in " ".join(repr(hardware.report(runs)).split())


def test_hardware_warns_once_about_a_model_that_cannot_be_captured(monkeypatch):
    hardware = make_hardware(monkeypatch, make_uncapturable_task())
    with pytest.warns(UserWarning, match="Training without CUDA graphs") as caught:
        runs = [hardware.run(lu.SGD(), curve=True), hardware.run(lu.Hogwild(2))]
    assert len(caught) == 1
    assert "CUDA graphs (lesson" not in repr(hardware.report(runs))
