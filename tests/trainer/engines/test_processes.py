"""The process engine: equivalence with threads, exact counters, start methods and cleanup."""

import os
import subprocess
import sys
import time
from collections import Counter

import pytest
import torch
from torch import nn

import minilayup as lu
from minilayup.errors import ArgumentError


def make_task(samples=96):
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(samples, 12, generator=generator)
    y = torch.randint(4, (samples,), generator=generator)
    net = nn.Sequential(nn.Linear(12, 16), nn.ReLU(), nn.Linear(16, 4))
    return lu.Task(net, (x, y), (x, y), lu.tasks.classification_loss, lu.tasks.classification_accuracy)


OPTIMIZERS = [
    lu.rules.SGD(lr=0.1),
    lu.rules.SGD(lr=0.1, momentum=0.9, nesterov=True, weight_decay=0.01),
    lu.rules.AdamW(lr=0.01),
]


def flatten_weights(result):
    return torch.cat([p.detach().flatten() for p in result.model.parameters()])


@pytest.mark.sampled
@pytest.mark.parametrize("rule", OPTIMIZERS, ids=str)
@pytest.mark.parametrize("method", [lu.SGD(), lu.Hogwild(1), lu.LayUp(1), lu.SyncSGD(1), lu.DDP(1)], ids=str)
def test_one_worker_matches_sgd_bit_for_bit(method, rule):
    task = make_task()
    options = dict(samples=192, batch_size=8, rule=rule, progress=False)
    expected = lu.train(task, lu.SGD(), **options)
    actual = lu.train(task, method, engine="processes", **options)
    assert torch.equal(flatten_weights(expected), flatten_weights(actual))
    assert [point.score for point in expected.points] == [point.score for point in actual.points]


@pytest.mark.sampled
@pytest.mark.parametrize("method", [lu.SyncSGD, lu.DDP])
def test_synchronous_workers_match_one_large_batch(method):
    task = make_task()
    options = dict(samples=384, rule=OPTIMIZERS[1], shuffle=False, progress=False)
    serial = lu.train(task, lu.SGD(), batch_size=24, **options)
    parallel = lu.train(task, method(3), batch_size=8, engine="processes", **options)
    assert parallel.samples == 384
    assert parallel.updates == 16
    assert parallel.points[-1].drift < 1e-10
    torch.testing.assert_close(flatten_weights(parallel), flatten_weights(serial), rtol=0, atol=1e-5)
    assert parallel.bytes_put > 0 or method is lu.DDP  # DDP does not report its traffic


@pytest.mark.sampled
@pytest.mark.parametrize("method", [lu.Hogwild(4), lu.LayUp(4, exchange="push-sum"), lu.PDASGD(1, 2)], ids=str)
@pytest.mark.parametrize("samples", [8 * 251, 8 * 257])
def test_every_gradient_is_applied_exactly_once(method, samples):
    result = lu.train(
        make_task(),
        method,
        samples=samples,
        batch_size=8,
        rule=OPTIMIZERS[0],
        engine="processes",
        evaluate_every=750,
        progress=False,
    )
    assert result.samples == samples
    assert result.updates == samples // 8
    assert sum(result.staleness().values()) == 2 * result.updates  # each batch updates both layers
    assert [point.samples // 750 for point in result.points] == [0, 1, 2, 2]
    assert all(sum(layer_masses) == pytest.approx(1) for layer_masses in zip(*result.masses))
    assert len(result.trace.events("write")) + result.trace.dropped >= 2 * result.updates


class HeldStraggler(lu.LayUp):
    """LayUp in which worker 0 takes the first batch, and any delay of that worker lasts until the budget is spent."""

    def programs(self, run):
        batches, sleep = run.batches, run.clock.sleep

        def hold(seconds):
            while seconds > 0 and not run.budget.is_spent(run.clock):
                sleep(seconds)

        def take_batches(worker):
            if worker == 0:
                run.clock.sleep = hold  # Each process has its own clock.
            else:
                run.wait_until(lambda: run.budget.taken > 0)
            return batches(worker)

        run.batches = take_batches
        return super().programs(run)


@pytest.mark.slow
def test_peer_takes_the_batches_while_the_straggler_is_delayed():
    options = dict(samples=800, batch_size=8, slow={0: 4.0}, engine="processes", progress=False)
    trace = lu.train(make_task(), HeldStraggler(2), **options).trace
    assert Counter(event.worker for event in trace.events("write") if event.layer == 0) == {0: 1, 1: 99}
    assert {event.worker for event in trace.events("slowed")} == {0}


@pytest.mark.slow
def test_training_stops_at_the_time_limit():
    result = lu.train(make_task(), lu.LayUp(2), seconds=0.5, slow={0: 4.0}, engine="processes", progress=False)
    assert result.seconds >= 0.5


def test_training_stops_at_the_target_accuracy():
    non_iid = lu.tasks.fashion_mnist("small-mlp", skew=0.5)
    result = lu.train(non_iid, lu.LayUp(2), target=0.4, engine="processes", evaluate_every=1000, progress=False)
    images = len(non_iid.test)
    correct = [round(point.score * images) for point in result.points]  # Float32 can round an accuracy of 40% down.
    assert 100 * max(correct) >= 40 * images  # Batches in flight still change the final model.
    assert result.evaluated == "on the fly"


@pytest.mark.slow
def test_spawn_works_for_consecutive_runs():
    for _ in range(2):
        engine = lu.Processes(start="spawn")
        assert lu.train(make_task(), lu.LayUp(2), samples=80, batch_size=8, engine=engine, progress=False).updates == 10


def test_invalid_engine_settings_are_rejected():
    with pytest.raises(ArgumentError, match="DDP needs one process"):
        lu.train(make_task(), lu.DDP(2), samples=80)
    with pytest.raises(ArgumentError, match=r"link=.*between processes"):
        lu.train(make_task(), lu.LayUp(2), samples=80, engine="processes", link=lu.Link(latency=1.0))
    with pytest.raises(ArgumentError, match="Did you mean 'spawn'"):
        lu.Processes(start="spwan")


LONG_RUN_SCRIPT = """
import multiprocessing, minilayup as lu
def watch(run):
    if run.samples > 1000:
        print(*(process.pid for process in multiprocessing.active_children()), flush=True)
lu.train(lu.tasks.quadratic(), lu.LayUp(2), seconds=600, engine="processes", progress=False, watch=watch)
"""


@pytest.mark.slow
@pytest.mark.skipif(not os.path.isdir("/proc"), reason="finds the workers in /proc")
def test_workers_exit_and_clean_up_when_the_parent_is_killed(tmp_path):
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    command = [sys.executable, "-c", LONG_RUN_SCRIPT]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment)
    workers = process.stdout.readline().split()
    assert len(workers) == 2
    assert len(list(tmp_path.glob("minilayup-*"))) == 1

    process.kill()
    process.communicate()
    deadline = time.monotonic() + 60
    while any(os.path.exists(f"/proc/{pid}") for pid in workers) and time.monotonic() < deadline:
        time.sleep(0.01)
    assert not any(os.path.exists(f"/proc/{pid}") for pid in workers)
    assert not list(tmp_path.glob("minilayup-*"))
