"""What a view needs of its device: number formats, memory formats; and which devices can work together."""

from functools import partial

import pytest
import torch
from torch import nn

import minilayup as lu
from minilayup.budget import Batch
from minilayup.data import Rows
from minilayup.errors import ArgumentError
from minilayup.models import cnn, mlp
from minilayup.replica import Replica
from minilayup.runtime.engines.devices import check_devices
from minilayup.runtime.engines.preflight import check_formats, check_loss
from minilayup.runtime.gpu.formats import backward_weights, in_formats, model_pixel_by_pixel
from minilayup.runtime.gpu.streams import Handed, SideStreams, is_gpu, synchronize
from minilayup.view import Observer, View

CPU, CUDA0, CUDA1 = torch.device("cpu"), torch.device("cuda", 0), torch.device("cuda", 1)


# -- a view without a run ----------------------------------------------------------------------------------------------
class Quiet(Observer):
    """An observer that lets everything pass and counts what it is told."""

    def __init__(self):
        self.told, self.values = [], []

    def began(self, view, kind):
        self.told.append(f"{kind} began")

    def ended(self, view, kind):
        self.told.append(f"{kind} ended")

    def known(self, view, batch, loss):
        self.told.append("known")
        self.values.append(loss)


def make_view(model, loss=lu.tasks.classification_loss, on_layer=None, autocast=None, channels_last=False, **options):
    """A view that writes with plain SGD, unless told otherwise."""

    def write(view, layer, grads):
        for tensor, grad in zip(layer.tensors, grads, strict=True):
            tensor.add_(grad, alpha=-0.05)

    loss = in_formats(loss, CPU, autocast, channels_last)
    return View(Replica(model), loss, on_layer or write, observer=Quiet(), **options)


def train_view(view, x, y, batches=5, rows=8):
    """Some batches, one after the other; the weights afterwards."""
    for k in range(batches):
        own = slice(k * rows, (k + 1) * rows)
        view.backward(view.forward(Batch(k, k * rows, (x[own], y[own]))))
    return torch.cat([tensor.float().flatten() for layer in view.layers for tensor in layer.tensors])


def pictures(rows=40, channels=1):
    random = torch.Generator().manual_seed(0)
    return torch.randn(rows, channels, 28, 28, generator=random), torch.randint(10, (rows,), generator=random)


# -- streams: tests/gpu has them, on a GPU or a pretended one ----------------------------------------------------------
def test_without_a_gpu_streams_are_nothing():
    with SideStreams()(0, CPU, CPU) as inside:
        assert inside is None
    synchronize([CPU, CPU])
    assert not is_gpu(CPU) and not is_gpu(torch.device("mps"))
    seen, data = [], {"x": torch.ones(2, 4)}
    view = make_view(nn.Linear(4, 1), lambda module, batch: (seen.append(batch), module(batch["x"]).sum())[1])
    loss = view.forward(Batch(0, 0, data))
    assert seen == [data] and seen[0] is data
    assert view.observer.told == ["forward began", "forward ended", "known"] and view.observer.values == [loss.item()]
    x = torch.zeros(2)
    assert Handed([x, None]).take(CPU) == [x, None] and Handed([x]).take(None)[0] is x


# -- number formats ----------------------------------------------------------------------------------------------------
def first_gradient(dtype, **options):
    """The gradient of the first layer where all weights become 0 between forward and backward; and what is said of the
    weights."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4, bias=False), nn.Linear(4, 4, bias=False)).to(dtype)
    found = {}
    view = make_view(model, lambda module, x: module(x.to(dtype)).float().square().sum(),
                     lambda view, layer, grads: found.update({layer.index: grads[0]}), **options)  # fmt: skip
    loss = view.forward(Batch(0, 0, torch.ones(2, 4)))
    for layer in view.layers:
        layer.flat.zero_()
    view.backward(loss)
    assert found[0].dtype == dtype
    used = backward_weights("stashed" if view.stashed else "live", options.get("autocast"), model.parameters())
    return bool(found[0].abs().sum() > 0), used


def test_under_autocast_the_backward_pass_uses_the_forward_passs_copy():
    assert first_gradient(torch.float32) == (False, "live")
    assert first_gradient(torch.float32, weights="stashed") == (True, "stashed")
    assert first_gradient(torch.float32, autocast="bfloat16") == (True, "stashed (autocast)")
    assert first_gradient(torch.float32, autocast="bfloat16", weights="stashed") == (True, "stashed")


def test_weights_that_are_bfloat16_stay_live():
    assert first_gradient(torch.bfloat16) == (False, "live")
    assert first_gradient(torch.bfloat16, autocast="bfloat16") == (False, "live")
    assert first_gradient(torch.bfloat16, autocast="bfloat16", weights="stashed") == (True, "stashed")
    both = [torch.zeros(1), torch.zeros(1, dtype=torch.bfloat16)]
    assert backward_weights("live", "bfloat16", both) == "stashed (autocast)"
    assert backward_weights("live", None, both) == "live"


@pytest.mark.parametrize("micro_batches", [1, 2])
def test_autocast_computes_in_bfloat16_and_keeps_the_weights_float32(micro_batches):
    seen = []

    def loss(module, batch):
        seen.append(module(batch[0]).dtype)
        return lu.tasks.classification_loss(module, batch)

    results = []
    for autocast in (None, "bfloat16"):
        torch.manual_seed(0)
        view = make_view(mlp(16), loss, autocast=autocast, micro_batches=micro_batches)
        results.append(train_view(view, *pictures()))
        assert {leaf.dtype for own in view.leaves for leaf in own} == {torch.float32}
        assert not torch.is_autocast_enabled("cpu")
    assert set(seen[: len(seen) // 2]) == {torch.float32} and set(seen[len(seen) // 2 :]) == {torch.bfloat16}
    assert not torch.equal(*results) and torch.allclose(*results, atol=1e-2)


def test_the_trial_before_a_run_computes_in_its_number_format():
    def loss(module, batch):
        logits = module(batch[0])
        if logits.dtype != torch.float32:
            raise TypeError("in this format it fails")
        return nn.functional.cross_entropy(logits, batch[1])

    x, y = pictures(8)
    task = lu.Task(partial(mlp, 8), (x, y), (x, y), loss)
    check_loss(task, task.model(), (x, y))
    with pytest.raises(TypeError, match="in this format"):
        check_loss(task, task.model(), (x, y), "bfloat16")


# -- memory formats ----------------------------------------------------------------------------------------------------
def small_cnn():
    """Two convolutions, the second with several channels on both sides, and BatchNorm."""
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Conv2d(3, 6, 3), nn.BatchNorm2d(6), nn.ReLU(), nn.Conv2d(6, 8, 3, stride=2), nn.Flatten(), nn.LazyLinear(10)
    )


@pytest.mark.parametrize("micro_batches", [1, 2])
def test_channels_last_computes_the_same(micro_batches):
    x, y = pictures(40, channels=3)
    results, shapes = [], []
    for channels_last in (False, True):
        model = small_cnn()
        model(x[:2])
        if channels_last:
            model = model_pixel_by_pixel(model)

        def loss(module, batch):
            shapes.append(batch[0].is_contiguous(memory_format=torch.channels_last))
            return lu.tasks.classification_loss(module, batch)

        view = make_view(model, loss, channels_last=channels_last, micro_batches=micro_batches)
        weight = view.module[3].weight
        assert weight.is_contiguous(memory_format=torch.channels_last) == channels_last
        results.append(train_view(view, x, y))
        assert view.module[3].weight.data_ptr() == view.layers[2].flat.data_ptr()
    assert set(shapes[: len(shapes) // 2]) == {False} and set(shapes[len(shapes) // 2 :]) == {True}
    assert torch.allclose(*results, atol=1e-5)


def test_only_pictures_are_turned():
    turned = in_formats(lambda module, data: data, CPU, None, True)(
        None, (torch.zeros(2, 3, 4, 5), torch.zeros(2, 3, 4), "name")
    )
    assert turned[0].stride() == (60, 1, 15, 3) and turned[1].is_contiguous() and turned[2] == "name"


def test_channels_last_keeps_what_has_no_pictures():
    torch.manual_seed(0)
    model = model_pixel_by_pixel(cnn())
    assert all(torch.equal(a, b) for a, b in zip(Replica(model).module.parameters(), model.parameters()))


# -- several devices ---------------------------------------------------------------------------------------------------
def test_devices_may_be_several_of_one_kind():
    assert check_devices(None, virtual=True) == check_devices("cpu", virtual=True) == [CPU]
    assert check_devices(["cpu", "cpu"], virtual=False, threads=2, workers=2) == [CPU, CPU]


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"devices": ["cpu", "cuda:0"]}, r"\['cpu', 'cuda:0'\]: give devices of one kind. Between the CPU and a GPU"),
        ({"devices": ["cuda:0", "mps"]}, "give devices of one kind"),
        (
            {"devices": ["mps"], "threads": 2},
            r"on 'mps' two threads .*pytorch/issues/197805.*; use 'cpu', or a method with",
        ),
        ({"devices": ["cpu"] * 3, "workers": 2}, "3 devices for 2 worker"),
        ({"devices": ["cpu", "gpu"]}, "'gpu' cannot be used on this machine"),
        ({"devices": ["cpu", None]}, "None cannot be used on this machine"),
        ({"devices": []}, "empty"),
    ],
)
def test_devices_that_cannot_work_together(options, reason):
    with pytest.raises(ArgumentError, match=reason):
        check_devices(virtual=False, **options)


@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has CUDA")
def test_gpus_that_are_not_there():
    with pytest.raises(ArgumentError, match=r"'cuda:0' cannot be used on this machine \(.+\); 'cpu' can"):
        check_devices(["cuda:0", "cuda:1"], virtual=False)


def test_a_card_that_is_too_old_is_said_to_be_so(monkeypatch):
    def ones(*size, device):
        if device.index == 0:
            return torch.zeros(1)
        raise RuntimeError("CUDA error: no kernel image is available for execution on the device\nCompile with …")

    monkeypatch.setattr(torch, "ones", ones)
    with pytest.raises(ArgumentError, match=r"'cuda:1' cannot be used .*no kernels for it.*whl/cu126\); 'cpu' can"):
        check_devices(["cuda:1"], virtual=False)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available: torch.device("cuda"))
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 2)
    with pytest.warns(UserWarning, match="no kernels for it"):
        assert lu.gpus() == ["cpu"]  # where ones() puts them here
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available: None)
    assert lu.gpus() == []


def test_formats_that_there_are():
    check_formats(None, False)
    check_formats("bfloat16", True)
    with pytest.raises(ArgumentError, match=r"autocast='bfloat' is not known. Did you mean 'bfloat16'"):
        check_formats("bfloat", False)
    with pytest.raises(ArgumentError, match="channels_last=1 is a int; give True or False"):
        check_formats(None, 1)


def test_rows_are_moved_to_a_device_once():
    meta = torch.device("meta")
    rows = Rows(pictures(8))
    there = rows.on(meta)
    assert there is rows.on(meta) and there.device == meta and there.on(meta) is there
    assert rows.on(CPU).source[0].data_ptr() == rows.source[0].data_ptr()
    assert rows.__getstate__()["_elsewhere"] == {} and rows.on(meta) is there
    task = lu.Task(mlp, rows, rows, lu.tasks.classification_loss)
    assert task.batch(torch.arange(3), meta, 0, 0)[0].device == meta
