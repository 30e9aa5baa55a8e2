"""Measurements on simulated GPUs whose kernels take time. Each is compared with what the GPU executed."""

from functools import partial
from statistics import median

import pytest
from gpus import ONE_GPU, TWO_GPUS

pytest.importorskip("torch_pretend", reason="needs the simulated GPU's scheduler: make test-gpu")
from timed import (
    OPTIONS,
    WORLD,
    ControlledClock,
    TimedSGD,
    controlled,
    get_executed_staleness,
    get_idle_share,
    make_task,
)

import minilayup as lu
from minilayup.course import timeline

STEP = 0.15
SHARES = {"equal": (1,) * 8, "two layers": (1, 1), "heavy input": (8, 1, 1, 1), "heavy output": (1, 1, 1, 8)}
SHARES["short layers"] = (1, 0.001) * 4  # As BatchNorm after a convolution. A thread need not wait for these.
shapes = pytest.mark.parametrize("shares", SHARES.values(), ids=SHARES)
graphs = pytest.mark.parametrize("cuda_graphs", [False, True], ids=["eager", "graphs"])


@pytest.fixture(autouse=True)
def scheduler():
    with controlled() as scheduler:
        yield scheduler


def train(method, devices=ONE_GPU, batches=24, shares=SHARES["equal"], **options):
    options = OPTIONS | {"samples": 4 * batches, "rule": TimedSGD(lr=1e-4)} | options
    return lu.train(make_task(STEP, shares), method, devices=devices, **options)


@graphs
@shapes
@pytest.mark.parametrize("method", [lu.Hogwild(3, update="layer"), lu.Hogwild(4), lu.PDASGD(1, 2)], ids=str)
def test_staleness_is_that_of_the_order_of_execution(scheduler, method, shares, cuda_graphs):
    result = train(method, shares=shares, cuda_graphs=cuda_graphs)
    assert result.trace.mean_staleness() == pytest.approx(get_executed_staleness(scheduler.log), rel=0.05)


@graphs
@shapes
@pytest.mark.parametrize("trace", [True, False])
@pytest.mark.parametrize(("method", "steps"), [(lu.SyncSGD(2), 2), (lu.LocalSGD(2, 4), 1.25)], ids=str)
def test_link_delay_starts_after_the_computation(method, steps, shares, trace, cuda_graphs):
    size = sum(parameter.nbytes for parameter in make_task(STEP, shares).model().parameters())
    link = lu.Link(bandwidth=size / STEP)
    result = train(method, TWO_GPUS, 16, shares, link=link, trace=trace, cuda_graphs=cuda_graphs)
    assert (result.seconds - result.points[-1].averaging_seconds) / 8 == pytest.approx(steps * STEP, rel=0.1)


@pytest.mark.parametrize("method", [lu.SGD(), lu.SGD("layer"), lu.Hogwild(4)], ids=str)
def test_pacing_keeps_the_gpu_busy_and_reports_no_waiting(scheduler, method):
    result = train(method)
    training = scheduler.log[-24 * (8 * 7) :]  # Six kernels and an update per layer. The warm-up comes before.
    assert get_idle_share(training) < 0.02
    assert max(result.waiting) < 0.05


def test_pacing_does_not_wait_for_a_layer_that_is_done(monkeypatch):
    from torch_pretend.timing import Event

    def synchronize(event, wait=Event.synchronize):
        waits.append(event._is_blocking)  # The other events stand for synchronizing a device.
        wait(event)

    waits = []
    monkeypatch.setattr(Event, "synchronize", synchronize)
    WORLD.host_seconds = STEP
    train(lu.SGD("layer"))
    assert 0 < sum(waits) < 24 * 8  # A few per batch, instead of two for each of its eight layers.


def test_only_a_trace_or_a_link_paces_and_its_events_do_not_spin(scheduler):
    def count_waits(**options):
        scheduler.waits.clear()
        train(lu.LayUp(2), TWO_GPUS, **options)
        return scheduler.waits.count(True), scheduler.waits.count(False)

    blocking, spinning = count_waits(trace=False)
    assert blocking <= 24  # One loss per batch.
    for options in ({}, {"trace": False, "link": lu.Link(latency=0.01)}):
        assert count_waits(**options)[0] >= 24 * 15
        assert scheduler.waits.count(False) <= spinning + 2


@pytest.mark.ci_cases("LayUp*", "PDASGD*")
@graphs
@pytest.mark.parametrize("trace", [True, False])
@pytest.mark.parametrize("method", [lu.SyncSGD(4), lu.Hogwild(4), lu.PDASGD(2, 2), lu.LayUp(3)], ids=str)
def test_no_work_runs_off_the_clock_during_evaluations(method, trace, cuda_graphs):
    result = train(method, batches=40, evaluate_every=16, trace=trace, cuda_graphs=cuda_graphs)
    assert len(result.points) > 5
    assert result.seconds == pytest.approx(40 * STEP, rel=0.02)


@pytest.mark.parametrize("trace", [True, False])
@pytest.mark.parametrize("workers", [1, 3])
@graphs
def test_straggler_multiplies_only_its_own_compute(monkeypatch, workers, trace, cuda_graphs):
    delays = []

    def sleep(clock, seconds, original=ControlledClock.sleep):
        delays.append(seconds)
        original(clock, seconds)

    monkeypatch.setattr(ControlledClock, "sleep", sleep)
    train(lu.Hogwild(workers), slow={0: 4.0}, trace=trace, cuda_graphs=cuda_graphs)
    assert median(delays[::2]) == pytest.approx(3 * STEP / 3, rel=0.07)
    assert median(delays[1::2]) == pytest.approx(3 * STEP * 2 / 3, rel=0.07)


@graphs
@shapes
def test_timeline_shows_the_execution(shares, cuda_graphs):
    result = train(lu.SyncSGD(2), TWO_GPUS, shares=shares, slow={0: 3.0}, cuda_graphs=cuda_graphs)
    _, fast = timeline.extract_spans(result)
    for kind, seconds in (("forward", STEP / 3), ("backward", STEP * 2 / 3)):
        assert median(span.end - span.start for span in fast if span.kind == kind) == pytest.approx(seconds, rel=0.05)
    assert result.waiting[1] == pytest.approx(2 / 3, abs=0.03)


def test_waiting_in_a_wrapper_is_neither_drawn_as_computation_nor_multiplied():
    """DDP broadcasts its buffers on the stream, before it calls the model."""
    from torch_pretend.timing import launch

    def wrap(module, loss):
        return lambda batch: (launch(batch[0].device, 1.0), loss(module, batch))[1]

    class Wrapped(lu.SGD):
        def programs(self, run):
            def work():
                view = run.view(replica, run.write)
                view.wrap(wrap)
                for batch in run.batches(0):
                    view.backward(view.forward(batch))

            replica = run.replica()
            return [lu.Program(0, work)]

    (lane,) = timeline.extract_spans(train(Wrapped(), batches=6, slow={0: 2.0}))
    assert max(span.end - span.start for span in lane) < STEP


def test_two_stragglers_do_not_multiply_their_waiting_for_each_other():
    """As in DDP, the all-reduce is part of the backward pass."""

    class Overlapped(lu.SyncSGD):
        def programs(self, run):
            def work(replica):
                view = run.view(
                    replica, run.write, "block", on_all_layers=lambda *_: run.all_reduce(replica.worker, [])
                )
                for batch in run.rounds(replica.worker):
                    view.backward(view.forward(batch))

            return [lu.Program(i, partial(work, run.replica(i))) for i in range(2)]

    result = train(Overlapped(2), TWO_GPUS, slow={0: 4.0, 1: 2.0})
    assert result.seconds / 12 == pytest.approx(4 * STEP, rel=0.07)


def test_result_says_when_the_host_has_limited_it_and_graphs_remove_that_limit():
    assert not train(lu.Hogwild(2)).is_host_limited
    WORLD.host_seconds = STEP
    eager, replayed = (train(lu.Hogwild(2), cuda_graphs=value) for value in (False, True))
    assert "the host limited this run" in eager.summary()
    assert "cuda_graphs=True" in eager.summary()
    assert "host" not in replayed.summary()
    assert replayed.seconds == pytest.approx(24 * STEP, rel=0.05)
