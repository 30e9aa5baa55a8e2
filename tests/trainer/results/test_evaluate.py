"""Evaluation pauses the run, keeps no weights, and reports to a callback. Logs continue across checkpoints."""

import random
import threading
import weakref
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from common import no_leaked_threads  # noqa: F401
from recipes import BATCH, ENGINES, STEPS, X, assert_same, loss, make_task, mlp, train

import minilayup as lu
from minilayup.runtime.scheduling import clocks
from minilayup.trainer.results.score import score
from minilayup.weights.snapshot import CPU_CHUNK, Snapshot, average_into


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("method", [lu.SGD(), lu.Hogwild(2), lu.LayUp(2), lu.DiLoCo(2, steps=3)], ids=str)
def test_callback_gets_each_point_with_a_model_that_it_can_keep(method, engine):
    seen = []

    def on_evaluation(point, model):
        assert threading.current_thread() is threading.main_thread()
        seen.append((point, model))

    result = train(method=method, engine=engine, evaluate_every=32, on_evaluation=on_evaluation)
    assert [point for point, _ in seen] == result.points
    assert [score(model, make_task(), BATCH) for _, model in seen] == [point.score for point in result.points]
    assert_same(seen[-1][1], result.model)


@pytest.mark.parametrize("engine", ENGINES)
def test_callback_stops_the_run(engine):
    seen = []
    result = train(
        engine=engine, evaluate_every=16, on_evaluation=lambda p, _: seen.append(p.samples) or len(seen) == 3
    )
    assert seen == [0, 16, 32]
    assert_same(result.model, train(samples=32).model)


@pytest.mark.parametrize(("value", "samples"), [(17, 96), ("text", 96), (np.True_, 0), (torch.tensor(True), 0)])
def test_only_a_boolean_stops_the_run(value, samples):
    assert train(on_evaluation=lambda point, model: value).samples == samples


def test_stopping_is_reproducible_on_the_virtual_clock():
    first, second = (train(method=lu.LayUp(3), on_evaluation=lambda point, _: point.samples >= 40) for _ in range(2))
    assert first.samples == second.samples == 40 + 2 * BATCH  # The batches in flight finish.
    assert_same(first.model, second.model)


@pytest.mark.parametrize("engine", ENGINES)
def test_error_in_the_callback_ends_all_threads(engine):
    with pytest.raises(ZeroDivisionError):
        train(method=lu.SyncSGD(2), engine=engine, on_evaluation=lambda point, _: point.samples and 1 / 0)


@pytest.mark.parametrize("callback", [1, lambda point: None])
def test_invalid_callback_is_rejected(callback):
    with pytest.raises(lu.ArgumentError, match=r"on_evaluation.*\(point, model\)"):
        train(on_evaluation=callback)


def test_no_evaluated_weights_stay_in_memory():
    storages = []

    def on_evaluation(point, model):
        assert not any(storage() is not None for storage in storages)
        storages.append(weakref.ref(model[0].weight.untyped_storage()))

    train(method=lu.LayUp(2), evaluate_every=BATCH, on_evaluation=on_evaluation)
    assert len(storages) == STEPS + 1


def test_evaluation_takes_no_time_on_the_real_clock(monkeypatch):
    now = [0.0]

    def advance(module, batch):
        now[0] += 1 if module.training else 1000
        return loss(module, batch)

    monkeypatch.setattr(clocks, "time", SimpleNamespace(perf_counter=lambda: now[0]))
    result = train(make_task(loss=advance), engine="threads", samples=None, seconds=6, evaluate_every=2 * BATCH)
    assert [point.seconds for point in result.points] == [0, 2, 4, 6]


def test_clocks_that_share_their_state_pause_together(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(clocks, "time", SimpleNamespace(perf_counter=lambda: now[0]))
    state = clocks.make_pause_state()
    worker, parent = lu.RealClock(), lu.RealClock()
    worker.share_pauses(state)
    parent.share_pauses(state)

    now[0] = 2
    worker.pause()
    now[0] = 50
    assert (parent.is_paused, parent.now()) == (True, 2)
    parent.resume()
    now[0] = 51
    assert (worker.is_paused, worker.now()) == (False, 3)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("method", [lu.SyncSGD(7), lu.LayUp(3), lu.LocalSGD(7, steps=1)], ids=str)
def test_mean_of_identical_low_precision_replicas_is_that_replica(method, dtype):
    model = mlp().to(dtype)
    result = train(make_task(model, x=X.to(dtype)), method, lr=0.0)
    assert_same(result.model, model)
    assert result.points[-1].drift == 0


def test_average_of_a_layer_with_several_chunks():
    a, b = torch.randn(2, 2 * CPU_CHUNK + 16, generator=torch.Generator().manual_seed(0))
    mean = torch.empty_like(a)
    drift, _ = average_into([mean], Snapshot(0, 0, 0, 0, [[a], [b]], [[], []], [[1.0], [3.0]]))
    assert torch.equal(mean, 0.25 * a + 0.75 * b)
    assert drift == pytest.approx(float(((a - mean) ** 2 + (b - mean) ** 2).sum() / 2 / (mean**2).sum()), rel=1e-5)


def test_watch_loss_continues_across_checkpoints(tmp_path):
    losses = []

    def watch(handle):
        if handle.samples == 96:  # Not asking at the checkpoint must not lose the first half.
            losses.append(handle.loss())

    whole = train(watch=watch, evaluate_every=96, save=tmp_path / "whole.pt", save_every=48)
    assert losses[0] == pytest.approx(whole.points[-1].loss)

    losses.clear()
    train(samples=48, evaluate_every=48, save=tmp_path / "run.pt")
    resumed = lu.resume(tmp_path / "run.pt", task=make_task(), samples=96, watch=watch, progress=False)
    assert losses[0] == pytest.approx(resumed.points[-1].loss)


@pytest.mark.slow
def test_watch_sees_staleness_while_processes_train():
    def watch(handle):
        if handle.staleness():
            handle.stop()

    assert train(samples=10**6, engine="processes", watch=watch).samples < 10**6


@pytest.mark.parametrize("engine", ENGINES)
def test_trace_keeps_all_segments_and_shows_all_reduces(engine, tmp_path):
    result = train(method=lu.SyncSGD(2), engine=engine, save=tmp_path / "run.pt", save_every=48)
    assert sorted(event.batch for event in result.trace.events("all-reduce")) == list(range(STEPS))
    assert result.staleness() == {0: 3 * STEPS}
    assert result.trace.dropped == 0


def noisy_loss(module, batch):
    return loss(module, batch) * (random.random() + np.random.rand())


@pytest.mark.parametrize("engine", ENGINES)
def test_python_and_numpy_rngs_continue_after_a_checkpoint(engine, tmp_path):
    task = make_task(loss=noisy_loss)
    train(task, samples=48, engine=engine, save=tmp_path / "run.pt")
    resumed = lu.resume(tmp_path / "run.pt", task=task, samples=96, progress=False)
    assert_same(resumed.model, train(task, engine=engine).model)


def test_lost_worker_is_left_out_of_the_averaged_buffers():
    class LosingWorker0(lu.LayUp):
        def programs(self, run):
            programs = super().programs(run)
            for replica in run.replicas:
                replica.module.owner.fill_(replica.worker)
                replica.module.norm.running_mean.fill_(replica.worker)
            run.is_lost[0] = 1
            return programs

    model = torch.nn.Linear(2, 2)
    model.register_buffer("owner", torch.zeros(()))
    model.norm = torch.nn.BatchNorm1d(1, affine=False)
    data = torch.ones(8, 2), torch.zeros(8, dtype=torch.long)
    task = lu.Task(model, data, data, lu.tasks.classification_loss)
    result = lu.train(task, LosingWorker0(3, probability=0), samples=8, batch_size=2, engine="virtual", progress=False)
    assert result.model.owner == 1
    assert result.model.norm.running_mean == 1.5


@pytest.mark.parametrize(("hold", "evaluations"), [(1, 2), (2, 5), (3, 9)])
def test_target_must_be_held_in_consecutive_evaluations(hold, evaluations):
    curve = [0.0, 1.0, 0.0, 1.0, 1.0, 0.0, *[1.0] * STEPS]
    task = make_task(
        lambda: torch.nn.BatchNorm1d(6), accuracy=lambda model, batch: torch.tensor(curve[model.num_batches_tracked])
    )
    result = train(task, target=0.5, hold=hold, evaluate_every=BATCH)
    assert [point.score for point in result.points] == curve[:evaluations]
