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


def test_modules_that_the_user_put_into_evaluation_mode_stay_in_it():
    def make_model():
        backbone = nn.Sequential(*make_layers(), Scaled(), nn.Dropout()).eval().requires_grad_(False)
        return nn.Sequential(backbone, nn.Linear(6, 3))

    assert_same(train(make_task(make_model), lr=0.05).model, train_plain(make_model))


def test_unrelated_override_does_not_hide_a_forgotten_train():
    class Pretrained(nn.Sequential):
        def train(self, mode=True):
            return super().train(mode)

    with pytest.warns(UserWarning, match="evaluation mode"):
        train(make_task(nn.Sequential(Pretrained(*make_layers()).eval())))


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


def test_second_stage_releases_what_train_froze_but_not_what_the_user_did():
    class Staged(nn.Sequential):
        is_frozen = True

        def train(self, mode=True):
            super().train(mode)
            self[1].train(mode and not self.is_frozen)

    model = Staged(*make_layers(), nn.BatchNorm1d(6).eval())
    for is_frozen, batches in [(True, 0), (True, 0), (False, 2), (True, 2)]:
        model.is_frozen = is_frozen
        model = train(make_task(model), samples=2 * BATCH).model
        assert (model[1].num_batches_tracked, model[2].num_batches_tracked) == (batches, 0)

    reused = train(make_task(nn.Sequential(model[0], model[1].eval())), samples=BATCH).model
    assert reused[1].num_batches_tracked == 2
