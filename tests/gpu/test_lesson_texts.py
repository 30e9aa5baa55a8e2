"""What each lesson says about its run on the learner's hardware, checked on simulated GPUs whose kernels take time."""

import types
from functools import partial

import pytest
from gpus import ONE_GPU, TWO_GPUS

pytest.importorskip("torch_pretend", reason="needs the simulated GPU's scheduler: make test-gpu")
from timed import WORLD, controlled, make_task

import minilayup as lu
from minilayup.course import hardware as module

STEP = 0.15


@pytest.fixture(params=[ONE_GPU, TWO_GPUS], ids=["one GPU", "two GPUs"])
def hardware(request, monkeypatch):
    monkeypatch.setattr(module, "time", types.SimpleNamespace(perf_counter=lambda: WORLD.time))
    monkeypatch.setattr(module, "create_workload", lambda name, is_large: module.Workload(make_task(STEP), 4, 3.6))
    with controlled():
        yield module.Hardware(gpus=request.param)


def get_speedup(hardware, method, **options):
    """Return the throughput relative to one worker's, after checking it against the lesson's prediction."""
    run = hardware.run(method, **options)
    assert not run.is_host_limited
    if len(hardware.gpus) == 2:
        assert run.measured.throughput == pytest.approx(run.predicted.throughput, rel=0.1)
    return run.measured.throughput / run.single


def test_01_times_the_passes_and_not_their_launches(hardware):
    assert hardware.time_step() == pytest.approx((STEP / 3, STEP * 2 / 3, STEP), rel=0.05)


@pytest.mark.exhaustive
def test_02_a_second_worker_needs_a_second_gpu_and_a_straggler_undoes_it(hardware):
    assert get_speedup(hardware, lu.SyncSGD(2), curve=True) == pytest.approx(len(hardware.gpus), rel=0.05)
    assert get_speedup(hardware, lu.SyncSGD(2), slow={0: 3.0}, curve=True) < 0.7


@pytest.mark.exhaustive
def test_04_more_workers_add_staleness_and_no_speed(hardware):
    two, eight = (hardware.run(lu.Hogwild(n), curve=True) for n in (2, 8))
    assert two.measured.staleness < 1 < eight.measured.staleness < 7
    assert eight.measured.throughput == pytest.approx(two.single, rel=0.05)


@pytest.mark.ci_cases("two GPUs")
def test_05_layerwise_updates_are_no_staler_at_the_same_throughput(hardware):
    whole, layerwise = (hardware.run(lu.Hogwild(2, update=update)).measured for update in ("block", "layer"))
    assert layerwise.staleness < whole.staleness or layerwise.staleness == pytest.approx(0.55, abs=0.05)
    assert layerwise.throughput == pytest.approx(whole.throughput, rel=0.05)


@pytest.mark.exhaustive
def test_06_a_full_queue_shows_in_the_staleness(hardware):
    empty, full = (hardware.run(lu.PDASGD(1, 1, slack, update="block"), samples=400) for slack in (0, 8))
    assert full.measured.staleness == pytest.approx(1 + 1 + 8 - 1, rel=0.2)
    assert full.measured.throughput == pytest.approx(empty.measured.throughput, rel=0.05)


@pytest.mark.exhaustive
def test_07_the_ratio_changes_the_staleness_more_than_the_throughput(hardware):
    runs = [hardware.run(method, curve=True).measured for method in (lu.PDASGD(1, 2), lu.PDASGD(2, 1), lu.Hogwild(3))]
    assert [run.throughput for run in runs] == pytest.approx([4 / STEP] * 3, rel=0.05)
    assert runs[1].staleness > 1.1 * runs[0].staleness


@pytest.mark.exhaustive
def test_08_traffic_is_as_predicted(hardware):
    for method in (lu.SyncSGD(2), lu.LayUp(2, probability=1.0)):
        run = hardware.run(method)
        assert run.measured.traffic > 0.9 * run.predicted.traffic


@pytest.mark.ci_cases("two GPUs")
def test_09_and_10_layup_gains_two_on_two_gpus_and_less_on_one(hardware):
    synchronous, layup = (
        get_speedup(hardware, method, slow={1: 3.0}, seconds=7, curve=True)
        for method in (lu.SyncSGD(2), lu.LayUp(2, probability=1.0))
    )
    assert layup / synchronous == (
        pytest.approx(2, rel=0.1) if len(hardware.gpus) == 2 else pytest.approx(1.7, abs=0.2)
    )


@pytest.mark.exhaustive
def test_11_local_steps_and_gossip_recover_the_throughput(hardware):
    size = sum(layer.weight.nbytes for layer in hardware.workload().task.model())
    measure = partial(get_speedup, hardware, link=lu.Link(bandwidth=size / STEP))
    synchronous, local, layup = map(measure, (lu.SyncSGD(2), lu.LocalSGD(2, steps=8), lu.LayUp(2)))
    assert synchronous == pytest.approx(1 if len(hardware.gpus) == 2 else 2 / 3, rel=0.1)
    assert layup > local > 1.3 * synchronous


@pytest.mark.ci_cases("two GPUs")
def test_12_a_pipeline_without_micro_batches_is_no_faster(hardware):
    pipeline, local = (hardware.run(method, cuda_graphs=False) for method in (lu.SyncPipeline(2), lu.BLL(2)))
    assert pipeline.measured.throughput == pytest.approx(pipeline.single, rel=0.05)
    assert local.measured.throughput == pytest.approx(len(hardware.gpus) * local.single, rel=0.15)


def test_report_says_when_the_host_is_the_limit_and_graphs_remove_it(hardware):
    WORLD.host_seconds = STEP / 8
    eager, replayed = hardware.run(lu.SGD(), "eager", cuda_graphs=False), hardware.run(lu.SGD())
    text = " ".join(repr(hardware.report([eager, replayed])).split())
    assert "The host, not the GPU, limits: eager. " in text
    assert "cuda_graphs=True removes" in text
    assert replayed.predicted.throughput > 1.5 * eager.predicted.throughput


@pytest.mark.ci_cases("one GPU")
def test_host_limit_comes_from_the_run_and_not_from_a_plain_loop(hardware):
    assert not hardware.run(lu.LayUp(2), cuda_graphs=False).is_host_limited
    WORLD.host_seconds = STEP / 8  # One worker's step has already been measured.
    assert hardware.run(lu.LayUp(2), cuda_graphs=False).is_host_limited
