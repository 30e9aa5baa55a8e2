"""Autocast and channels-last in views, tested on the CPU."""

from functools import partial

import pytest
import torch
from torch import nn

import minilayup as lu
from minilayup.errors import ArgumentError
from minilayup.models import cnn, mlp
from minilayup.runtime.gpu.formats import apply_formats, backward_weights, model_to_channels_last
from minilayup.runtime.scheduling.budget import Batch
from minilayup.runtime.view import Observer, View
from minilayup.trainer.checks.preflight import check_formats
from minilayup.weights.replica import Replica

CPU = torch.device("cpu")


# -- a view without a run ----------------------------------------------------------------------------------------------
class RecordingObserver(Observer):
    """An observer that records the callbacks it receives."""

    def __init__(self):
        self.events = []
        self.losses = []

    def on_pass_start(self, view, kind):
        self.events.append(f"{kind} began")

    def on_pass_end(self, view, kind):
        self.events.append(f"{kind} ended")

    def on_loss(self, view, batch, loss):
        self.events.append("loss")
        self.losses.append(loss)


def make_view(model, loss=lu.tasks.classification_loss, on_layer=None, autocast=None, channels_last=False, **options):
    """Create a view that applies plain SGD, or calls ``on_layer`` if given."""

    def sgd_step(view, layer, grads):
        for tensor, grad in zip(layer.tensors, grads, strict=True):
            tensor.add_(grad, alpha=-0.05)

    loss = apply_formats(loss, CPU, autocast, channels_last)
    return View(Replica(model), loss, on_layer or sgd_step, observer=RecordingObserver(), **options)


def train_view(view, x, y, batches=5, batch_size=8):
    """Train on consecutive batches and return the flattened weights."""
    for k in range(batches):
        span = slice(k * batch_size, (k + 1) * batch_size)
        view.backward(view.forward(Batch(k, k * batch_size, (x[span], y[span]))))
    return torch.cat([tensor.float().flatten() for layer in view.layers for tensor in layer.tensors])


def make_images(count=40, channels=1):
    generator = torch.Generator().manual_seed(0)
    return torch.randn(count, channels, 28, 28, generator=generator), torch.randint(10, (count,), generator=generator)


def test_cpu_view_passes_the_batch_through_and_reports_the_loss_immediately():
    seen = []
    data = {"x": torch.ones(2, 4)}

    def record_batch(module, batch):
        seen.append(batch)
        return module(batch["x"]).sum()

    view = make_view(nn.Linear(4, 1), record_batch)
    loss = view.forward(Batch(0, 0, data))
    assert seen == [data]
    assert seen[0] is data
    assert view.observer.events == ["forward began", "forward ended", "loss"]
    assert view.observer.losses == [loss.item()]


# -- mixed precision ---------------------------------------------------------------------------------------------------
def probe_backward(dtype, **options):
    """Zero all weights between the forward and backward passes.

    Returns:
        Whether the first layer still gets a gradient, which needs a copy of the old weights, and the label that
        `backward_weights` reports.
    """
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4, bias=False), nn.Linear(4, 4, bias=False)).to(dtype)
    gradients = {}

    def compute_loss(module, x):
        return module(x.to(dtype)).float().square().sum()

    def on_layer(view, layer, grads):
        gradients[layer.index] = grads[0]

    view = make_view(model, compute_loss, on_layer, **options)
    loss = view.forward(Batch(0, 0, torch.ones(2, 4)))
    for layer in view.layers:
        layer.flat.zero_()
    view.backward(loss)
    assert gradients[0].dtype == dtype
    label = backward_weights("stashed" if view.stashed else "live", options.get("autocast"), model.parameters())
    return bool(gradients[0].abs().sum() > 0), label


def test_autocast_implies_stashed_weights():
    assert probe_backward(torch.float32) == (False, "live")
    assert probe_backward(torch.float32, weights="stashed") == (True, "stashed")
    assert probe_backward(torch.float32, autocast="bfloat16") == (True, "stashed (autocast)")
    assert probe_backward(torch.float32, autocast="bfloat16", weights="stashed") == (True, "stashed")


def test_bfloat16_weights_stay_live_under_autocast():
    assert probe_backward(torch.bfloat16) == (False, "live")
    assert probe_backward(torch.bfloat16, autocast="bfloat16") == (False, "live")
    assert probe_backward(torch.bfloat16, autocast="bfloat16", weights="stashed") == (True, "stashed")
    mixed = [torch.zeros(1), torch.zeros(1, dtype=torch.bfloat16)]
    assert backward_weights("live", "bfloat16", mixed) == "stashed (autocast)"
    assert backward_weights("live", None, mixed) == "live"


@pytest.mark.parametrize("micro_batches", [1, 2])
def test_autocast_computes_in_bfloat16_and_keeps_float32_weights(micro_batches):
    seen = []

    def loss(module, batch):
        seen.append(module(batch[0]).dtype)
        return lu.tasks.classification_loss(module, batch)

    results = []
    for autocast in (None, "bfloat16"):
        torch.manual_seed(0)
        view = make_view(mlp(16), loss, autocast=autocast, micro_batches=micro_batches)
        results.append(train_view(view, *make_images()))
        assert {leaf.dtype for leaves in view.leaves for leaf in leaves} == {torch.float32}
        assert not torch.is_autocast_enabled("cpu")
    assert set(seen[: len(seen) // 2]) == {torch.float32}
    assert set(seen[len(seen) // 2 :]) == {torch.bfloat16}
    assert not torch.equal(*results)
    assert torch.allclose(*results, atol=1e-2)


def test_preflight_loss_check_uses_autocast():
    def loss(module, batch):
        logits = module(batch[0])
        if logits.dtype != torch.float32:
            raise TypeError("unsupported dtype")
        return nn.functional.cross_entropy(logits, batch[1])

    x, y = make_images(8)
    task = lu.Task(partial(mlp, 8), (x, y), (x, y), loss)
    train = partial(lu.train, task, lu.SGD(), samples=8, batch_size=8, progress=False)
    train()
    with pytest.raises(TypeError, match="unsupported dtype") as raised:
        train(autocast="bfloat16")
    assert "try_loss" in [entry.name for entry in raised.traceback]


# -- memory formats ----------------------------------------------------------------------------------------------------
def make_cnn():
    """Create a CNN with BatchNorm and two convolutions, the second with several input and output channels."""
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Conv2d(3, 6, 3), nn.BatchNorm2d(6), nn.ReLU(), nn.Conv2d(6, 8, 3, stride=2), nn.Flatten(), nn.LazyLinear(10)
    )


@pytest.mark.parametrize("micro_batches", [1, 2])
def test_channels_last_matches_contiguous_training(micro_batches):
    x, y = make_images(40, channels=3)
    results = []
    is_channels_last = []
    for channels_last in (False, True):
        model = make_cnn()
        model(x[:2])
        if channels_last:
            model = model_to_channels_last(model)

        def loss(module, batch):
            is_channels_last.append(batch[0].is_contiguous(memory_format=torch.channels_last))
            return lu.tasks.classification_loss(module, batch)

        view = make_view(model, loss, channels_last=channels_last, micro_batches=micro_batches)
        weight = view.module[3].weight
        assert weight.is_contiguous(memory_format=torch.channels_last) == channels_last
        results.append(train_view(view, x, y))
        assert view.module[3].weight.data_ptr() == view.layers[2].flat.data_ptr()
    assert set(is_channels_last[: len(is_channels_last) // 2]) == {False}
    assert set(is_channels_last[len(is_channels_last) // 2 :]) == {True}
    assert torch.allclose(*results, atol=1e-5)


def test_channels_last_converts_only_image_batches():
    identity = apply_formats(lambda module, data: data, CPU, autocast=None, channels_last=True)
    images, sequences, name = identity(None, (torch.zeros(2, 3, 4, 5), torch.zeros(2, 3, 4), "name"))
    assert images.stride() == (60, 1, 15, 3)
    assert sequences.is_contiguous()
    assert name == "name"


def test_replica_preserves_channels_last_weights():
    torch.manual_seed(0)
    model = model_to_channels_last(cnn())
    assert all(torch.equal(a, b) for a, b in zip(Replica(model).module.parameters(), model.parameters()))


def test_invalid_formats_are_rejected():
    check_formats(None, False)
    check_formats("bfloat16", True)
    with pytest.raises(ArgumentError, match=r"autocast='bfloat'.*Did you mean 'bfloat16'"):
        check_formats("bfloat", False)
    with pytest.raises(ArgumentError, match=r"channels_last=1 .*int.*True or False"):
        check_formats(None, 1)
