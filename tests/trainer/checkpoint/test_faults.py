"""Bad paths, failed writes, divergence, signals and lost workers never cost a run its last good checkpoint."""

import errno
import gc
import math
import multiprocessing
import os
import shutil
import signal
import sys
import tempfile
import threading
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import fault_campaign
import numpy as np
import pytest
import torch
from forked import Forked
from torch import nn
from typer.testing import CliRunner

import minilayup as lu
from minilayup.cli import app
from minilayup.errors import DataError
from minilayup.host import spawning
from minilayup.trainer.checkpoint.file import read, write
from minilayup.trainer.engines import in_process, processes, segments
from minilayup.trainer.engines.worker_pool import WorkerPool

INPUTS = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
LABELS = INPUTS[:, :3].argmax(1)
DISK_FULL = OSError(errno.ENOSPC, "No space left on device")


def make_model():
    model = nn.Sequential(nn.Linear(4, 4), nn.Dropout(0.1), nn.Linear(4, 3))
    model.register_buffer("statistic", torch.zeros(2))
    model.register_buffer("mask", torch.tensor([0.0, -torch.inf, torch.inf, torch.nan]))
    return model


def make_task(fault=None, step=8):
    """Create a task that calls ``fault(module, loss)`` in one training batch."""
    steps = []

    def loss(module, batch):
        value = lu.tasks.classification_loss(module, batch)
        if fault and threading.current_thread().name.startswith("minilayup-"):
            steps.append(None)
            if len(steps) == step:
                fault(module, value)
        return value

    return lu.Task(make_model, (INPUTS, LABELS), (INPUTS[:8], LABELS[:8]), loss, lu.tasks.classification_accuracy)


def train(path, task=None, method=None, **options):
    """Train for eight batches, with a checkpoint after every four."""
    defaults = {"samples": 64, "batch_size": 8, "engine": "virtual", "save_every": 32 if path else None}
    return lu.train(task or make_task(), method or lu.SGD(), save=path, progress=False, **{**defaults, **options})


def assert_same_weights(first, second):
    assert all(map(torch.equal, first.model.parameters(), second.model.parameters()))


@pytest.fixture
def path(tmp_path):
    return tmp_path / "run.pt"


# Paths and failed writes


@pytest.mark.sampled
@pytest.mark.parametrize("bad", ["no/run.pt", ".", "", "x" * 300, "~/no/run.pt", "dangling", "run.pt/x", "a\0", True])
def test_bad_path_is_rejected_before_training(bad, path, monkeypatch):
    monkeypatch.chdir(path.parent)
    monkeypatch.setenv("HOME", str(path.parent))
    os.symlink("no/run.pt", "dangling")
    train("~/run.pt", samples=8)
    task = make_task(lambda *_: pytest.fail("trained"), step=1)
    with pytest.raises((DataError, lu.ArgumentError)):
        train(bad, task)
    with pytest.raises((DataError, lu.ArgumentError)):
        lu.resume(path, task=task, samples=64, save=bad)
    assert sorted(os.listdir()) == ["dangling", "run.pt"]


def test_read_only_folder_is_rejected_before_training(path):
    read_only = OSError(errno.EROFS, "Read-only file system")  # Permissions would not stop root.
    with mock.patch.object(Path, "touch", side_effect=read_only), pytest.raises(DataError, match="Read-only"):
        train(path)


@pytest.mark.parametrize("function, error", [("os.fsync", DISK_FULL), ("torch.save", RuntimeError("unexpected pos"))])
def test_failed_write_returns_the_model_and_keeps_the_checkpoint(function, error, path):
    expected = train(path)
    before = path.read_bytes()
    with mock.patch(function, side_effect=error), pytest.warns(UserWarning, match="No checkpoint was written"):
        result = train(path)
    assert_same_weights(result, expected)
    assert "unchanged" in result.unsaved
    assert result.unsaved in result.summary()
    assert path.read_bytes() == before
    assert os.listdir(path.parent) == [path.name]
    assert read(result.save(path.with_name("other.pt")))["samples"] == 64


@pytest.mark.slow
@pytest.mark.skipif(not os.access(spawning.SHARED_MEMORY, os.W_OK), reason="needs a shared memory folder")
def test_worker_processes_restart_when_the_temporary_folder_is_full(path, monkeypatch):
    def fill_disk(point, model):
        if point.samples:
            monkeypatch.setattr(tempfile, "tempdir", str(path.parent / "nothing can be created here"))
            monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))

    result = train(path, method=lu.SyncSGD(2), engine="processes", evaluate_every=16, on_evaluation=fill_disk)
    assert result.samples == 64


@pytest.mark.parametrize("engine", ["threads", pytest.param("virtual", marks=pytest.mark.slow)])
def test_comparison_returns_its_results_when_the_cache_is_full(engine, tmp_path):
    task = replace(make_task(), loss=lu.tasks.classification_loss)
    options = {"samples": 64, "batch_size": 8, "lr": 0.1, "seeds": 2, "engine": engine, "progress": False}

    def compare_losses():
        comparison = lu.compare(task, {"SGD": lu.SGD()}, cache=tmp_path, **options)
        return [result.points[-1].loss for result in comparison.results["SGD"]]

    with mock.patch("json.dump", side_effect=DISK_FULL), pytest.warns(UserWarning, match="cannot be cached.*No space"):
        losses = compare_losses()
    assert os.listdir(tmp_path) == []
    assert compare_losses() == losses
    assert len(os.listdir(tmp_path)) == 2


def test_write_is_tried_again_at_the_next_checkpoint(path):
    with mock.patch("os.fsync", side_effect=[DISK_FULL, None, None]), pytest.warns(UserWarning, match="continues"):
        assert not train(path).unsaved
    assert read(path)["samples"] == 64


def test_old_temporary_files_are_deleted_without_file_locks(path, monkeypatch):
    old, recent = (path.with_name(f".run.pt.{digit * 16}.part") for digit in "01")
    old.touch()
    recent.touch()
    os.utime(old, (0, 0))
    monkeypatch.setitem(sys.modules, "fcntl", None)
    write(path, {})
    assert set(path.parent.iterdir()) == {path, recent}


def test_numpy_arguments_are_saved(path):
    assert not train(path, samples=np.int64(64), rule=lu.rules.SGD(lr=np.float64(0.1))).unsaved
    assert read(path)["what"]["samples"] == 64


def test_cli_reports_bad_paths_and_failed_writes_and_resumes(path):
    def invoke(*arguments):
        return CliRunner().invoke(
            app, ["train", "sgd", "--task", "quadratic", "--samples", "128", *map(str, arguments)]
        )

    (path.parent / "trace.json").mkdir()
    for rejected in (invoke("--save", path / "run.pt"), invoke("--out", path.parent), invoke("--resume")):
        assert (rejected.exit_code, rejected.stdout) == (2, "")
    with mock.patch("os.fsync", side_effect=DISK_FULL), pytest.warns(UserWarning, match="No space"):
        unsaved = invoke("--save", path)
    assert unsaved.exit_code == 1
    assert "No checkpoint was written" in unsaved.stdout
    with pytest.warns(UserWarning, match="is of a finished run"):
        assert [invoke("--save", path, "--resume").exit_code for _ in range(2)] == [0, 0]


@pytest.mark.parametrize("command", [["race"], ["compare", "sgd"], ["exchanges"]], ids=lambda words: words[0])
def test_experiment_commands_check_their_output_files(command, tmp_path):
    for name in ("results.json", "exchanges.json"):
        (tmp_path / name).mkdir()
    result = CliRunner().invoke(app, [*command, "--out", str(tmp_path)])
    assert (result.exit_code, result.stdout) == (2, "")
    assert ".json" in result.stderr


def test_bad_cache_folder_is_rejected(path):
    path.touch()
    result = CliRunner().invoke(app, ["compare", "sgd", "--out", str(path.parent), "--cache", str(path)])
    assert result.exit_code == 2
    assert "cache=" in result.stderr


# Divergence


def scale_gradient(factor):
    return lambda module, loss: loss.register_hook(lambda grad: grad * factor)


def test_non_finite_weights_are_not_saved(path):
    with pytest.raises(lu.Diverged, match="not saved"):
        train(path, make_task(scale_gradient(torch.nan)), samples=96)
    assert_same_weights(train(path, resume=True), train(None))


@pytest.mark.parametrize("options", [{"rule": lu.rules.AdamW()}, {"optimizer": torch.optim.RMSprop}])
def test_non_finite_optimizer_state_is_never_written(options, path):
    fault = scale_gradient(1e30)  # Only the squared gradient overflows.
    with pytest.warns(UserWarning, match="optimizer"):
        saving = train(path, make_task(fault), **options)
    assert "optimizer" in saving.unsaved
    with pytest.warns(UserWarning, match="may have diverged.*optimizer"):
        unsaved = train(None, make_task(fault), **options)
    for result in (saving, unsaved):
        with pytest.raises(lu.Diverged, match="optimizer"):
            result.save(path)
    assert read(path)["samples"] == 32
    assert os.listdir(path.parent) == [path.name]


def test_non_finite_optimizer_state_does_not_end_a_comparison(path):
    task = replace(make_task(), loss=lambda module, batch: 1e25 * lu.tasks.classification_loss(module, batch))
    options = {"samples": 64, "batch_size": 8, "rule": lu.rules.AdamW(), "engine": "virtual", "progress": False}
    with pytest.warns(UserWarning, match="may have diverged"):
        comparison = lu.compare(task, {"first": lu.SGD(), "second": lu.LayUp(2)}, lr=0.01, seeds=1, **options)
    for name in ("first", "second"):
        (result,) = comparison.results[name]
        assert result.samples == 64
        with pytest.raises(lu.Diverged, match="optimizer"):
            result.save(path)


class Centered(nn.Module):
    """A custom normalization layer, which uses its buffer only in evaluation mode."""

    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(3))

    def forward(self, inputs):
        return inputs - (inputs.mean(0) if self.training else self.center)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "fault, last_layer, phrase",
    [
        (lambda module, _: module[3].running_mean.data.fill_(torch.nan), nn.BatchNorm1d(3), "3.running_mean"),
        (lambda module, _: module[3].running_var.data.fill_(torch.inf), nn.BatchNorm1d(3), "3.running_var"),
        (lambda module, _: module[3].center.fill_(torch.nan), Centered(), "evaluation mode"),
        (scale_gradient(1e8), nn.Identity(), "the loss"),
        (scale_gradient(1e30), nn.Identity(), "the loss"),
    ],
)
def test_doubtful_state_goes_to_the_side_file(fault, last_layer, phrase, path):
    def run(save):
        return train(save, replace(make_task(fault), model=lambda: make_model().append(last_layer)))

    side = path.with_name("run.doubtful.pt")
    with pytest.warns(UserWarning, match=rf"{phrase}.*run\.pt.*run\.doubtful\.pt"):
        saving = run(path)
    assert phrase in saving.unsaved
    assert read(side)["samples"] == 64
    with pytest.warns(UserWarning, match=f"may have diverged.*{phrase}"):
        unsaved = run(None)
    for result in (saving, unsaved):
        with pytest.warns(UserWarning, match=phrase):
            assert result.save(path) == side
        side.unlink()
    assert read(path)["samples"] == 32

    path.unlink()
    assert saving.save(path) == path


def test_exploding_loss_with_small_weights_is_doubtful(path):
    def loss(module, batch):
        return module(batch[0] * 1e3).sub(1).square().mean()

    model = nn.Linear(4, 3, bias=False)
    nn.init.zeros_(model.weight)
    train(path, samples=8)
    with pytest.warns(UserWarning, match="went from 1 to"):
        result = train(path, replace(make_task(), model=model, loss=loss), lr=9e-6, samples=48, save_every=None)
    assert result.model.weight.abs().max() < 100
    assert read(path)["samples"] == 8


HARMLESS = {
    "nan statistic": lambda module, _: module.statistic.fill_(torch.nan),
    "infinite statistic": lambda module, _: module.statistic.fill_(torch.inf),
    "spike": lambda _, loss: loss.add_(1e12),
    "negative loss": lambda _, loss: loss.sub_(1e12),
    "large weights": lambda module, _: module[2].bias.data.add_(1e4),
}


@pytest.mark.parametrize("event", HARMLESS)
def test_healthy_run_is_saved_despite_suspicion(event, path):
    result = train(path, make_task(HARMLESS[event]))
    assert read(path)["samples"] == 64
    assert result.save(path) == path


@pytest.mark.parametrize("offset", [0, -math.log(3), -1e6, 1e6])
def test_saving_a_healthy_run_calls_no_user_code(offset, path):
    model = nn.Linear(4, 3)
    for parameter in model.parameters():
        nn.init.zeros_(parameter)

    def run(save):
        generator = torch.Generator().manual_seed(0)

        def loss(module, batch):
            inputs = batch[0] + torch.randn(4, generator=generator)
            return nn.functional.cross_entropy(module(inputs), batch[1]) + offset

        train(save, replace(make_task(), model=model, loss=loss), save_every=None)
        return generator.get_state()

    assert torch.equal(run(path), run(None))


@dataclass(frozen=True)
class StartsAtInfinity(lu.rules.Rule):
    def begin(self, layer, memory):
        return [memory.clone(torch.tensor(torch.inf)) for _ in layer.tensors]

    def apply(self, tensors, grads, state, lr):
        torch._foreach_add_(tensors, grads, alpha=-lr)


def test_intentional_infinities_are_saved(path):
    task = make_task(lambda module, _: module.statistic.fill_(-torch.inf))
    assert not train(path, task, rule=StartsAtInfinity(lr=0.1)).unsaved


# Callbacks and signals


@pytest.mark.parametrize("engine", ["virtual", "threads", pytest.param("processes", marks=pytest.mark.slow)])
@pytest.mark.parametrize("callback", ["watch", "on_evaluation"])
def test_exception_in_a_callback_is_raised_after_saving(callback, engine, path):
    def fail(progress, model=None):
        if progress.samples >= 16:
            raise KeyError(progress.samples)

    with pytest.warns(UserWarning, match="Checkpoint saved"), pytest.raises(KeyError) as error:
        train(path, samples=10**9, save_every=None, evaluate_every=16, engine=engine, **{callback: fail})
    assert read(path)["samples"] >= error.value.args[0]


def test_failed_callback_replaces_only_a_checkpoint_of_its_own_run(path):
    def fail_at(position, **options):
        with pytest.raises(ZeroDivisionError):
            train(path, evaluate_every=8, on_evaluation=lambda point, _: 1 / (point.samples - position), **options)
        return read(path)["samples"]

    train(path)
    with pytest.warns(UserWarning, match="another run"):
        assert fail_at(16) == 64
    assert read(path.with_name("run.doubtful.pt"))["samples"] == 16
    with pytest.warns(UserWarning, match="Checkpoint saved"):
        assert fail_at(80, samples=128, resume=True) == 80


def test_untrained_model_does_not_replace_a_checkpoint(path):
    train(path)
    with pytest.warns(UserWarning, match="had not started"), pytest.raises(ZeroDivisionError):
        train(path, on_evaluation=lambda point, model: 1 / 0)
    assert read(path)["samples"] == 64


def terminate_twice():
    for _ in range(2):
        assert signal.getsignal(signal.SIGTERM) != signal.SIG_DFL, "The signal would end pytest."
        signal.raise_signal(signal.SIGTERM)


def call_before(owner, name, action, call):
    """Return a patch that runs ``action`` before one call of a function, counted from 1."""
    original = getattr(owner, name)
    calls = []

    def wrapper(*args, **kwargs):
        calls.append(None)
        if len(calls) == call:
            action()
        return original(*args, **kwargs)

    return mock.patch.object(owner, name, wrapper)


@pytest.fixture
def set_handler():
    previous = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    yield lambda handler: signal.signal(signal.SIGTERM, handler)
    signal.signal(signal.SIGTERM, previous)


MOMENTS = {
    "startup": (segments.Segment, "begin", 1),
    "evaluation": (segments.Evaluator, "evaluate", 3),
    "write": (os, "fsync", 1),
    "between segments": (in_process, "Assembly", 2),
}


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["virtual", "threads"])
@pytest.mark.parametrize("moment", MOMENTS)
def test_sigterm_saves_and_exits(moment, engine, path, set_handler, capsys):
    owner, name, call = MOMENTS[moment]
    with call_before(owner, name, terminate_twice, call), pytest.raises(SystemExit, match="143"):
        train(path, engine=engine)
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
    assert read(path)["samples"] < 64
    assert f"saved after {read(path)['samples']} samples" in capsys.readouterr().err
    assert_same_weights(train(path, engine=engine, resume=True), train(None, engine=engine))


def test_sigterm_with_a_full_disk_does_not_claim_a_checkpoint(path, set_handler, capsys):
    with mock.patch("os.fsync", side_effect=DISK_FULL), call_before(os, "fsync", terminate_twice, 1):
        with pytest.warns(UserWarning, match="No space"), pytest.raises(SystemExit, match="143"):
            train(path)
    assert "SIGTERM. No checkpoint was written" in capsys.readouterr().err


def test_own_sigterm_handler_runs_after_saving(path, set_handler):
    seen = []
    set_handler(lambda number, frame: seen.append(read(path)["samples"]))
    with call_before(os, "fsync", terminate_twice, 1), pytest.warns(UserWarning, match="SIGTERM"):
        assert train(path).samples == 32
    assert seen == [32]
    terminate_twice()
    assert len(seen) == 3

    set_handler(signal.SIG_IGN)
    with call_before(os, "fsync", terminate_twice, 1):
        assert train(path, resume=True).samples == 64


def train_and_terminate_group(path, moment):
    os.setpgid(0, 0)
    gc.freeze()
    multiprocessing.set_start_method("fork", force=True)
    if moment == "DataLoader":
        batches = iter(torch.utils.data.DataLoader(range(9), num_workers=1))
        next(batches)

    def terminate():
        # From another process, because a DataLoader worker exits quietly if its parent sends the signal.
        sender = multiprocessing.Process(target=os.killpg, args=(os.getpid(), signal.SIGTERM))
        sender.start()
        sender.join()
        if moment == "DataLoader":
            batches._workers[0].join()

    owner, name, call = {"startup": (WorkerPool, "wait_until_ready", 2), "DataLoader": MOMENTS["write"]}.get(
        moment, MOMENTS["evaluation"]
    )
    engine = "threads" if moment == "DataLoader" else "processes"
    with call_before(owner, name, terminate, call):
        train(path, lu.tasks.quadratic(), lu.SyncSGD(2), engine=engine, samples=10**6, evaluate_every=16, lr=0.01)


@pytest.mark.ci_cases("evaluation", "DataLoader")
@pytest.mark.slow
@pytest.mark.parametrize("moment", ["startup", "evaluation", "DataLoader"])
def test_sigterm_to_the_process_group_saves(moment, path):
    process = Forked(__name__, [path, moment], {}, entry="train_and_terminate_group")
    try:
        _, stderr = process.communicate(timeout=120)
    finally:
        process.kill()
        process.wait()
    assert process.returncode == 143, stderr
    assert "Checkpoint saved after 32 samples" in stderr
    assert not read(path)["lost"]


# Restarting


@pytest.mark.sampled
@pytest.mark.parametrize(
    "options",
    [{}, {"seconds": 7}, {"target": 0.01}, {"on_evaluation": lambda point, model: point.samples == 16}],
    ids=["samples", "seconds", "target", "callback"],
)
def test_restart_of_a_finished_run_returns_its_result(options, path):
    first = train(path, method=lu.LayUp(2), resume=True, **options)
    for _ in range(2):
        with pytest.warns(UserWarning, match="is of a finished run"):
            restart = train(path, method=lu.LayUp(2), resume=True, **options)
        assert_same_weights(restart, first)
        assert (restart.samples, restart.seconds, restart.score) == (first.samples, first.seconds, first.score)
    assert lu.resume(path, task=make_task(), samples=80, progress=False).samples == 80
    assert train(path, method=lu.LayUp(2), samples=96, resume=True).samples == 96


@pytest.mark.parametrize("changed", [{"lr": 0.3}, {"seed": 1}, {"engine": "threads"}, {"method": lu.Hogwild(1)}])
def test_restart_rejects_the_checkpoint_of_another_run(changed, path):
    train(path)
    with pytest.raises(lu.ArgumentError, match="original arguments"):
        train(path, resume=True, **changed)


SCHEDULED = {
    "optimizer": torch.optim.SGD,
    "scheduler": lambda optimizer, steps: torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps),
}


@pytest.mark.parametrize("changed", [{"lr": 0.3}, {"scheduler": None}, {"optimizer": None}])
def test_restart_rejects_other_optimizer_arguments(changed, path):
    train(path, **SCHEDULED)
    with pytest.raises(lu.ArgumentError, match="original arguments"):
        train(path, resume=True, **{**SCHEDULED, **changed})


def test_restart_with_a_higher_limit_equals_resume(path):
    train(path, lr=0.1, **SCHEDULED)
    for samples in (96, 128):
        expected = lu.resume(path, task=make_task(), samples=samples, progress=False, **SCHEDULED)
        assert_same_weights(train(path, samples=samples, resume=True, lr=0.1, **SCHEDULED), expected)


@pytest.mark.slow
def test_worker_that_dies_while_restarting_is_lost_as_in_training(path):
    with call_before(WorkerPool, "wait_until_ready", lambda: multiprocessing.active_children()[0].kill(), 2):
        result = train(path, lu.tasks.quadratic(), lu.LayUp(2), engine="processes", lr=0.01)
    assert len(result.lost_workers) == 1
    assert read(path)["samples"] == 64


def test_settings_describe_the_resumed_run(path):
    state = train(None, engine="threads").state()
    state["what"]["devices"] = ["cuda:99"]
    write(path, state)
    settings = lu.resume(path, task=make_task(), samples=80, devices=["cpu"], progress=False).settings
    assert (settings["samples"], settings["devices"]) == (80, ["cpu"])


@pytest.mark.slow
@pytest.mark.parametrize("method", [lu.LayUp(2, exchange="push-sum"), lu.GoSGD(2, 1.0), lu.Hogwild(2)], ids=str)
@pytest.mark.filterwarnings("ignore:Gossip skipped")  # The share depends on when the worker dies.
def test_lost_worker_returns_with_the_averaged_model(method, path):
    def kill(point, model):
        for process in multiprocessing.active_children():
            if process.name == "minilayup-0":
                process.kill()

    task = lu.tasks.quadratic()
    first = train(path, task, method, engine="processes", samples=96, lr=0.01, on_evaluation=kill)
    assert list(first.lost_workers) == [0]
    assert first.samples >= 88  # The run goes on past its next checkpoint.

    with pytest.warns(UserWarning, match="The schedule keeps"):
        resumed = lu.resume(path, samples=128, schedule=lambda samples: 0.0, progress=False)
    assert (resumed.samples, resumed.lost_workers) == (128, {})
    torch.testing.assert_close(resumed.model.theta, first.model.theta)


@pytest.mark.slow
def test_worker_detects_wrong_values_in_shared_memory(monkeypatch):
    allocate = processes.allocate_blocks
    monkeypatch.setattr(processes, "allocate_blocks", lambda sizes: {"cpu": allocate(sizes)["cpu"].zero_()})
    with pytest.raises(lu.ArgumentError, match=r"wrong values.*WSL"):
        train(None, lu.tasks.quadratic(), engine="processes")


@pytest.mark.ci_cases("5", "8", "15", "16")
@pytest.mark.slow
@pytest.mark.parametrize("seed", [2, 3, 5, 8, 15, 16, 20, 21])
def test_fault_campaign(seed, tmp_path):
    fault_campaign.run_case(fault_campaign.draw_case(seed), tmp_path)
