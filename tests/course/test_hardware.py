"""Tests for the lessons' real runs, their predictions and their chart. No test depends on how fast a run is."""

import re
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from matplotlib.figure import Figure as Canvas

import minilayup as lu
import minilayup.commands.doctor
from minilayup.course import figures, timeline
from minilayup.course.hardware import WORKLOADS, Hardware, StepTime, create_workload, predict
from minilayup.course.resources import small_task

STEP = StepTime(forward=0.01, backward=0.02, total=0.04)
SINGLE = 64 / STEP.total


@pytest.fixture(scope="module")
def hardware():
    return Hardware(gpus=[], cores=2, fast=True)


@pytest.fixture(scope="module")
def runs(hardware):
    return [hardware.run(lu.SyncSGD(2), "$ync <b>", samples=512), hardware.run(lu.Hogwild(4), samples=512)]


@pytest.mark.sampled
@pytest.mark.parametrize(
    "method, options, speedup, staleness",
    [
        (lu.SGD(), {}, 1, 0),
        (lu.SyncSGD(2), {"slow": {0: 4.0}}, 2 / 4, 0),
        (lu.LayUp(2, probability=0.0), {"slow": {0: 4.0}}, 1 + 1 / 4, 0),
        (lu.Hogwild(4), {}, 4, 2.5),  # Between 2 and 3, because the later layers are read later in the step.
    ],
    ids=str,
)
def test_prediction_follows_from_the_step_time(method, options, speedup, staleness):
    predicted = predict(small_task(), method, 64, STEP, **options)
    assert predicted.throughput == pytest.approx(speedup * SINGLE, rel=0.06)
    assert predicted.staleness == pytest.approx(staleness, rel=0.2)


@pytest.mark.sampled
@pytest.mark.parametrize("method", [lu.SyncSGD(2), lu.SyncPipeline(2)], ids=str)
def test_tiny_batches_predict_the_communication_of_full_ones(method):
    link = lu.Link(bandwidth=2e6)
    engine = lu.Virtual(forward=0.04 / 3, backward=0.08 / 3, cost="flops", jitter=0)
    full = lu.train(
        small_task(), method, samples=64 * 24, link=link, engine=engine, evaluate_every=10**9, progress=False
    )
    predicted = predict(small_task(), method, 64, STEP, link=link)
    assert predicted.traffic == pytest.approx(full.bytes_put / 24 / 1e6)
    assert predicted.throughput == pytest.approx(full.samples_per_second, rel=0.05)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("method", "steady"), [(lu.Hogwild(8), 6.0), (lu.PDASGD(1, 1, slack=8, update="block"), 9.0)], ids=str
)
def test_predicted_staleness_is_that_of_a_long_run(method, steady):
    assert predict(lu.tasks.fashion_mnist("cnn"), method, 64, STEP).staleness == pytest.approx(steady, rel=0.05)


@pytest.mark.slow
def test_run_measures_a_learning_curve_on_request(hardware, monkeypatch):
    monkeypatch.setitem(hardware._step_times, ("vision", False, True, 0), STEP)
    assert len(hardware.run(lu.SGD(), samples=2_048).result.points) == 2
    _, scores = hardware.run(lu.SGD(), samples=2_048, curve=True).result.curve()
    assert len(scores) == 3
    assert scores[-1] > scores[0] + 0.2


@pytest.mark.slow
def test_runs_of_one_cell_share_a_baseline_that_a_rerun_measures_again(monkeypatch):
    shell = SimpleNamespace(execution_count=1)
    measured = []
    monkeypatch.setattr("IPython.get_ipython", lambda: shell)
    monkeypatch.setattr(
        lu.course.hardware, "_time_passes", lambda *_, **__: measured.append(1) or [1e-9, len(measured)]
    )
    hardware = Hardware(gpus=[], cores=2, fast=True)

    assert hardware.time_step() != (step := hardware.time_step())
    assert hardware.run(lu.SGD(), samples=64).single == 64 / step.total
    assert len(measured) == 2
    shell.execution_count += 1
    assert hardware.run(lu.SGD(), samples=64).single == hardware.run(lu.SGD(), samples=64).single
    assert len(measured) == 3


def test_prediction_is_limited_by_the_number_of_cores(runs):
    synchronous, hogwild = runs
    assert synchronous.result.unit == "s"
    assert synchronous.measured.traffic == pytest.approx(synchronous.predicted.traffic)
    assert not synchronous.is_limited
    assert hogwild.is_limited
    assert hogwild.predicted.throughput == pytest.approx(2 * hogwild.single)


def test_run_trains_even_if_its_time_is_up_before_the_first_batch(hardware):
    run = hardware.run(lu.SyncSGD(2), seconds=1e-9)
    assert run.result.samples == 4 * 64
    assert run.measured.throughput > 0


def test_option_that_the_prediction_ignores_causes_a_warning(hardware):
    with pytest.warns(UserWarning, match="uses rule=, but the prediction assumes plain SGD on cpu"):
        hardware.run(lu.SGD(), samples=64, rule=lu.rules.AdamW())


def test_report_is_an_image_that_states_its_values(hardware, runs):
    report = hardware.report(runs, "throughput", "staleness")
    assert report._repr_png_().startswith(b"\x89PNG")
    assert f"{runs[1].measured.throughput:,.0f} (predicted {runs[1].predicted.throughput:,.0f})" in report._repr_html_()
    assert "$ync &lt;b&gt;" in report._repr_html_()
    assert "limits the predicted throughput of: Hogwild(workers=4)" in repr(report)


@pytest.mark.parametrize(
    "call, phrase",
    [
        (lambda hardware, runs: hardware.run(lu.SGD(), engine="virtual"), "not a run on your hardware"),
        (lambda hardware, runs: hardware.run(lu.SGD(), batch_size=8), "batch_size"),
        (lambda hardware, runs: hardware.run(lu.SGD(), workload="visoin"), "vision"),
        (lambda hardware, runs: hardware.report([]), "no run"),
        (lambda hardware, runs: hardware.report(runs, "speed"), "throughput"),
        (lambda hardware, runs: figures.Chart(Canvas(), " "), "description"),
    ],
)
def test_invalid_argument_is_rejected(hardware, runs, call, phrase):
    with pytest.raises(lu.ArgumentError, match=phrase):
        call(hardware, runs)


@pytest.mark.slow
@pytest.mark.parametrize("name", WORKLOADS)
def test_gpu_workload_is_large_and_trains(name):
    task, batch_size, _ = create_workload(name, is_large=True)
    assert batch_size >= 128
    assert sum(parameter.numel() for parameter in task.model().parameters()) > 10**7
    loss = task.loss(task.model(), task.train.batch(torch.arange(2)))
    assert loss.isfinite()


@pytest.mark.sampled
@pytest.mark.parametrize("name", WORKLOADS)
@pytest.mark.parametrize(("free", "least"), [(3.2e9, 8), (14.5e9, 40), (80e9, 128)], ids=["4 GB", "T4", "80 GB"])
def test_gpu_workload_fits_at_every_slider_position(monkeypatch, name, free, least):
    monkeypatch.setattr(lu.course.hardware, "get_free_memory", lambda device: free + 50e9 * (device.index == 0))
    task, batch_size, _ = Hardware(gpus=["cuda:0", "cuda:1"]).workload(name)
    with torch.device("meta"):
        model = task.model()
    saved = {}
    with torch.autograd.graph.saved_tensors_hooks(
        lambda t: saved.setdefault(t.untyped_storage()._cdata, t), lambda t: t
    ):
        task.loss(model, [tensor.to("meta") for tensor in task.train.batch(torch.arange(batch_size))])
    gradients = sum(parameter.nbytes for parameter in model.parameters())
    assert 20 * sum(tensor.untyped_storage().nbytes() for tensor in saved.values()) + gradients < 0.9 * free
    assert batch_size >= least


@pytest.mark.sampled
@pytest.mark.parametrize("method", [lu.LayUp(2), lu.BLL(2)], ids=str)
def test_prediction_for_the_gpu_workload_computes_about_one_tiny_batch(monkeypatch, method):
    products = []
    convolve = torch.nn.Conv2d._conv_forward

    def count(self, x, weight, bias):
        products.append(weight.numel() * len(x))
        return convolve(self, x, weight, bias)

    monkeypatch.setattr(torch.nn.Conv2d, "_conv_forward", count)
    predicted = predict(create_workload("vision", is_large=True).task, method, 256, STEP)
    assert 256 / STEP.total < predicted.throughput < 2.1 * 256 / STEP.total
    assert sum(products) <= 2 * 11.2e6  # Two samples through ResNet-18's weights.


def test_cpu_build_beside_an_nvidia_driver_gets_the_install_command(monkeypatch):
    monkeypatch.setattr("shutil.which", lambda name: name)
    monkeypatch.setattr(torch.version, "cuda", None)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: False)
    monkeypatch.setattr(lu.commands.doctor, "gpus", list)
    manual = (Path(__file__).parents[2] / "docs" / "installation.md").read_text(encoding="utf-8")
    for text in (str(Hardware(gpus=[])), lu.commands.doctor.check_gpu().what_follows):
        commands = re.findall("`(.+?)`", text)
        assert len(commands) == 2
        assert "\n".join(commands) in manual
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    assert "pip" not in str(Hardware(gpus=[]))


@pytest.mark.slow
def test_ddp_broadcast_of_the_buffers_is_not_part_of_a_forward_pass():
    data = torch.randn(64, 4), torch.arange(64) % 4
    task = lu.Task(torch.nn.BatchNorm1d(4), data, data, lu.tasks.classification_loss)
    options = {"samples": 64, "batch_size": 4, "evaluate_every": 10**9, "progress": False}
    result = lu.train(task, lu.DDP(2), engine="processes", slow={0: 30.0}, **options)
    straggler, fast = timeline.extract_spans(result)
    # Worker 0 sends the buffers after the delay that follows its backward pass.
    for delay, forward in zip(straggler[3::4], fast[2::2]):
        assert (delay.kind, forward.kind) == ("slowed", "forward")
        assert forward.start >= delay.end
