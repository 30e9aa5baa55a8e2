"""A run that is saved and goes on: bit for bit on the virtual clock, with exact counts elsewhere."""

import os
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import networkx
import pytest
import torch

import minilayup as lu
from minilayup.errors import ArgumentError, DataError
from minilayup.runtime.checkpoint.config import KINDS, describe, make
from minilayup.runtime.checkpoint.file import read, write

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


def task():
    """Random rows in four classes, for a model with BatchNorm and dropout; each call has other initial weights."""
    noise = torch.Generator().manual_seed(0)
    x, y = torch.randn(400, 12, generator=noise), torch.randint(4, (400,), generator=noise)
    one, two = torch.nn.Linear(12, 16), torch.nn.Linear(16, 4)
    net = torch.nn.Sequential(one, torch.nn.BatchNorm1d(16), torch.nn.ReLU(), torch.nn.Dropout(0.3), two)
    return lu.Task(net, (x, y), (x[:100], y[:100]), lu.tasks.classification_loss, lu.tasks.classification_accuracy)


def same(one, two):
    assert all(torch.equal(a, b) for a, b in zip(one.model.state_dict().values(), two.model.state_dict().values()))
    assert one.points == two.points or str(one.points) == str(two.points)  # the first loss is NaN
    for name in ("samples", "updates", "seconds", "bytes_put", "merges", "skipped", "lost", "masses"):
        assert getattr(one, name) == getattr(two, name), name
    assert one.staleness() == two.staleness()


@pytest.mark.parametrize("name", METHODS)
def test_a_resumed_virtual_run_equals_the_uninterrupted_one(name, tmp_path):
    rule = lu.rules.AdamW(lr=0.003) if name in ("hogwild", "average") else lu.rules.SGD(lr=0.05, momentum=0.9)
    link = (
        lu.Link(latency=0.4, bandwidth=1e4, loss=0.1)
        if name in ("average", "push-sum", "cumulative", "gosgd")
        else None
    )
    options = dict(batch_size=8, rule=rule, engine="virtual", slow={0: 2.0}, link=link, evaluate_every=80)
    options |= dict(schedule=lu.rules.WarmUp(100), progress=False, seed=3)
    mine = task()
    whole = lu.train(mine, METHODS[name], samples=480, save=tmp_path / "whole", save_every=160, **options)
    lu.train(mine, METHODS[name], samples=160, save=tmp_path / "part", **options)
    between = lu.resume(tmp_path / "part", task=mine, samples=320, progress=False)
    between.save(tmp_path / "later")
    same(whole, lu.resume(tmp_path / "later", task=mine, samples=480, progress=False))


@pytest.mark.parametrize("engine", ["threads", "processes"])
@pytest.mark.parametrize("method", [lu.SGD(), lu.Hogwild(2), lu.LayUp(2, exchange="push-sum"), lu.SyncSGD(2)], ids=str)
def test_real_runs_go_on_with_exact_counts(engine, method, tmp_path):
    ready = lu.tasks.quadratic()
    rule = lu.rules.SGD(lr=0.01, momentum=0.9)
    run = lu.train(
        ready, method, samples=800, batch_size=8, rule=rule, engine=engine, save=tmp_path / "run", save_every=400,
        progress=False,
    )  # fmt: skip
    more = lu.resume(tmp_path / "run", samples=1600, progress=False)
    assert (run.samples, more.samples) == (800, 1600) and more.updates == 2 * run.updates
    assert more.seconds > run.seconds and str(more.points[: len(run.points) - 1]) == str(run.points[:-1])
    assert sum(sum(worker) for worker in more.masses) == pytest.approx(len(more.masses[0]))


def test_one_worker_that_is_saved_on_threads_goes_on_as_if_nothing_had_been(tmp_path):
    ready, options = lu.tasks.quadratic(), dict(batch_size=8, rule=lu.rules.SGD(lr=0.01, momentum=0.9), progress=False)
    whole = lu.train(ready, lu.SGD(), samples=800, **options)
    lu.train(ready, lu.SGD(), samples=400, save=tmp_path / "run", **options)
    rest = lu.resume(tmp_path / "run", samples=800, progress=False)
    assert torch.equal(whole.model.theta, rest.model.theta)


SCRIPT = """
import sys, minilayup as lu
def watch(run):
    if run.samples > 30_000: print("ready", flush=True)
try:
    lu.train(lu.tasks.quadratic(), lu.LayUp(2), seconds=1e9, batch_size=8, rule=lu.rules.SGD(lr=0.01),
             engine={engine!r}, save=sys.argv[1], save_every=20_000, progress=False, watch=watch)
except KeyboardInterrupt as error:
    print(error)
"""


def started(tmp_path, engine):
    script = SCRIPT.format(engine=engine)
    process = subprocess.Popen([sys.executable, "-c", script, str(tmp_path / "run")], stdout=-1, stderr=-1, text=True)
    assert process.stdout.readline() == "ready\n"
    return process


@pytest.mark.parametrize("engine", ["threads", "virtual", "processes"])
def test_one_ctrl_c_saves_and_ends(engine, tmp_path):
    process = started(tmp_path, engine)
    process.send_signal(signal.SIGINT)
    said, error = process.communicate(timeout=100)  # reads "ready" again, as often as it was said
    assert "saved after" in said and process.returncode == 0, error
    done = int(said.split("saved after ")[1].split()[0].replace(",", ""))
    assert lu.resume(tmp_path / "run", samples=done + 800, progress=False).samples == done + 800


@pytest.mark.parametrize("engine", ["threads", "virtual"])
def test_a_run_that_is_killed_goes_on_from_its_last_save(engine, tmp_path):
    process = started(tmp_path, engine)
    process.kill()
    process.communicate(timeout=100)
    done = read(tmp_path / "run")["samples"]
    assert done % 20_000 == 0 and done > 0
    assert lu.resume(tmp_path / "run", samples=done + 800, progress=False).samples == done + 800


def test_what_cannot_go_on_is_refused(tmp_path):
    path = tmp_path / "run"
    run = lu.train(task(), lu.LayUp(2), samples=80, batch_size=8, engine="virtual", save=path, progress=False)
    with pytest.raises(ArgumentError, match="a task of your own, 'task': give it again"):
        lu.resume(path, samples=160)
    with pytest.raises(ArgumentError, match="budget of this run is spent"):
        lu.resume(path, task=task())
    with pytest.raises(DataError, match="do not fit"):
        lu.resume(path, samples=160, task=replace(task(), model=torch.nn.Linear(12, 4)))
    path.write_bytes(path.read_bytes()[:-20])
    with pytest.raises(DataError, match="cut off"):
        lu.resume(path, samples=160, task=task())
    with pytest.raises(DataError, match="cannot be read"):
        lu.resume(tmp_path / "nothing")
    with pytest.raises(DataError, match="folder"):
        run.save(tmp_path / "no" / "run")
    with pytest.raises(ArgumentError, match="save_every=10 needs a file"):
        lu.train(task(), lu.SGD(), samples=80, save_every=10)


def test_a_run_goes_on_where_its_gpu_is_not(tmp_path):
    state = lu.train(task(), lu.SGD(), samples=80, batch_size=8, progress=False).state()
    state["what"]["devices"] = ["cuda:99"]
    write(tmp_path / "run", state)
    with pytest.raises(ArgumentError, match=r"trained on another machine: give devices=\['cpu'\], or --device cpu"):
        lu.resume(tmp_path / "run", task=task(), samples=160)
    assert lu.resume(tmp_path / "run", task=task(), samples=160, devices=["cpu"], progress=False).samples == 160


@pytest.mark.skipif(not Path("/dev/full").exists() or os.geteuid() != 0, reason="needs root, to mount a small disk")
def test_a_full_disk_ends_the_run_and_leaves_the_old_file(tmp_path):
    disk = tmp_path / "disk"
    disk.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "none", str(disk)], capture_output=True).returncode:
        pytest.skip("no file systems can be mounted here")
    try:
        small = dict(batch_size=8, engine="virtual", progress=False)
        lu.train(lu.tasks.quadratic(), lu.SGD(), samples=80, save=disk / "run", **small)
        before = (disk / "run").read_bytes()
        (disk / "filler").write_bytes(b"x" * (60 * 1024 - len(before)))
        with pytest.raises(DataError, match=r"bytes it needs .* untouched"):
            lu.train(lu.tasks.fashion_mnist(), lu.SGD(), samples=80, save=disk / "run", **small)
        assert (disk / "run").read_bytes() == before
    finally:
        subprocess.run(["umount", str(disk)], check=True)


def test_every_method_and_rule_can_be_described_and_made_again():
    for name, kind in KINDS.items():
        thing = (
            kind(samples=10) if "WarmUp" in name or "Cosine" in name else kind(every=3) if "Step" in name else kind()
        )
        assert make(describe(thing), name.split()[0]) == thing
    for method in METHODS.values():
        assert str(make(describe(method), "method")) == str(method) or "Graph" in str(method)
    with pytest.raises(ArgumentError, match=r"a schedule of its own.*give it again, as schedule="):
        make(describe(lambda samples: 1.0), "schedule")
    with pytest.raises(DataError, match="not known here"):
        make({"kind": "os.system", "command": "true"}, "rule")
