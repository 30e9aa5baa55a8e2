"""A model that moves its parameters in ``forward`` loses no updates of other workers."""

import copy
import pickle

import pytest
import torch
from torch import nn

import minilayup as lu
from minilayup.core.support.flattening import disable_flattening

DATA = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
STEPS = 24
METHODS = [lu.Hogwild(3), lu.PDASGD(), lu.LayUp(3, probability=1.0), lu.PDASGD(weights="stashed")]


@torch.no_grad()
def flatten_like_cudnn(rnn):
    buffer = torch.cat([weight.flatten() for weight in rnn._flat_weights])
    for weight, part in zip(rnn._flat_weights, buffer.split([weight.numel() for weight in rnn._flat_weights])):
        weight.set_(part.view_as(weight))


@pytest.fixture(autouse=True)
def cudnn(monkeypatch):
    monkeypatch.setattr(nn.RNNBase, "flatten_parameters", flatten_like_cudnn)


class Recurrent(nn.Module):
    def __init__(self, move, kind=nn.GRU):
        super().__init__()
        self.move = move
        self.rnn = kind(4, 3)
        self.head = nn.Linear(3, 1)

    def forward(self, x):
        if self.move == "flatten":
            self.rnn.flatten_parameters()
        elif self.move == "to":
            self.rnn.to(x.device)
        return self.head(self.rnn(x)[0])


def train(move, method, kind=nn.GRU):
    task = lu.Task(lambda: Recurrent(move, kind), DATA, DATA, lambda model, x: (model(x) - 1).square().mean())
    return lu.train(task, method, samples=2 * STEPS, batch_size=2, evaluate_every=24, engine="virtual", progress=False)


@pytest.mark.sampled
@pytest.mark.parametrize("method", METHODS, ids=repr)
def test_moving_parameters_does_not_change_the_run(method):
    expected = train(None, method)
    for move in ("flatten", "to"):
        result = train(move, method)
        torch.testing.assert_close(result.model.state_dict(), expected.model.state_dict(), rtol=0, atol=0)
        assert [point.score for point in result.points] == [point.score for point in expected.points]


class Reassigning(nn.Sequential):
    def __init__(self, kind):
        super().__init__(nn.Linear(4, 4), nn.Linear(4, 1))
        nn.init.constant_(self[0].bias, 0.25)
        self.kind = kind
        self.calls = 0

    def forward(self, x):
        self.calls += 1
        bias = self[0].bias
        if self.kind == "clamp" or (self.kind == "clamp later" and self.calls > 1):
            bias.data = bias.data.clamp(-1000, 1000)
        if not self.kind.startswith("swap"):
            return super().forward(x)
        real = bias.data.clone() if self.kind == "swap a copy" else bias.data
        bias.data = real.sign()
        hidden = self[0](x)
        bias.data = real.clamp(-1000, 1000)
        return self[1](hidden)


def count_lost_steps(kind, method, steps):
    task = lu.Task(Reassigning(kind), DATA, DATA, lambda model, x: 0 * model(x).sum() + model[0].bias.sum())
    result = lu.train(task, method, samples=steps, batch_size=1, lr=1.0, engine="virtual", progress=False)
    return steps - (0.25 - result.model[0].bias[0].item())


@pytest.mark.sampled
@pytest.mark.parametrize("method", [lu.SGD(), lu.Hogwild(4), lu.PDASGD()], ids=str)
@pytest.mark.parametrize("kind", ["clamp", "swap", "swap a copy"])
def test_unchanged_elements_keep_all_updates(kind, method):
    assert count_lost_steps(kind, method, 100) == 0


def test_unexpected_reassignment_loses_updates_only_the_first_time():
    assert count_lost_steps("clamp later", lu.Hogwild(4), 100) == count_lost_steps("clamp later", lu.Hogwild(4), 16)


@pytest.mark.parametrize("kind", [nn.RNN, nn.LSTM])
def test_trained_model_can_flatten_its_parameters(kind):
    rnn = train("flatten", lu.Hogwild(2), kind).model.rnn
    assert rnn.flatten_parameters.__func__ is flatten_like_cudnn


@pytest.mark.parametrize("duplicate", [copy.deepcopy, lambda model: pickle.loads(pickle.dumps(model))])
def test_copy_flattens_again(duplicate):
    model = Recurrent("flatten")
    disable_flattening(model)
    address = model.rnn.weight_ih_l0.data_ptr()
    copied = duplicate(model)
    assert copied.rnn.flatten_parameters.__self__ is copied.rnn
    model(DATA)
    assert model.rnn.weight_ih_l0.data_ptr() == address


def find_moves_in_custom_loop():
    nn.RNNBase.flatten_parameters = flatten_like_cudnn
    model = Recurrent("flatten")

    def does_forward_move_weights():
        before = model.rnn.weight_ih_l0.data
        model(DATA)
        return model.rnn.weight_ih_l0.data_ptr() != before.data_ptr()

    with lu.layup(model):
        inside = does_forward_move_weights()
    return inside, does_forward_move_weights()


@pytest.mark.slow
def test_custom_loop_keeps_recurrent_weights_where_peers_merge():
    assert lu.launch(find_moves_in_custom_loop, 1) == [(False, True)]
