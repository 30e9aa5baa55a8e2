"""The result of `core.train` has the state that the forward passes of worker 0 have left, as in plain PyTorch."""

import copy
import functools
import os

import pytest
import stateful
import torch
from recipes import BATCH, X, Y, assert_same, loss, mlp, train_plain
from stateful import FUNCTIONS, Quantizer, create_model, describe, replay
from torch import nn

from minilayup import core

BATCHES = list(zip(X.split(BATCH), Y.split(BATCH)))
INPUTS = X.split(BATCH)


@pytest.mark.parametrize("function", FUNCTIONS, ids=lambda function: function.__name__)
def test_state_of_one_worker_matches_plain_pytorch(function):
    expected = train_plain(lambda: create_model(function))
    torch.manual_seed(0)
    trained = core.train(create_model(function), loss, BATCHES, core.layup)
    assert describe(trained) == describe(expected)
    assert_same(trained, expected)


def test_result_has_the_state_of_worker_0():
    trained = core.train(create_model(*FUNCTIONS), loss, BATCHES, core.sync_sgd, workers=2)
    assert describe(trained) == replay(FUNCTIONS, INPUTS[::2])


def test_forward_thread_takes_its_state_from_view_to_view():
    assert describe(core.train(create_model(*FUNCTIONS), loss, BATCHES, core.pd_asgd)) == replay(FUNCTIONS, INPUTS)


def test_forward_threads_do_not_share_containers():
    def collect(model, batch):
        model[0].log.append(batch)
        value = loss(model, batch)
        assert model[0].log.pop() is batch
        return value

    method = functools.partial(core.pd_asgd, forward=3)
    assert core.train(create_model(stateful.attribute), collect, BATCHES * 5, method)[0].log == []


def test_stored_closure_refers_to_the_current_view_and_shares_what_is_outside_the_model():
    def create_closure(model, log):
        return lambda layer=model[0]: (model, layer, log)

    def use(model, batch):
        if not hasattr(model, "closure"):
            model.closure = create_closure(model, outside)
        outside.append(model)
        owner, layer, log = model.closure()
        seen.append((owner is model, layer is model[0], log is outside))
        return loss(model, batch)

    outside = []
    seen = []
    core.train(mlp(), use, BATCHES, core.pd_asgd)
    assert seen == [(True, True, True)] * len(BATCHES)


def test_only_the_statistics_of_normalization_layers_are_averaged():
    trained = core.train(Quantizer(), loss, BATCHES, core.sync_sgd, workers=2)
    assert torch.equal(trained.running_mean, INPUTS[0])
    torch.testing.assert_close(trained.norm.running_mean, X[-2 * BATCH :].mean(0))


class AssigningNorm(nn.BatchNorm1d):
    def forward(self, x):
        self.running_mean = 0.9 * self.running_mean + 0.1 * x.mean(dim=0)
        return (x - self.running_mean) * self.weight + self.bias


@pytest.mark.parametrize(("method", "workers"), [(core.layup, 1), (core.pd_asgd, 1), (core.sync_sgd, 3)])
def test_assigned_statistics_are_averaged(method, workers):
    plain = [AssigningNorm(6) for _ in range(workers)]
    for index, x in enumerate(INPUTS):
        plain[index % workers](x)
    trained = core.train(AssigningNorm(6), loss, BATCHES, method, workers=workers)
    torch.testing.assert_close(trained.running_mean, sum(norm.running_mean for norm in plain) / workers)


def test_model_of_a_learning_curve_has_its_own_state_and_shares_the_items_of_a_long_log():
    models = []
    model = create_model(*FUNCTIONS)
    model.long_log = []
    model.register_forward_hook(lambda module, x, y: module.long_log.extend(y.detach().flatten().repeat(10)))
    trained = core.train(model, loss, BATCHES, core.layup, on_batch=lambda _, run: models.append(run.average()))
    assert describe(models[5]) == replay(FUNCTIONS, INPUTS[:5])
    assert models[5].long_log[0] is trained.long_log[0]


def test_result_with_a_stored_activation_can_be_copied():
    def store(model, batch):
        model.outputs = {"logits": [model(batch[0])]}
        return model.outputs["logits"][0].square().mean()

    assert copy.deepcopy(core.train(create_model(), store, BATCHES, core.layup)).outputs["logits"][0].shape == (
        BATCH,
        3,
    )


def test_model_of_a_learning_curve_has_no_temporary_changes_of_a_pass():
    def toggle(model, batch):
        model.is_teacher = True
        os.sched_yield()
        value = loss(model, batch)
        model.is_teacher = False
        return value

    seen = set()
    options = {"workers": 3, "on_batch": lambda _, run: seen.add(getattr(run.average(), "is_teacher", False))}
    core.train(create_model(), toggle, BATCHES * 5, core.layup, **options)
    assert seen == {False}


class Features(nn.Module):
    """Modules that PyTorch copies in special ways, followed by ordinary ones."""

    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(6, 6)
        self.normalized = nn.utils.parametrizations.spectral_norm(nn.Linear(6, 6))
        self.compiled = torch.compile(nn.Linear(6, 6), backend="eager")
        self.head = nn.Sequential(nn.Linear(6, 8, bias=False), nn.Linear(8, 3))

    def forward(self, x):
        return self.head(self.compiled(self.normalized(self.lstm(x)[0])))


def test_special_modules_train_twice_in_a_row_and_in_several_views():
    expected = train_plain(Features)
    torch.manual_seed(0)
    half = core.train(Features(), loss, BATCHES[:6], core.hogwild)
    assert_same(core.train(half, loss, BATCHES[6:], core.hogwild), expected, atol=1e-6)
    assert core.train(half, loss, BATCHES, core.pd_asgd)(X).isfinite().all()
