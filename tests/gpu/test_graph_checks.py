"""What a replay would get wrong is refused before training, with its cause."""

import itertools
import random
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch
from gpus import ONE_GPU, OPTIONS, TWO_GPUS, flatten_state, simulated_only, small_task
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset, default_collate

import minilayup as lu
from minilayup import core

SHORT = {**OPTIONS, "samples": 64, "devices": ONE_GPU}
OUTSIDE = {}  # State that is not part of any model.


class Model(nn.Module):
    """Two layers with a function ``(model, x)`` between them."""

    def __init__(self, function):
        super().__init__()
        self.first = nn.Linear(16, 16)
        self.last = nn.Linear(16, 3)
        self.function = function
        self.steps = 0
        self.counter = itertools.count()
        self.rng = random.Random(0)
        self.register_buffer("mean", torch.zeros(16))

    def forward(self, x):
        return self.last(self.function(self, self.first(x)))


def count_in_attribute(model, x):
    model.steps += 1
    return x * (2 if model.steps > 100 else 1)


def count_in_backward(model, x):
    if x.requires_grad:
        x.register_hook(lambda grad: setattr(model, "steps", model.steps + 1))
    return x


def count_outside(model, x):
    OUTSIDE["steps"] += 1
    return x * (1 + 1e-7 * OUTSIDE["steps"])  # Too small a change for the comparison of the results.


def remember_outside(model, x):
    previous, OUTSIDE["features"] = OUTSIDE["features"], x.detach().mean(0)
    OUTSIDE["kept"].append(previous)
    return x + previous.to(x.device)


def count_in_tensor(model, x):
    if x.requires_grad:
        x.register_hook(lambda grad: grad * (OUTSIDE["count"].add_(1) < 100))
    return x


def replace_buffer(model, x):
    model.mean = 0.9 * model.mean + 0.1 * x.detach().mean(0)
    return x - model.mean


def replace_weights(model, x):
    model.last.weight.data = model.last.weight.data.clamp(-0.1, 0.1)
    return x


def drop_layer(draw):
    return lambda model, x: x if draw() < 1e-9 else x.relu()


REFUSED = {
    "counter": (count_in_attribute, "attribute 'steps'"),
    "counter in backward": (count_in_backward, "attribute 'steps'"),
    "itertools.count": (lambda model, x: x * (next(model.counter) < 100), "attribute 'counter'"),
    "global counter": (count_outside, "Python state, such as a counter"),
    "global tensor": (remember_outside, "a replay and of the eager passes differ"),
    "tensor of a hook": (count_in_tensor, "updates a tensor outside the model"),
    "new buffer": (replace_buffer, "attribute 'mean'"),
    "new weights": (replace_weights, "attribute 'last.weight'"),
    "torch.rand": (drop_layer(lambda: torch.rand(())), "CPU generator"),
    "torch.Generator": (drop_layer(partial(torch.rand, (), generator=torch.Generator())), "CPU generator"),
    "random": (drop_layer(lambda: random.random()), "CPU generator"),
    "NumPy": (drop_layer(lambda: np.random.rand()), "CPU generator"),
    "own generator": (lambda model, x: x if model.rng.random() < 1e-9 else x.relu(), "attribute 'rng'"),
    "item": (lambda model, x: x / x.abs().max().item(), "synchronization"),
    "branch": (lambda model, x: x if x.isfinite().all() else 0 * x, "synchronization"),
    "mask": (lambda model, x: x - x[x > 0].mean(), "synchronization"),
    "upload": (lambda model, x: x * torch.tensor([2.0] * 16, device=x.device), "synchronization"),
    "checkpoint": (lambda model, x: checkpoint(F.dropout, x, use_reentrant=False), "activation checkpointing"),
    "reentrant": (lambda model, x: checkpoint(F.relu, x, use_reentrant=True) if model.training else x, "checkpointing"),
}


def make_task(function):
    OUTSIDE.update(steps=0, features=torch.zeros(16), kept=[], count=torch.zeros((), device=ONE_GPU[0]))
    task = small_task()
    return lu.Task(partial(Model, function), task.train, task.test, task.loss)


def refuse(task, method, message, **options):
    evaluations = []
    with pytest.raises(lu.ArgumentError, match=f"cuda_graphs=True cannot be used.*{message}"):
        lu.train(task, method, cuda_graphs=True, on_evaluation=lambda *_: evaluations.append(1), **SHORT | options)
    assert not evaluations


@pytest.mark.parametrize("name", REFUSED)
def test_model_is_refused_with_the_cause(name):
    function, message = REFUSED[name]
    refuse(make_task(function), lu.SGD(), message)
    assert OUTSIDE["count"] == 0


def test_synchronization_is_located():
    refuse(make_task(REFUSED["item"][0]), lu.SGD(), r"test_graph_checks.py:\d+")


def test_error_that_the_caller_is_handling_is_not_taken_for_the_cause():
    try:
        raise torch.OutOfMemoryError("An earlier run was too large.")
    except RuntimeError:
        refuse(make_task(REFUSED["item"][0]), lu.SGD(), "synchronization")


def test_loss_that_replaces_its_own_tensor_is_refused():
    state = {"latest": torch.zeros(())}

    def loss(model, batch):
        value = lu.tasks.classification_loss(model, batch)
        state["latest"] = value.detach()
        return value

    task = small_task()
    refuse(lu.Task(task.model, task.train, task.test, loss), lu.SGD(), "keeps a tensor of its own")


@simulated_only
def test_tensor_on_only_one_gpu_is_refused():
    scale = torch.ones(16, device=TWO_GPUS[0])
    task = make_task(lambda model, x: x * scale.to(x.device))
    refuse(task, lu.SyncSGD(2), "another device", devices=TWO_GPUS)


def test_fields_that_share_memory_are_not_separated_silently():
    def loss(model, batch):
        x, same, y = batch
        return F.cross_entropy(model(x.mul_(3) + same), y)

    task = small_task(batch_norm=False)
    task = lu.Task(task.model, task.train, task.test, loss, task.accuracy, augment=lambda b, *_: (b[0], b[0], b[1]))
    refuse(task, lu.SGD(), "a replay and of the eager passes differ")


@pytest.mark.parametrize("name", ["counter", "item", "mask", "upload"])
def test_auto_warns_once_and_trains_eagerly_and_later_runs_can_use_graphs(name):
    function, message = REFUSED[name]
    task = make_task(lambda model, x: F.dropout(function(model, x)))
    expected = lu.train(task, lu.SGD(), **SHORT)
    with pytest.warns(UserWarning, match=f"Training without CUDA graphs.*{message}") as warnings:
        result = lu.train(task, lu.SGD(), cuda_graphs="auto", **SHORT)
    assert len(warnings) == 1
    assert "cuda_graphs" not in result.settings
    torch.testing.assert_close(flatten_state(result), flatten_state(expected))
    assert lu.train(small_task(), lu.SGD(), cuda_graphs="auto", **SHORT).settings["cuda_graphs"] is True


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(16, 3, num_layers=2, dropout=0.5)

    def forward(self, x):
        return self.lstm(x[None])[0][0]


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs cuDNN")
@pytest.mark.filterwarnings("ignore:RNN module weights")
def test_recurrent_dropout_of_cudnn_is_refused():
    task = small_task()
    refuse(lu.Task(Recurrent, task.train, task.test, task.loss), lu.SGD(), "cuDNN's dropout")


class OwnMethod(lu.LayUp):
    pass


@pytest.mark.parametrize(
    ("method", "options", "message"),
    [
        (lu.SGD(), {"devices": ["cpu"]}, "'cpu'"),
        (lu.SGD(), {"autocast": "float16"}, "float16"),
        (lu.SGD(), {"micro_batches": 2}, "micro_batches=2"),
        (lu.Pipeline(2), {}, "Pipeline"),
        (lu.FeedbackAlignment(), {}, "FeedbackAlignment"),
        (lu.LPPSGD(2, 2, 4), {}, "LPPSGD"),
        (OwnMethod(), {}, "OwnMethod"),
        (lu.FromCore(core.hogwild, 2), {}, "hogwild"),
    ],
    ids=str,
)
def test_unsupported_combination_is_named(method, options, message):
    refuse(small_task(), method, message, **options)


def test_batch_with_an_unknown_object_is_refused():
    @dataclass
    class Extra:
        scale: float = 1.0

    task = small_task()
    data = TensorDataset(*task.train.source)
    task = lu.Task(
        task.model,
        data,
        data,
        lambda model, batch: lu.tasks.classification_loss(model, batch[:2]) * batch[2].scale,
        collate_fn=lambda items: (*default_collate(items), Extra()),
    )
    refuse(task, lu.SGD(), "an object other than tensors")
