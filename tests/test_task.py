"""Construction, validation and copying of a `Task`."""

import math
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from minilayup.data import Rows
from minilayup.errors import ArgumentError
from minilayup.models import mlp
from minilayup.tasks import Task, classification_accuracy, classification_loss, quadratic

X = torch.randn(40, 3, generator=torch.Generator().manual_seed(0))
Y = torch.arange(40) % 4


def make_model() -> nn.Module:
    return mlp(width=8, hidden=1, inputs=3, classes=4)


def make_task(**overrides: Any) -> Task:
    return Task(
        **{"model": make_model, "train": (X, Y), "test": (X[:10], Y[:10]), "loss": classification_loss, **overrides}
    )


def test_task_wraps_data_and_creates_new_models() -> None:
    task = make_task(accuracy=classification_accuracy)
    assert isinstance(task.train, Rows)
    assert len(task.train) == 40
    assert len(task.test) == 10
    assert task.model() is not task.model()
    assert isinstance(task.model(), nn.Module)
    batch = task.train.batch(torch.arange(5))
    assert task.loss(task.model(), batch).shape == ()
    assert task.accuracy is not None
    assert 0 <= task.accuracy(task.model(), batch).item() <= 1


def test_model_initialization_uses_the_global_seed() -> None:
    torch.manual_seed(3)
    task = make_task()
    first = task.model().state_dict()
    torch.manual_seed(3)
    assert all(torch.equal(a, b) for a, b in zip(first.values(), make_model().state_dict().values()))


def test_task_accepts_a_model_class_and_copies_a_model_instance() -> None:
    class Net(nn.Linear):
        def __init__(self) -> None:
            super().__init__(3, 4)

    assert isinstance(make_task(model=Net).model(), Net)
    module = make_model()
    one = make_task(model=module).model()
    two = make_task(model=module).model()
    for parameter, copied, again in zip(module.parameters(), one.parameters(), two.parameters()):
        assert torch.equal(parameter, copied)
        assert len({p.data_ptr() for p in (parameter, copied, again)}) == 3


def test_loss_can_be_a_custom_module():
    class SmoothedLoss(nn.Module):
        def forward(self, module, batch):
            return F.cross_entropy(module(batch[0]), batch[1], label_smoothing=0.1)

    task = make_task(loss=SmoothedLoss())
    assert task.loss(task.model(), (X, Y)).dim() == 0


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"model": 3}, "model=3 is not callable.*function without arguments"),
        ({"model": "cnn"}, "model='cnn' is not callable"),
        ({"model": nn.Linear}, "model=.* without arguments.*in_features.*Wrap it"),
        ({"model": lambda width: make_model()}, "model=.* without arguments.*width"),
        (
            {"loss": nn.CrossEntropyLoss()},
            r"loss\(module, batch\), but CrossEntropyLoss.* takes predictions and labels",
        ),
        ({"loss": F.cross_entropy}, "takes predictions and labels. Use tasks.classification_loss"),
        ({"loss": None}, "loss .* None is not callable"),
        ({"accuracy": 0.5}, "accuracy is called as .* 0.5 is not callable. Use tasks.classification_accuracy"),
        ({"skew": 2}, "skew=2"),
        ({"skew": math.nan}, "skew=nan"),
        ({"train": (X, Y[:3])}, "^train: .*same number of samples"),
        ({"test": 5}, "^test: .*type int"),
    ],
)
def test_task_rejects_invalid_arguments(overrides: dict[str, Any], message: str) -> None:
    with pytest.raises(ArgumentError, match=message):
        make_task(**overrides)


def test_model_factory_must_return_a_module() -> None:
    with pytest.raises(ArgumentError, match=r"model\(\) must return an nn.Module, not int"):
        make_task(model=lambda: 3).model()


def test_skewed_and_to_leave_the_original_unchanged() -> None:
    task = make_task(name="custom")
    skewed = task.skewed(0.5)
    assert skewed.skew == 0.5
    assert skewed.name == "custom"
    assert task.skew == 0.0
    with pytest.raises(ArgumentError, match="skew=-1"):
        task.skewed(-1)
    moved = task.to("meta")
    assert moved.train.batch(torch.arange(2))[0].device.type == "meta"
    assert moved.test.batch(torch.arange(2))[1].device.type == "meta"
    assert task.train.batch(torch.arange(2))[0].device.type == "cpu"
    assert moved.skewed(1.0).train.device == torch.device("meta")


def test_shards_partition_the_training_set() -> None:
    for task in (make_task(), make_task(skew=0.5), make_task(skew=1)):
        shards = task.shards(workers=4, seed=0)
        assert torch.equal(torch.cat(shards).sort().values, torch.arange(40))
    assert [Y[shard].unique().tolist() for shard in make_task(skew=1).shards(4, 0)] == [[0], [1], [2], [3]]
    assert len(make_task(train=X, loss=lambda module, batch: module(batch).sum()).shards(3, 0)) == 3
    with pytest.raises(ArgumentError, match="needs labels"):
        quadratic().skewed(0.5).shards(2, 0)
