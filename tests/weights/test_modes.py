"""A model that overrides ``train()`` trains as in a plain loop. Any warning would fail these tests."""

import pytest
import torch
from recipes import BATCH, ENGINES, X, Y, assert_same, loss, make_task, train, train_plain
from torch import nn

import minilayup as lu


def make_layers():
    return nn.Linear(6, 6), nn.BatchNorm1d(6)


class Probe(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Sequential(*make_layers()), nn.Linear(6, 3))

    def train(self, mode=True):  # It returns nothing.
        super().train(mode)
        self[0].eval().requires_grad_(False)


class FixedStatistics(nn.Sequential):
    def train(self, mode=True):
        return super().train(False)


class Scaled(nn.Module):
    scale = 0.5

    def train(self, mode=True):
        self.scale = 2.0 if mode else 1.0
        return super().train(mode)

    def forward(self, x):
        return self.scale * x


def make_nested():
    return nn.Sequential(FixedStatistics(*make_layers()), Scaled(), Probe())


def train_reference(factory):
    def make_model():
        model = factory()
        model.train()
        return model

    return train_plain(make_model)


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("factory", [Probe, make_nested])
def test_overrides_match_a_plain_loop_across_evaluations_and_checkpoints(factory, engine, tmp_path):
    expected = train_reference(factory)
    models = []
    options = {"save": tmp_path / "run.pt", "save_every": 48, "on_evaluation": lambda _, model: models.append(model)}
    result = train(make_task(factory), lr=0.05, engine=engine, **options)
    assert_same(result.model, expected)
    for model in [*models, result.model]:
        model.load_state_dict(expected.state_dict())
        assert torch.equal(model(X), expected(X))


def test_optimizer_may_contain_parameters_that_train_freezes():
    torch.manual_seed(0)
    model = Probe()
    result = train(make_task(model), optimizer=torch.optim.SGD(model.parameters(), lr=0.05))
    assert_same(result.model, train_reference(Probe))
    assert all(parameter.requires_grad for parameter in model.parameters())


class Pretrained(nn.Sequential):
    def train(self, mode=True):  # Hugging Face models have an override that freezes nothing.
        return super().train(mode)


WRAPPED = {
    "backbone": lambda: nn.Sequential(nn.Sequential(*make_layers()).eval(), nn.Linear(6, 3)),
    "override": lambda: nn.Sequential(Pretrained(*make_layers()).eval(), nn.Linear(6, 3)),
    "frozen": lambda: nn.Sequential(nn.Sequential(*make_layers()).eval().requires_grad_(False), nn.Linear(6, 3)),
    "one layer": lambda: nn.Sequential(nn.BatchNorm1d(6).eval(), nn.Linear(6, 3)),
}


@pytest.mark.parametrize("factory", WRAPPED.values(), ids=WRAPPED)
def test_submodule_that_train_would_switch_is_rejected_until_train_is_called(factory):
    model = factory()
    for source in (factory, model, lambda: model, lambda: model):  # The first error must not switch the caller's model.
        with pytest.raises(lu.ArgumentError, match=r"statistics: '0'\. .*call model\.train\(\).*override train\("):
            train(make_task(source))
    assert_same(train(make_task(lambda: factory().train()), lr=0.05).model, train_reference(factory))


def test_custom_loop_with_overrides_is_exact_and_quiet():
    torch.manual_seed(0)
    model = make_nested().train()
    with lu.layerwise(model, optimizer=torch.optim.SGD(model.parameters(), lr=0.05)):
        for batch in zip(X.split(BATCH), Y.split(BATCH)):
            loss(model, batch).backward()
    assert_same(model, train_reference(make_nested))


@pytest.mark.parametrize(
    "override",
    [lambda self: nn.Module.train(self), lambda self, mode: nn.Module.train(self, mode), lambda self, loader: 1 / 0],
    ids=["no mode", "required mode", "training loop"],
)
def test_train_may_have_another_signature(override):
    class Model(nn.Linear):
        train = override

        def eval(self):
            return nn.Module.train(self, False)

    assert_same(train(make_task(lambda: Model(6, 3)), lr=0.05).model, train_plain(lambda: nn.Linear(6, 3)))


def test_second_stage_releases_what_train_froze():
    class Staged(nn.Sequential):
        is_frozen = True

        def train(self, mode=True):
            super().train(mode)
            self[1].train(mode and not self.is_frozen)

    model = Staged(*make_layers())
    for _ in range(2):
        model = train(make_task(model), samples=2 * BATCH).model
    assert model[1].num_batches_tracked == 0

    model.is_frozen = False
    with pytest.raises(lu.ArgumentError, match="'1'"):
        train(make_task(model))
    model.train()
    assert train(make_task(model), samples=2 * BATCH).model[1].num_batches_tracked == 2
