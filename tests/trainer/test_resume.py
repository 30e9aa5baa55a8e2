"""Resuming is bitwise exact on the virtual clock and keeps exact counts on the other engines."""

import os
import shutil
import signal
import subprocess
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import networkx
import pytest
import torch
from common import slow_case
from forked import Forked

import minilayup as lu
from minilayup.errors import ArgumentError, DataError
from minilayup.methods.serialization import SERIALIZABLE_CLASSES, deserialize, serialize
from minilayup.trainer.checkpoint.file import read, write

METHODS = {
    "sgd": lu.SGD(),
    "layer-wise": lu.SGD("layer"),
    "sync": lu.SyncSGD(3),
    "hogwild": lu.Hogwild(3),
    "pd-asgd": lu.PDASGD(1, 2),
    **{rule: lu.LayUp(3, exchange=rule) for rule in ("average", "push-sum", "relaxed", "increment", "cumulative")},
    "local-sgd": lu.LocalSGD(3, steps=4),
    "slowmo": lu.SlowMo(3, steps=4),
    "diloco": lu.DiLoCo(3, steps=4),
    "streaming-diloco": lu.StreamingDiLoCo(3, 6, 2, delay=2),
    "ad-psgd": lu.ADPSGD(3),
    "co2": lu.CO2(3, steps=3, beta=0.2),
    "sgp": lu.SGP(3),
    "overlap-sgp": lu.SGP(3, late=4),
    "lapsgd": lu.LAPSGD(2, trainers=2, steps=3),
    "lppsgd": lu.LPPSGD(2, trainers=2, steps=3),
    "gosgd": lu.GoSGD(3, probability=0.5),
    "pipeline": lu.Pipeline(2),
    "sync-pipeline": lu.SyncPipeline(2, split=True),
    "feedback-alignment": lu.FeedbackAlignment(),
    "direct-feedback-alignment": lu.DirectFeedbackAlignment(2),
    "dni": lu.DNI(2),
    "greedy": lu.Greedy(2),
    "bll": lu.BLL(2),
    "bll-released": lu.BLL(2, feedback="released", repaired=("heads",)),
    "by-rate": lu.LayUp(3, exchange="push-sum", peer="by-rate", draw="layer", topology=networkx.cycle_graph(3)),
}


def make_task():
    """Create a random four-class task with BatchNorm and dropout. The initial weights differ between calls."""
    rng = torch.Generator().manual_seed(0)
    x = torch.randn(400, 12, generator=rng)
    y = torch.randint(4, (400,), generator=rng)

    model = torch.nn.Sequential(
        torch.nn.Linear(12, 16),
        torch.nn.BatchNorm1d(16),
        torch.nn.ReLU(),
        torch.nn.Dropout(0.3),
        torch.nn.Linear(16, 4),
    )
    return lu.Task(model, (x, y), (x[:24], y[:24]), lu.tasks.classification_loss, lu.tasks.classification_accuracy)


def assert_same_result(expected, actual):
    assert all(map(torch.equal, expected.model.state_dict().values(), actual.model.state_dict().values()))
    assert actual.points == expected.points or str(actual.points) == str(expected.points)  # The first loss is NaN.
    for name in ("samples", "updates", "seconds", "bytes_put", "merges", "skipped", "lost", "masses"):
        assert getattr(actual, name) == getattr(expected, name), name
    assert actual.staleness() == expected.staleness()


QUICK = ("sgd", "pd-asgd", "gosgd")  # tests/methods has further quick tests of checkpoints.


@pytest.mark.sampled
@pytest.mark.parametrize("name", [name if name in QUICK else slow_case(name) for name in METHODS])
def test_resumed_virtual_run_matches_uninterrupted_run(name, tmp_path):
    rule = lu.rules.AdamW(lr=0.003) if name in ("hogwild", "average") else lu.rules.SGD(lr=0.05, momentum=0.9)
    link = None
    if name in ("average", "push-sum", "cumulative", "gosgd"):
        link = lu.Link(latency=0.4, bandwidth=1e4, loss=0.1)
    options = dict(
        batch_size=8,
        rule=rule,
        engine="virtual",
        slow={0: 2.0},
        link=link,
        evaluate_every=80,
        schedule=lu.rules.WarmUp(100),
        progress=False,
        seed=3,
    )
    task = make_task()
    # The end of a run shortens its last round, whereas a checkpoint does not. 288 samples are whole rounds.
    part = 288 if name in ("local-sgd", "slowmo", "diloco", "streaming-diloco", "co2", "overlap-sgp") else 160
    uninterrupted = lu.train(
        task, METHODS[name], samples=3 * part, save=tmp_path / "uninterrupted", save_every=part, **options
    )
    lu.train(task, METHODS[name], samples=part, save=tmp_path / "part", **options)
    resumed = lu.resume(tmp_path / "part", task=task, samples=2 * part, progress=False)
    resumed.save(tmp_path / "later")
    assert_same_result(uninterrupted, lu.resume(tmp_path / "later", task=task, samples=3 * part, progress=False))


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["threads", "processes"])
@pytest.mark.parametrize("method", [lu.SGD(), lu.Hogwild(2), lu.LayUp(2, exchange="push-sum"), lu.SyncSGD(2)], ids=str)
def test_resume_keeps_exact_counts_on_real_time_engines(engine, method, tmp_path):
    task = lu.tasks.quadratic()
    rule = lu.rules.SGD(lr=0.01, momentum=0.9)
    run = lu.train(
        task,
        method,
        samples=800,
        batch_size=8,
        rule=rule,
        engine=engine,
        save=tmp_path / "run",
        save_every=400,
        progress=False,
    )
    resumed = lu.resume(tmp_path / "run", samples=1600, progress=False)
    assert run.samples == 800
    assert resumed.samples == 1600
    assert resumed.updates == 2 * run.updates
    assert resumed.seconds > run.seconds
    assert str(resumed.points[: len(run.points) - 1]) == str(run.points[:-1])
    assert sum(sum(worker) for worker in resumed.masses) == pytest.approx(len(resumed.masses[0]))


def test_resumed_single_thread_matches_uninterrupted_run(tmp_path):
    task = lu.tasks.quadratic()
    options = dict(batch_size=8, rule=lu.rules.SGD(lr=0.01, momentum=0.9), progress=False)
    uninterrupted = lu.train(task, lu.SGD(), samples=800, **options)
    lu.train(task, lu.SGD(), samples=400, save=tmp_path / "run", **options)
    resumed = lu.resume(tmp_path / "run", samples=800, progress=False)
    assert torch.equal(uninterrupted.model.theta, resumed.model.theta)


def train_in_two_parts(folder, method, engine, interrupt):
    """Return the weights of an uninterrupted run, and of one that restarts from the file that ``interrupt`` leaves."""
    torch.manual_seed(0)
    task = make_task()
    options = {"samples": 288, "batch_size": 8, "engine": engine, "save_every": 96, "evaluate_every": 32}
    train = partial(lu.train, task, method, rule=lu.rules.SGD(momentum=0.9), resume=True, progress=False, **options)
    first = folder / "first.pt"
    second = folder / "second.pt"

    def on_evaluation(point, model):
        if point.samples >= 128 and not first.with_suffix(".done").exists():
            first.with_suffix(".done").touch()
            if interrupt == "Ctrl-C":
                signal.raise_signal(signal.SIGINT)
            else:  # What SIGKILL would leave.
                shutil.copy(first, second)

    with suppress(KeyboardInterrupt):
        train(save=first, on_evaluation=on_evaluation)
    path = first if interrupt == "Ctrl-C" else second
    assert read(path)["samples"] < 192
    uninterrupted = train(save=folder / "uninterrupted.pt")
    return [result.model.state_dict() for result in (uninterrupted, train(save=path))]


def is_identical(first, second):
    return all(map(torch.equal, first.values(), second.values()))


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["average", "hogwild", "pd-asgd"])
@pytest.mark.parametrize("interrupt", ["SIGKILL", "Ctrl-C"])
def test_only_an_additional_checkpoint_changes_a_virtual_run(name, interrupt, tmp_path):
    assert is_identical(*train_in_two_parts(tmp_path, METHODS[name], "virtual", interrupt)) == (interrupt == "SIGKILL")


@pytest.mark.slow
@pytest.mark.ci_cases("SGD-virtual", "SGD-threads", "SyncSGD*")
@pytest.mark.parametrize("engine", ["virtual", "threads", "processes", "torchrun"])
@pytest.mark.parametrize("method", [lu.SGD(), lu.SyncSGD(2), lu.DDP(2)], ids=lambda method: type(method).__name__)
def test_ctrl_c_does_not_change_a_run_of_sgd_or_synchronous_sgd(method, engine, tmp_path):
    if engine == "threads" and method.threads > 1:
        pytest.skip("threads draw their dropout masks from one RNG, in any order")
    arguments = (tmp_path, method, engine, "Ctrl-C")
    if engine == "torchrun":
        assert is_identical(*lu.launch(train_in_two_parts, method.workers, *arguments)[0])
    else:
        assert is_identical(*train_in_two_parts(*arguments))


SAVE_EVERY = 2_000


def train_until_signal(path, engine, signal_number):
    """Train without a limit, and send this process one signal during a segment after the first checkpoint."""
    is_sent = False

    def on_watch(watch):
        nonlocal is_sent
        if not is_sent and watch.samples > SAVE_EVERY:
            is_sent = True
            os.kill(os.getpid(), signal_number)

    try:
        lu.train(
            lu.tasks.quadratic(),
            lu.LayUp(2),
            seconds=1e9,
            batch_size=8,
            lr=0.01,
            engine=engine,
            save=path,
            save_every=SAVE_EVERY,
            progress=False,
            watch=on_watch,
        )
    except KeyboardInterrupt as error:
        print(error)


def run_interrupted(path, engine, signal_number, returncode):
    """Run `train_until_signal` in a subprocess, check its return code and return its standard output."""
    process = Forked(__name__, [path, engine, signal_number], {}, entry="train_until_signal")
    try:
        stdout, stderr = process.communicate(timeout=100)
    finally:
        process.kill()
        process.wait()
    assert process.returncode == returncode, stderr
    return stdout


@pytest.mark.sampled
@pytest.mark.ci_cases("threads", "virtual")
@pytest.mark.parametrize("engine", ["threads", "virtual", pytest.param("processes", marks=pytest.mark.slow)])
def test_first_ctrl_c_saves_a_checkpoint_and_stops(engine, tmp_path):
    path = tmp_path / "run"
    stdout = run_interrupted(path, engine, signal.SIGINT, returncode=0)

    samples = read(path)["samples"]
    assert f"saved after {samples:,} samples" in stdout
    assert lu.resume(path, samples=samples + 800, progress=False).samples == samples + 800


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["threads", "virtual"])
def test_killed_run_resumes_from_its_last_checkpoint(engine, tmp_path):
    path = tmp_path / "run"
    run_interrupted(path, engine, signal.SIGKILL, returncode=-signal.SIGKILL)

    samples = read(path)["samples"]
    assert samples > 0
    assert samples % SAVE_EVERY == 0
    assert lu.resume(path, samples=samples + 800, progress=False).samples == samples + 800


def test_invalid_save_and_resume_calls_are_rejected(tmp_path):
    path = tmp_path / "run"
    run = lu.train(make_task(), lu.LayUp(2), samples=80, batch_size=8, engine="virtual", save=path, progress=False)
    with pytest.raises(ArgumentError, match=r"custom task, 'task'.* task="):
        lu.resume(path, samples=160)
    with pytest.raises(ArgumentError, match=r"stopping condition, after 80 samples.*samples=160.*samples=0"):
        lu.resume(path, samples=80, task=make_task())
    with pytest.raises(DataError, match="not match"):
        lu.resume(path, samples=160, task=replace(make_task(), model=torch.nn.Linear(12, 4)))
    path.write_bytes(path.read_bytes()[:-20])
    with pytest.raises(DataError, match="truncated"):
        lu.resume(path, samples=160, task=make_task())
    with pytest.raises(DataError, match="cannot be read"):
        lu.resume(tmp_path / "nothing")
    with pytest.raises(DataError, match="folder"):
        run.save(tmp_path / "no" / "run")
    with pytest.raises(ArgumentError, match=r"save_every=10 .*save="):
        lu.train(make_task(), lu.SGD(), samples=80, save_every=10)


def test_gpu_checkpoint_resumes_on_the_cpu(tmp_path):
    state = lu.train(make_task(), lu.SGD(), samples=80, batch_size=8, progress=False).state()
    state["what"]["devices"] = ["cuda:99"]
    write(tmp_path / "run", state)
    with pytest.raises(ArgumentError, match=r"cuda:99.*devices=\['cpu'\], or --device cpu"):
        lu.resume(tmp_path / "run", task=make_task(), samples=160)
    assert lu.resume(tmp_path / "run", task=make_task(), samples=160, devices=["cpu"], progress=False).samples == 160


@pytest.mark.skipif(not Path("/dev/full").exists() or os.geteuid() != 0, reason="needs root, to mount a small disk")
def test_full_disk_warns_and_keeps_the_previous_checkpoint(tmp_path):
    disk = tmp_path / "disk"
    disk.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "none", str(disk)], capture_output=True).returncode:
        pytest.skip("no file systems can be mounted here")
    try:
        options = dict(batch_size=8, engine="virtual", progress=False)
        lu.train(lu.tasks.quadratic(), lu.SGD(), samples=80, save=disk / "run", **options)
        before = (disk / "run").read_bytes()
        (disk / "filler").write_bytes(b"x" * (60 * 1024 - len(before)))
        with pytest.warns(UserWarning, match=r"bytes needed.* unchanged"):
            result = lu.train(lu.tasks.fashion_mnist(), lu.SGD(), samples=80, save=disk / "run", **options)
        assert result.unsaved
        with pytest.raises(DataError, match=r"bytes needed.* unchanged"):
            result.save(disk / "run")
        assert (disk / "run").read_bytes() == before
    finally:
        subprocess.run(["umount", str(disk)], check=True)


def test_configuration_objects_survive_serialization():
    required_arguments = {
        lu.rules.WarmUp: {"samples": 10},
        lu.rules.Cosine: {"samples": 10},
        lu.rules.Step: {"every": 3},
        lu.MovingStraggler: {"factor": 4.0, "seconds": 30.0},
    }
    for name, cls in SERIALIZABLE_CLASSES.items():
        value = cls(**required_arguments.get(cls, {}))
        assert deserialize(serialize(value), name.split()[0]) == value
    for method in METHODS.values():
        assert str(deserialize(serialize(method), "method")) == str(method) or "Graph" in str(method)
    with pytest.raises(ArgumentError, match=r"custom schedule.* schedule="):
        deserialize(serialize(lambda samples: 1.0), "schedule")
    with pytest.raises(DataError, match=r"unknown rule, 'os\.system'"):
        deserialize({"kind": "os.system", "command": "true"}, "rule")


def test_finished_checkpoint_says_so_and_keeps_its_own_settings(tmp_path):
    def run(lr, samples):
        optimizer = partial(torch.optim.AdamW, lr=lr)
        options = {"engine": "virtual", "save": tmp_path / "run.pt", "resume": True, "progress": False}
        return lu.train(lu.tasks.quadratic(), lu.LayUp(2), samples=samples, optimizer=optimizer, **options)

    first = run(1e-5, 256)
    for samples in (256, 128):
        with pytest.warns(UserWarning, match=r"run\.pt is of a finished run"):
            again = run(1e-5, samples)
        assert again.score == first.score
        assert again.settings == {**first.settings, "resumed": str(tmp_path / "run.pt")}
