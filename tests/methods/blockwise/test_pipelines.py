"""Pipelines on the virtual clock: the updates, staleness and idle time match those given in the papers."""

from dataclasses import replace

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.func import functional_call

import minilayup as lu
from minilayup.data import Stream
from minilayup.host.process_state import seeded
from minilayup.methods.blockwise.partition import partition_model

BATCH_SIZE = 8
LR = 0.01
BATCHES = 8  # Enough to fill a four-block pipeline and then run in steady state.


def train(task, method, **options):
    defaults = dict(
        samples=BATCHES * BATCH_SIZE, batch_size=BATCH_SIZE, rule=lu.rules.SGD(LR), engine=lu.Virtual(jitter=0)
    )
    defaults["evaluate_every"] = defaults["samples"] // 2
    return lu.train(task, method, progress=False, **defaults | options)


def has_equal_weights(model, other):
    return all(torch.equal(a, b) for a, b in zip(model.parameters(), other.parameters(), strict=True))


@pytest.mark.sampled
@pytest.mark.parametrize("micro_batches", [1, 4])
@pytest.mark.parametrize("split", [False, True])
def test_sync_pipeline_matches_backpropagation(task, micro_batches, split):
    actual = train(task, lu.SyncPipeline(4, split=split), micro_batches=micro_batches)
    assert has_equal_weights(actual.model, train(task, lu.SGD(), micro_batches=micro_batches).model)
    assert max(actual.staleness()) == 0


class ImageToSequence(nn.Module):
    """A module that treats an image as a sequence of pixel rows."""

    def forward(self, x):
        return x[:, 0]


class LastTimeStep(nn.Module):
    """A module that selects an LSTM's output at the last time step."""

    def forward(self, lstm_result):
        outputs, _ = lstm_result
        return outputs[:, -1]


def make_tied_model():
    tied = nn.Linear(8, 8)
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 8), tied, nn.ReLU(), tied, nn.Linear(8, 10))


def make_partly_frozen_model():
    model = nn.Sequential(
        nn.Flatten(), nn.Linear(784, 8), nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 8), nn.Linear(8, 10)
    )
    model[1].requires_grad_(False)
    model[4].requires_grad_(False)
    return model


def make_sequence_model():
    layer = nn.TransformerEncoderLayer(28, 2, 8, dropout=0.0, batch_first=True)
    return nn.Sequential(
        ImageToSequence(), nn.Linear(28, 28), layer, nn.LSTM(28, 8, batch_first=True), LastTimeStep(), nn.Linear(8, 10)
    )


@pytest.mark.sampled
@pytest.mark.parametrize("model", [make_tied_model, make_partly_frozen_model, make_sequence_model])
@pytest.mark.parametrize("split", [False, True])
def test_sync_pipeline_is_exact_for_tied_frozen_and_sequence_models(task, model, split):
    custom_task = replace(task, model=model)
    actual = train(custom_task, lu.SyncPipeline(2, split=split), micro_batches=2, samples=5 * BATCH_SIZE)
    expected = train(custom_task, lu.SGD(), micro_batches=2, samples=5 * BATCH_SIZE)
    assert has_equal_weights(actual.model, expected.model)
    assert [point.loss for point in actual.points] == [point.loss for point in expected.points]


@pytest.mark.sampled
@pytest.mark.parametrize("model, blocks", [(lu.models.cnn, 4), (lu.models.cnn, 2), (lu.models.mlp, 4)])
@pytest.mark.parametrize("micro_batches", [4, 8])
@pytest.mark.parametrize("split, bubble_factor", [(False, 1), (True, 1 / 3)])
def test_pipeline_bubble_matches_formula(task, model, blocks, micro_batches, split, bubble_factor):
    batches = 4
    method = lu.SyncPipeline(blocks, split=split)
    result = train(replace(task, model=model), method, micro_batches=micro_batches, samples=batches * BATCH_SIZE)

    busy = 3 / blocks  # Virtual seconds per batch and block.
    idle = result.seconds / batches - busy
    assert idle == pytest.approx(bubble_factor * (blocks - 1) * busy / micro_batches)


@pytest.mark.parametrize("blocks", [1, 2, 4])
def test_staleness_equals_number_of_later_blocks(task, blocks):
    result = train(task, lu.Pipeline(blocks), trace=True, engine="virtual")
    for k, block in enumerate(partition_model(result.model, blocks)):
        for layer in block.layers:
            staleness = blocks - 1 - k
            # Staleness grows by one per batch while the pipeline fills.
            expected = dict.fromkeys(range(staleness), 1) | {staleness: BATCHES - staleness}
            assert dict(result.trace.staleness(layer)) == expected


@pytest.mark.parametrize("weights", ["stashed", "live"])
def test_single_block_pipeline_matches_sgd(task, weights):
    rule = lu.rules.SGD(LR, momentum=0.9, weight_decay=1e-3)
    expected = train(task, lu.SGD(), rule=rule)
    for compensated in (False, True):
        actual = train(task, lu.Pipeline(1, weights, compensated), rule=rule)
        assert has_equal_weights(actual.model, expected.model)


def run_reference_pipedream(task, blocks, momentum, compensated, decay):
    """Compute PipeDream sequentially: block k of N processes batch t with weight version t - (N - 1 - k)."""
    with seeded(0):
        model = task.model()
    sampler = Stream(task.train, BATCH_SIZE, seed=0)

    staleness = {}
    layers = [module for module in model if list(module.parameters())]
    for k, block in enumerate(partition_model(model, blocks)):
        for index in block.layers:
            staleness |= dict.fromkeys(layers[index].parameters(), blocks - 1 - k)
    delay = {name: staleness[parameter] for name, parameter in model.named_parameters()}

    versions = [{name: p.detach().clone() for name, p in model.named_parameters()}]
    velocity = {name: torch.zeros_like(p) for name, p in versions[0].items()}
    for t in range(BATCHES):
        stale_weights = {n: versions[max(0, t - d)][n].clone().requires_grad_() for n, d in delay.items()}
        x, y = task.train.batch(sampler.rows(t))
        loss = F.cross_entropy(functional_call(model, stale_weights, (x,)), y)
        grads = dict(zip(stale_weights, torch.autograd.grad(loss, list(stale_weights.values())), strict=True))

        updated = {}
        for name, w in versions[-1].items():
            g = grads[name] + decay * w
            velocity[name] = momentum * velocity[name] + g
            d = delay[name] if compensated else 0
            spike = (1 - momentum**d) / (1 - momentum)
            updated[name] = w - LR * (momentum**d * velocity[name] + spike * g)
        versions.append(updated)

    model.load_state_dict(versions[-1])
    return model


@pytest.mark.sampled
@pytest.mark.parametrize("blocks", [2, 4])
@pytest.mark.parametrize("momentum, compensated", [(0.0, False), (0.9, False), (0.9, True)])
@pytest.mark.parametrize("decay", [pytest.param(0.0, marks=pytest.mark.slow), 0.1])
def test_weight_stashing_matches_reference_pipedream(task, blocks, momentum, compensated, decay):
    x, y = task.train.batch(torch.arange(1_000))
    double_task = lu.Task(
        lambda: lu.models.cnn().double(), (x.double(), y), (x[:8].double(), y[:8]), task.loss, task.accuracy
    )
    result = train(double_task, lu.Pipeline(blocks, compensated=compensated), rule=lu.rules.SGD(LR, momentum, decay))
    expected = run_reference_pipedream(double_task, blocks, momentum, compensated, decay)
    for parameter, reference in zip(result.model.parameters(), expected.parameters()):
        torch.testing.assert_close(parameter, reference, rtol=1e-9, atol=1e-9)


def test_live_and_stashed_weights_differ_only_with_nonzero_learning_rate(task):
    trained = [train(task, lu.Pipeline(4, weights)).model for weights in ("live", "stashed")]
    assert not has_equal_weights(*trained)
    unchanged = [train(task, lu.Pipeline(4, weights), rule=lu.rules.SGD(0.0)).model for weights in ("live", "stashed")]
    assert has_equal_weights(*unchanged)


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
    ids=["weights", "two calls", "slicing", "random numbers"],
)
def test_loss_that_needs_the_whole_model_is_rejected(task, loss):
    with pytest.raises(lu.ArgumentError, match="must call the model once"):
        train(replace(task, loss=loss), lu.SyncPipeline(2))


@pytest.mark.sampled
@pytest.mark.parametrize(
    "method", [lu.SyncPipeline(2), lu.Pipeline(2), lu.DirectFeedbackAlignment(2), lu.DNI(2)], ids=str
)
@pytest.mark.parametrize("engine", ["virtual", "threads"])
def test_loss_error_during_training_is_propagated(task, method, engine):
    calls = []

    def loss(module, batch):
        calls.append(batch)
        if len(calls) > 12:
            raise ValueError("injected failure")
        return F.cross_entropy(module.forward(batch[0]), batch[1])

    with pytest.raises(lu.ProgramError, match="ValueError: injected failure"):
        train(replace(task, loss=loss), method, samples=20 * BATCH_SIZE, engine=engine)
