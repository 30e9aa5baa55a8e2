"""`lu.resume` returns a checkpoint's model in one process, without training, writing, a launcher or a GPU."""

import os
import re
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

import minilayup as lu
from minilayup.cli import app
from minilayup.runtime.scheduling.threads import Clock
from minilayup.trainer.checkpoint.file import read, write
from tests.trainer.test_resume import METHODS, make_task

OPTIONS = {"batch_size": 8, "rule": lu.rules.SGD(0.05, momentum=0.9), "progress": False}


@pytest.fixture
def path(tmp_path):
    return tmp_path / "run.pt"


def read_without_training(path, **options):
    """Call `lu.resume`, and check that it starts no thread and changes neither the folder nor the RNG state."""
    files = {file: file.stat().st_mtime_ns for file in (path.parent, *path.parent.iterdir())}
    options.setdefault("task", make_task())
    rng_state = torch.get_rng_state()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Clock, "run", None)
        result = lu.resume(path, **options)
    assert {file: file.stat().st_mtime_ns for file in files} == files
    assert torch.equal(torch.get_rng_state(), rng_state)
    return result


def summarize(result):
    names = ("samples", "updates", "seconds", "unit", "score", "bytes_put", "merges", "masses", "lost_workers")
    weights = {name: tensor.tolist() for name, tensor in result.model.state_dict().items()}
    return {"weights": weights, "staleness": result.staleness(), **{name: getattr(result, name) for name in names}}


@pytest.mark.sampled
@pytest.mark.parametrize("name", METHODS)
def test_finished_checkpoint_gives_the_result_of_its_run(name, path):
    result = lu.train(make_task(), METHODS[name], samples=240, engine="virtual", save=path, **OPTIONS)
    assert summarize(read_without_training(path)) == summarize(result)


def train_until_interrupted(path, method, engine):
    """Return the summary of a run that a callback stops long before its limit."""
    options = {"samples": 10**6, "evaluate_every": 240, "on_evaluation": lambda point, model: point.samples > 0}
    result = lu.train(make_task(), method, engine=engine, save=path, **options, **OPTIONS)
    if os.environ.get("RANK") == "1":
        result.save(path.with_name("rank1.pt"))
    return summarize(result)


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["virtual", "threads", "processes"])
def test_interrupted_checkpoint_is_read_with_zero_samples(engine, path):
    expected = train_until_interrupted(path, lu.LayUp(2, exchange="push-sum"), engine)
    assert summarize(read_without_training(path, samples=0)) == expected


@pytest.mark.slow
def test_torchrun_checkpoint_is_read_without_a_launcher(path):
    expected, _ = lu.launch(train_until_interrupted, 2, path, lu.LayUp(2, exchange="push-sum"), "torchrun")
    result = read_without_training(path, samples=0)
    assert summarize(result) == expected

    copy = result.save(path.with_name("copy.pt"))
    assert summarize(read_without_training(copy, samples=0)) == expected
    with pytest.raises(lu.ArgumentError, match=r"Launch with torchrun.*samples=0"):
        lu.resume(path, task=make_task())
    with pytest.raises(lu.errors.DataError, match="no state for rank 0"):
        lu.resume(path.with_name("rank1.pt"), samples=0, task=make_task())


@pytest.mark.parametrize(
    ("metric", "target", "is_finished"),
    [("loss", 2.0, True), ("loss", 0.01, False), ("accuracy", 0.01, True), ("accuracy", 0.99, False)],
)
def test_run_has_finished_if_it_reached_its_target_but_not_if_a_callback_stopped_it(metric, target, is_finished, path):
    task = make_task() if metric == "accuracy" else replace(make_task(), accuracy=None)
    options = {"samples": 160, "target": target, "on_evaluation": lambda point, model: True, **OPTIONS}
    first = lu.train(task, lu.SGD(), engine="virtual", save=path, **options)
    assert first.samples < 160
    assert lu.resume(path, task=task, progress=False).samples == (first.samples if is_finished else 160)


def test_gpu_checkpoint_is_read_on_the_cpu(path):
    result = lu.train(make_task(), lu.LayUp(2), samples=80, save=path, **OPTIONS)
    state = read(path)
    state["what"]["devices"] = ["cuda:98", "cuda:99"]
    write(path, state)
    loaded = read_without_training(path)
    assert summarize(loaded) == summarize(result)
    assert loaded.settings["devices"] == ["cuda:98", "cuda:99"]


def test_saving_while_reading_gets_a_warning(path):
    lu.train(make_task(), lu.SGD(), samples=80, save=path, **OPTIONS)
    with pytest.warns(UserWarning, match=r"Nothing was trained, so .*other\.pt is not written"):
        read_without_training(path, save=path.with_name("other.pt"))


@pytest.mark.slow
def test_command_line_run_is_read_without_further_arguments(path, monkeypatch):
    train = f"train layup --model small-mlp --samples 256 --engine virtual --save {path}"
    outputs = [CliRunner().invoke(app, command.split()) for command in (train, f"resume {path} --samples 0")]
    first, second = (next(line for line in output.stdout.splitlines() if "averaged" in line) for output in outputs)
    assert first == second
    metrics = read_without_training(path, task=None).metrics
    assert f"{metrics['accuracy']:.1%}, loss {metrics['loss']:.4g} (averaged model) after 256 samples" in first

    manual = (Path(__file__).parents[3] / "docs/multi-node.md").read_text(encoding="utf-8")
    monkeypatch.chdir(path.parent)
    exec(re.search(r"```py\n(.*?)```", manual, re.DOTALL)[1], {})
    torch.testing.assert_close(torch.load("model.pt"), lu.resume(path).model.state_dict())
