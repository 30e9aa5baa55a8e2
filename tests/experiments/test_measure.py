"""Each measure of a run against a closed form, a hand count, or the run without it."""

import math
from collections import Counter
from collections.abc import Iterator
from functools import partial

import pytest
import torch
from torch import nn

import minilayup as lu
from minilayup.errors import ArgumentError
from minilayup.experiments.bias import gradient_bias
from minilayup.experiments.flops import Flops, Peak, count_flops, measured_peak, stated_peak, utilisation
from minilayup.experiments.footprint import allocated, footprint, gradient_memory
from minilayup.experiments.measure import ages, in_flight, staleness_over_time
from minilayup.models import mlp

EVEN = lu.Virtual(jitter=0)
BATCH, WIDTH, INPUTS, CLASSES = 8, 4, 6, 3
LAYERS = [(INPUTS + 1) * WIDTH, (WIDTH + 1) * WIDTH, (WIDTH + 1) * CLASSES]  # weights and biases


def task(**more) -> lu.Task:
    random = torch.Generator().manual_seed(0)
    x, y = torch.randn(64, INPUTS, generator=random), torch.arange(64) % CLASSES
    model = partial(mlp, width=WIDTH, hidden=2, inputs=INPUTS, classes=CLASSES)
    return lu.Task(model, (x, y), (x, y), lu.tasks.classification_loss, lu.tasks.classification_accuracy, **more)


def train(method: lu.Method, **options) -> lu.Result:
    given = {"engine": EVEN, "samples": 40 * BATCH, "batch_size": BATCH, "progress": False}
    return lu.train(task(), method, **{**given, **options})


# -- time --------------------------------------------------------------------------------------------------------------
def test_who_waits_and_how_long() -> None:
    """At a barrier with a worker three times slower, the others wait two thirds of the time; nobody else waits."""
    assert train(lu.SyncSGD(3), slow={2: 3.0}).waiting == pytest.approx([2 / 3, 2 / 3, 0])
    assert train(lu.LayUp(2)).waiting == pytest.approx([0, 0])
    forward, *backward = train(lu.PDASGD(1, 1), samples=400 * BATCH).waiting  # a backward pass takes twice as long
    assert forward == pytest.approx(1 / 2, abs=0.01) and backward == pytest.approx([0], abs=0.01)
    assert train(lu.SGD(), trace=False).waiting == []


def test_a_worker_that_is_made_slow_does_not_wait() -> None:
    run = train(lu.Hogwild(1), engine="threads", slow={0: 20.0})
    slept = sum(event.end - event.start for event in run.trace.events("slowed"))
    assert len(run.trace.events("slowed")) == 2 * 40 and slept > 0.5 * run.seconds
    assert run.waiting[0] < 0.5


def test_batches_in_flight() -> None:
    run = train(lu.PDASGD(1, 1, slack=1), samples=400 * BATCH)
    flying = in_flight(run.trace, 100.0, 700.0)
    assert flying == pytest.approx({3: 1.0})  # a view for each program, and one that waits
    assert in_flight(train(lu.SGD()).trace, 0.0, 120.0) == pytest.approx({1: 1.0})


def test_layer_wise_writing_saves_the_age_that_theory_says() -> None:
    """Over all phases, layer m of M saves the backward time that is left when its gradient is ready."""
    found = {}
    for update in ("block", "layer"):
        run = train(lu.Hogwild(2, update), samples=1_200 * BATCH, engine=lu.Virtual(jitter=0.3),
                    rule=lu.rules.SGD(lr=1e-6), evaluate_every=10**9)  # fmt: skip
        found[update] = [sum(own) / len(own) for own in ages(run.trace, skip=100)]
    saved = [block - layer for block, layer in zip(found["block"], found["layer"])]
    assert saved == pytest.approx([0, 2 / 3, 4 / 3], abs=0.2)


def test_staleness_over_time_is_all_staleness() -> None:
    trace = train(lu.PDASGD(1, 1, slack=4)).trace
    parts = staleness_over_time(trace, parts=4)
    assert len(parts) == 4 and sum((histogram for _, histogram in parts), start=Counter()) == trace.staleness()
    assert parts[-1][0] == pytest.approx(max(event.end for event in trace.events("write")))
    first, last = parts[0][1], parts[-1][1]
    assert min(first) == 0 and min(last) >= 4  # the pool fills up
    one = staleness_over_time(trace, parts=1, layer=2)
    assert one[0][1] == trace.staleness(2)
    assert staleness_over_time(train(lu.SGD(), trace=False).trace) == []


# -- bias --------------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("method", [lu.SGD("layer"), lu.SyncSGD(3), lu.Hogwild(1)], ids=str)
def test_without_staleness_there_is_no_bias(method: lu.Method) -> None:
    bias = gradient_bias(task(), method, every=3, samples=30 * BATCH, batch_size=BATCH, engine=EVEN, progress=False)
    assert len(bias.samples) == 3 * 10
    assert all(s.cosine == pytest.approx(1, abs=1e-6) and s.norm == pytest.approx(1, abs=1e-6) for s in bias.samples)


def test_bias_of_a_delayed_gradient_is_that_of_a_bowl() -> None:
    """On a bowl the gradient is H theta, so a stale one is known from the path: with curvature 1, theta itself."""
    bowl = lu.tasks.quadratic(eigenvalues=(1.0,))
    rate = 0.1
    bias = gradient_bias(bowl, lu.Hogwild(2, weights="stashed"), every=1, samples=40, batch_size=1, engine=EVEN,
                         rule=lu.rules.SGD(lr=rate), progress=False)  # fmt: skip
    path = lu.theory.delayed_descent(rate, 1, 40)
    late = [sample.norm for sample in bias.samples[2:]]  # the first two have read the same weights
    assert all(sample.cosine == pytest.approx(1) for sample in bias.samples[:10])
    assert late[:8] == pytest.approx([abs(path[k - 1] / path[k]) for k in range(2, 10)], rel=1e-4)


@pytest.mark.parametrize("method", [lu.Hogwild(3), lu.LayUp(2), lu.PDASGD(1, 2)], ids=str)
def test_samples_leave_a_virtual_run_alone(method: lu.Method) -> None:
    def dropping(module: nn.Module, batch: tuple[torch.Tensor, torch.Tensor]) -> torch.Tensor:
        x, y = batch
        return lu.tasks.classification_loss(module, (nn.functional.dropout(x, 0.2), y))

    given = task()
    given.loss = dropping
    options = {"samples": 30 * BATCH, "batch_size": BATCH, "engine": "virtual", "progress": False}
    plain = lu.train(given, method, **options)
    bias = gradient_bias(given, method, every=2, **options)
    assert bias.seconds > 0 and str(method) == bias.result.method
    assert bias.result.seconds == plain.seconds
    for ours, theirs in zip(bias.result.model.parameters(), plain.model.parameters(), strict=True):
        assert torch.equal(ours, theirs)


# -- memory ------------------------------------------------------------------------------------------------------------
KEPT = 4 * BATCH * (INPUTS + 2 * WIDTH + CLASSES) + 4  # the batch, two ReLUs, the log-probabilities, the loss's weight


def test_a_run_keeps_activations_for_each_batch_in_flight() -> None:
    options = {"samples": 60 * BATCH, "batch_size": BATCH, "engine": EVEN}
    one = footprint(task(), lu.SGD(), **options).activations
    assert abs(one - KEPT) <= 8 * BATCH  # and the labels
    assert footprint(task(), lu.Hogwild(3), **options).activations <= 3 * one
    for slack in (0, 2):
        assert footprint(task(), lu.PDASGD(1, 1, slack), **options).activations == pytest.approx(
            (2 + slack) * one, rel=0.35
        )


def test_a_run_keeps_one_layers_gradients_or_all() -> None:
    options = {"samples": 12 * BATCH, "batch_size": BATCH, "engine": EVEN}
    whole = 4 * sum(LAYERS)
    assert footprint(task(), lu.SGD("block"), **options).gradients == whole
    assert footprint(task(), lu.SGD("layer"), **options).gradients == 4 * max(LAYERS)
    assert footprint(task(), lu.Hogwild(3), **options).gradients == 3 * whole
    model = task().model()
    loss = lu.tasks.classification_loss(model, task().train.batch(torch.arange(BATCH)))
    assert gradient_memory(model, loss, "layer")[0] == 4 * max(LAYERS)


def test_what_a_gpu_has_allocated_can_be_the_first_question_to_it(monkeypatch: pytest.MonkeyPatch) -> None:
    called: list[str] = []
    for name in ("init", "reset_peak_memory_stats", "max_memory_allocated"):
        monkeypatch.setattr(torch.cuda, name, lambda *device, name=name: called.append(name) or 5)
    monkeypatch.setattr("minilayup.experiments.footprint.train", lambda *task, **options: called.append("train"))
    assert allocated(task(), lu.SGD(), ["cuda:0"]) == {"cuda:0": 5}
    assert called == ["init", "reset_peak_memory_stats", "train", "max_memory_allocated"]


# -- operations --------------------------------------------------------------------------------------------------------
def test_operations_by_hand() -> None:
    """A product of [B, m] and [m, n] is 2 B m n; backward makes two such, but none for the input of the first layer."""
    made = task()
    counted = count_flops(made, made.model(), made.train.batch(torch.arange(BATCH)))
    products = [2 * BATCH * m * n for m, n in ((INPUTS, WIDTH), (WIDTH, WIDTH), (WIDTH, CLASSES))]
    assert counted == Flops(sum(products), 2 * sum(products) - products[0], tuple(products))
    assert counted.beta == counted.backward / counted.forward


def test_utilisation_by_hand() -> None:
    run = train(lu.SGD(), engine="threads")
    made = task()
    one = count_flops(made, made.model(), made.train.batch(torch.arange(BATCH)))
    found = utilisation(run, made, Peak(1e9, "a round number"))
    assert found.achieved == pytest.approx(40 * (one.forward + one.backward) / run.seconds)
    assert found.mfu == found.achieved / 1e9
    assert "GFLOP/s (a round number)" in str(found)
    assert 0 < utilisation(run, made).mfu < 1  # against what this processor reaches
    with pytest.raises(ArgumentError, match="a virtual second has no operations"):
        utilisation(train(lu.SGD()), made)


def test_peaks_say_where_they_are_from() -> None:
    threads = torch.get_num_threads()
    peak = measured_peak(threads=1, size=64, repeats=2)
    assert math.isfinite(peak.rate) and "64 x 64" in peak.source and torch.get_num_threads() == threads
    assert stated_peak("NVIDIA A100-SXM4-80GB", "bfloat16").rate == 312e12
    assert stated_peak("NVIDIA H100 PCIe").rate < stated_peak("NVIDIA H100 80GB HBM3").rate
    for card in ("NVIDIA H100 NVL", "NVIDIA H200 NVL"):
        assert stated_peak(card, "bfloat16").rate < stated_peak(card.removesuffix(" NVL"), "bfloat16").rate
    for card in ("NVIDIA RTX 5000 Ada Generation", "NVIDIA GeForce RTX 3090 Ti", "NVIDIA GeForce RTX 4090 Laptop GPU"):
        with pytest.raises(ArgumentError, match=f"peak of '{card}' is not known"):
            stated_peak(card)
    with pytest.raises(ArgumentError, match=r"MIG 1g.5gb' is a slice of a GPU.*give peak="):
        stated_peak("NVIDIA A100-SXM4-40GB MIG 1g.5gb")
    with pytest.raises(ArgumentError, match="numbers='bfloat16' is not known"):
        stated_peak("Tesla T4", "bfloat16")


@pytest.fixture
def precisions() -> Iterator[None]:
    """torch's own: TF32 in convolutions alone; what a test sets is undone."""
    matmul, conv = torch.backends.cuda.matmul, torch.backends.cudnn.conv
    before = matmul.fp32_precision, conv.fp32_precision
    matmul.fp32_precision, conv.fp32_precision = "ieee", "tf32"
    yield
    matmul.fp32_precision, conv.fp32_precision = before


@pytest.mark.usefixtures("precisions")
def test_the_peak_is_that_of_the_format_that_is_computed_in(monkeypatch: pytest.MonkeyPatch) -> None:
    def peak(task: lu.Task) -> float:
        run = lu.train(task, lu.SGD(), samples=BATCH, batch_size=BATCH, progress=False)
        run.settings["devices"] = ["cuda:0"]
        return utilisation(run, task).peak.rate

    rows = torch.randn(64, 1, 28, 28), torch.arange(64) % 10
    pictures = lu.Task(lu.models.cnn, rows, rows, lu.tasks.classification_loss)
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda device: "NVIDIA A100-SXM4-40GB")
    assert (peak(task()), peak(pictures)) == (19.5e12, 156e12)
    torch.backends.cudnn.conv.fp32_precision = "ieee"
    assert peak(pictures) == 19.5e12
    torch.backends.cuda.matmul.fp32_precision = "tf32"
    assert peak(task()) == 156e12
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda device: "Tesla T4")  # it has no TF32
    assert peak(task()) == 8.1e12
