"""Pipelines: on the virtual clock they are the recursions of their papers, and wait as long as these say."""

import copy
from dataclasses import replace

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.func import functional_call

import minilayup as lu
from minilayup.data import Stream
from minilayup.methods.blockwise.partition import cut
from minilayup.runtime.engines.process_state import seeded

ROWS, LR, BATCHES = 32, 0.01, 20


@pytest.fixture(scope="module")
def task():
    return lu.tasks.fashion_mnist("cnn")


def train(task, method, **options):
    given = dict(samples=BATCHES * ROWS, batch_size=ROWS, rule=lu.rules.SGD(LR), engine=lu.Virtual(jitter=0))
    return lu.train(task, method, progress=False, **{**given, **options})


def same_bits(one, other):
    return all(torch.equal(a, b) for a, b in zip(one.parameters(), other.parameters(), strict=True))


@pytest.mark.parametrize("parts", [1, 4])
@pytest.mark.parametrize("split", [False, True])
def test_a_synchronous_pipeline_is_backpropagation(task, parts, split):
    ours = train(task, lu.SyncPipeline(4, split=split), micro_batches=parts)
    assert same_bits(ours.model, train(task, lu.SGD(), micro_batches=parts).model) and max(ours.staleness()) == 0


class Rows(nn.Module):
    """A picture as a text of its rows."""

    def forward(self, x):
        return x[:, 0]


class Last(nn.Module):
    """What an LSTM says at the end."""

    def forward(self, found):
        return found[0][:, -1]


def shared():
    one = nn.Linear(8, 8)
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 8), one, nn.ReLU(), one, nn.Linear(8, 10))


def frozen():
    model = nn.Sequential(
        nn.Flatten(), nn.Linear(784, 8), nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 8), nn.Linear(8, 10)
    )
    model[1].requires_grad_(False), model[4].requires_grad_(False)
    return model


def attention():
    layer = nn.TransformerEncoderLayer(28, 2, 8, dropout=0.0, batch_first=True)
    return nn.Sequential(Rows(), nn.Linear(28, 28), layer, nn.LSTM(28, 8, batch_first=True), Last(), nn.Linear(8, 10))


@pytest.mark.parametrize("model", [shared, frozen, attention])
@pytest.mark.parametrize("split", [False, True])
def test_so_it_is_for_any_model(task, model, split):
    mine = replace(task, model=model, test=task.test.batch(torch.arange(50)))
    ours, theirs = (
        train(mine, method, micro_batches=2, samples=160) for method in (lu.SyncPipeline(2, split=split), lu.SGD())
    )
    assert same_bits(ours.model, theirs.model)
    assert [point.loss for point in ours.points] == [point.loss for point in theirs.points]


@pytest.mark.parametrize("model, blocks", [("cnn", 4), ("cnn", 2), ("mlp", 4)])
@pytest.mark.parametrize("parts", [4, 8])
def test_its_bubble_is_the_formulas(model, blocks, parts):
    work = 3 / blocks  # virtual seconds that a batch takes each block
    for split, share in ((False, 1), (True, 1 / 3)):
        run = train(lu.tasks.fashion_mnist(model), lu.SyncPipeline(blocks, split=split), micro_batches=parts)
        waits = run.seconds / BATCHES - work
        assert waits == pytest.approx(share * (blocks - 1) * work / parts)


@pytest.mark.parametrize("blocks", [1, 2, 4])
def test_block_k_writes_gradients_that_are_so_many_writes_old(task, blocks):
    run = train(task, lu.Pipeline(blocks), trace=True, engine="virtual")
    for k, block in enumerate(cut(run.model, blocks)):
        for layer in block.layers:
            old = blocks - 1 - k
            expected = {step: 1 for step in range(old)} | {old: BATCHES - old}  # it grows while the line fills
            assert dict(run.trace.staleness(layer)) == expected


@pytest.mark.parametrize("weights", ["stashed", "live"])
def test_one_block_is_sgd(task, weights):
    rule = lu.rules.SGD(LR, momentum=0.9, weight_decay=1e-3)
    for compensated in (False, True):
        ours = train(task, lu.Pipeline(1, weights, compensated), rule=rule)
        assert same_bits(ours.model, train(task, lu.SGD(), rule=rule).model)


def oracle(task, blocks, momentum, compensated, decay):
    """PipeDream as a recursion: block k computes batch t with the weights that N - 1 - k fewer batches have written."""
    with seeded(0):
        model = task.model()
    stream = Stream(task.train, ROWS, seed=0)
    old = {}  # parameter: by how many writes
    for k, block in enumerate(cut(model, blocks)):
        layers = [module for module in model if list(module.parameters())][block.layers.start : block.layers.stop]
        old |= {id(p): blocks - 1 - k for layer in layers for p in layer.parameters()}
    delay = {name: old[id(p)] for name, p in model.named_parameters()}
    versions = [{name: p.detach().clone() for name, p in model.named_parameters()}]
    velocity = {name: torch.zeros_like(p) for name, p in versions[0].items()}
    for t in range(BATCHES):
        then = {n: versions[max(0, t - d)][n].clone().requires_grad_() for n, d in delay.items()}
        x, y = task.train.batch(stream.rows(t))
        loss = F.cross_entropy(functional_call(model, then, (x,)), y)
        grads = dict(zip(then, torch.autograd.grad(loss, list(then.values())), strict=True))
        new = {}
        for name, w in versions[-1].items():
            g = grads[name] + decay * w
            velocity[name] = momentum * velocity[name] + g
            d = delay[name] if compensated else 0
            spike = (1 - momentum**d) / (1 - momentum)
            new[name] = w - LR * (momentum**d * velocity[name] + spike * g)
        versions.append(new)
    model = copy.deepcopy(model)
    model.load_state_dict(versions[-1])
    return model


@pytest.mark.parametrize("blocks", [2, 4])
@pytest.mark.parametrize("momentum, compensated", [(0.0, False), (0.9, False), (0.9, True)])
@pytest.mark.parametrize("decay", [0.0, 0.1])
def test_stashed_weights_are_the_papers_recursion(task, blocks, momentum, compensated, decay):
    x, y = task.train.batch(torch.arange(1_000))
    precise = lu.Task(
        lambda: lu.models.cnn().double(), (x.double(), y), (x[:50].double(), y[:50]), task.loss, task.accuracy
    )
    run = train(precise, lu.Pipeline(blocks, compensated=compensated), rule=lu.rules.SGD(LR, momentum, decay))
    expected = oracle(precise, blocks, momentum, compensated, decay)
    for ours, theirs in zip(run.model.parameters(), expected.parameters()):
        torch.testing.assert_close(ours, theirs, rtol=1e-9, atol=1e-9)


def test_live_weights_differ_from_stashed_ones_only_if_they_move(task):
    moving = [train(task, lu.Pipeline(4, weights)).model for weights in ("live", "stashed")]
    assert not same_bits(*moving)
    still = [train(task, lu.Pipeline(4, weights), rule=lu.rules.SGD(0.0)).model for weights in ("live", "stashed")]
    assert same_bits(*still)


def cross_entropy(module, batch):
    return F.cross_entropy(module(batch[0]), batch[1])


def denoising(module, batch):
    noise = torch.randn_like(batch[0])
    return (module(batch[0] + noise) - noise.flatten(1)[:, :10]).square().mean()


@pytest.mark.parametrize(
    "loss",
    [
        lambda module, batch: cross_entropy(module, batch) + sum(p.square().sum() for p in module.parameters()),
        lambda module, batch: cross_entropy(module, batch) + module(batch[0] + 1).square().mean(),
        lambda module, batch: F.cross_entropy(module[:](batch[0]), batch[1]),
        denoising,
    ],
    ids=["weights", "two calls", "parts", "random numbers"],
)
def test_a_loss_that_needs_the_whole_model_is_refused(task, loss):
    with pytest.raises(lu.ArgumentError, match="must call the model once"):
        train(replace(task, loss=loss), lu.SyncPipeline(2))


@pytest.mark.parametrize(
    "method", [lu.SyncPipeline(2), lu.Pipeline(2), lu.DirectFeedbackAlignment(2), lu.DNI(2)], ids=str
)
@pytest.mark.parametrize("engine", ["virtual", "threads"])
def test_what_a_loss_raises_later_is_told_as_it_is(task, method, engine):
    calls = []

    def loss(module, batch):
        calls.append(batch)
        if len(calls) > 12:
            raise ValueError("of mine")
        return F.cross_entropy(module.forward(batch[0]), batch[1])

    with pytest.raises(lu.ProgramError, match="ValueError: of mine"):
        train(replace(task, loss=loss), method, engine=engine)
