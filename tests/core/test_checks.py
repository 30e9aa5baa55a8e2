"""`core.train` names a bad argument, and reports a run that has gone wrong."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from core_cases import every_method, loss, make_batches, make_model
from torch import nn

import minilayup as lu
from minilayup import core


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"model": make_model}, "model=.* Pass an nn.Module instance"),
        ({"model": make_model().requires_grad_(False)}, "with trainable parameters"),
        ({"model": nn.ParameterList([torch.ones(1), torch.ones(1).double()])}, "mixes the dtypes"),
        ({"loss": None}, r"loss=None .* \(module, batch\)"),
        ({"loss": F.cross_entropy}, r"\(module, batch\)"),
        ({"loss": nn.MSELoss()}, r"\(module, batch\)"),
        ({"batches": 64}, "batches=64 .* iterable"),
        ({"batches": iter([])}, "No batch was trained"),
        ({"batches": make_batches(1), "method": core.sync_sgd}, "at least one batch per worker"),
        ({"method": "layup"}, "method='layup'"),
        ({"method": lu.LayUp(2)}, "a function of a Run"),
        ({"method": lambda run: None}, "one function per thread"),
        ({"method": lambda run: [print]}, r"run\.replica\(\)"),
        ({"workers": 0}, "workers=0"),
        ({"workers": 1.5}, "workers=1.5"),
        ({"lr": -1}, "lr=-1"),
        ({"lr": float("nan")}, "lr=nan"),
        ({"lr": "0.1"}, "lr='0.1'"),
        ({"momentum": 9}, "momentum=9"),
        ({"on_batch": []}, r"on_batch=\[\]"),
        ({"devices": "cpu"}, "Pass a list"),
        ({"devices": []}, "Pass a list"),
        ({"devices": ["gpu"]}, "is not available"),
        ({"devices": ["cuda:99"]}, "is not available"),
        ({"devices": ["cpu", "meta"]}, "of one type"),
        ({"method": partial(core.layup, probability=2)}, "probability=2"),
        ({"method": partial(core.hogwild, update="layers")}, "update='layers'"),
        ({"method": partial(core.hogwild, weights="stale")}, "weights='stale'"),
        ({"method": core.pd_asgd}, "workers=2 .* forward="),
        ({"method": partial(core.pd_asgd, forward=0), "workers": 1}, "forward=0"),
        ({"method": partial(core.pd_asgd, backward=0), "workers": 1}, "backward=0"),
        ({"method": partial(core.pd_asgd, slack=-1), "workers": 1}, "slack=-1"),
    ],
)
def test_bad_argument_is_named(arguments, message):
    valid = {"model": make_model(), "loss": loss, "batches": make_batches(), "method": core.layup, "workers": 2}
    with pytest.raises(ValueError, match=message):
        core.train(**valid | arguments)


@every_method
def test_only_one_thread_may_use_mps(method, workers, monkeypatch):
    monkeypatch.setattr(core.support.checks, "parse_devices", lambda devices: [torch.device("mps:0")])
    for cls in (torch.Tensor, nn.Module):
        monkeypatch.setattr(cls, "to", lambda self, device: self)
    with pytest.raises(ValueError, match="several threads on 'mps'"):
        core.train(make_model(), loss, make_batches(), method, workers=workers, devices=["mps"])
    core.train(make_model(), loss, make_batches(), core.hogwild, devices=["mps"])


def test_loss_that_ignores_its_module_gets_a_warning():
    model = make_model()
    with pytest.warns(UserWarning, match="Training changed no weight") as warned:
        core.train(model, lambda module, batch: loss(model, batch), make_batches(), core.layup)
    assert warned[0].filename == __file__


@every_method
def test_divergence_gets_a_warning(method, workers):
    with pytest.warns(UserWarning, match="not finite") as warned:
        core.train(make_model(), loss, make_batches(), method, workers=workers, lr=1e30)
    assert [warning.filename for warning in warned] == [__file__]


def test_weights_that_are_tied_through_data_are_refused():
    model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3))
    model[1].weight.data = model[0].weight.data.T
    with pytest.raises(ValueError, match=r"a\.weight = b\.weight"):
        core.train(model, loss, make_batches(), core.layup)


def test_hook_that_would_run_after_the_update_is_refused():
    model = make_model()
    model[0].bias.register_post_accumulate_grad_hook(lambda bias: None)
    with pytest.raises(ValueError, match="post-accumulate-grad hook"):
        core.train(model, loss, make_batches(), core.layup)
