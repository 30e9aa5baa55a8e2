"""The options of `train` and common model features have their effect on every block-wise method."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from common import warns_if
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.checkpoint import checkpoint

import minilayup as lu
from minilayup.methods.blockwise.auxiliary import AuxiliaryNetwork

from .tiny import BATCH_SIZE, BATCHES, BLOCKS, WIDTH, X, Y, flatten, make_model, train

SPLIT = lu.SyncPipeline(BLOCKS, split=True)
EXACT = [lu.SyncPipeline(BLOCKS), SPLIT, lu.FeedbackAlignment("transpose")]
COMPENSATED = lu.Pipeline(BLOCKS, "live", compensated=True)
STALE = [lu.Pipeline(BLOCKS), COMPENSATED, lu.DirectFeedbackAlignment(BLOCKS)]
LOCAL = [lu.DNI(BLOCKS), lu.Greedy(BLOCKS), lu.BLL(BLOCKS, feedback="direct"), lu.BLL(BLOCKS, feedback="released")]
ALL = [*EXACT[:2], lu.FeedbackAlignment(), *STALE, *LOCAL]

ADAM = partial(torch.optim.Adam, lr=0.01)
HALVING = {"scheduler": partial(ExponentialLR, gamma=0.5), "scheduler_every": "step"}


def each(methods):
    return pytest.mark.parametrize("method", methods, ids=str)


def assert_same_weights(result, expected):
    assert torch.equal(flatten(result.model), flatten(expected.model))


def scaled_loss(factor, module, batch):
    return factor * F.cross_entropy(module(batch[0]), batch[1])


LARGE_LOSS = partial(scaled_loss, 20.0)  # Overflows at the first few loss scales.


@pytest.mark.sampled
@each(EXACT)
@pytest.mark.parametrize("engine", ["virtual", "threads"])
@pytest.mark.parametrize("autocast", [None, "float16"])
def test_recipe_matches_pytorch(method, engine, autocast):
    model = make_model()
    optimizer = ADAM(model.parameters())
    scaler = torch.amp.GradScaler("cpu", enabled=bool(autocast))
    for step, (x, y) in enumerate(zip(X.split(BATCH_SIZE), Y.split(BATCH_SIZE))):
        optimizer.param_groups[0]["lr"] = 0.01 * 0.5**step
        for part in zip(x.chunk(2), y.chunk(2)):
            with torch.autocast("cpu", torch.float16, enabled=bool(autocast)):
                loss = LARGE_LOSS(model, part)
            scaler.scale(loss / 2).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()

    recipe = dict(optimizer=ADAM, max_grad_norm=0.1, autocast=autocast, micro_batches=2, **HALVING)
    result = train(method, loss=LARGE_LOSS, engine=engine, **recipe)
    assert torch.equal(flatten(result.model), flatten(model))
    if autocast:
        assert 0 < result.overflows < BATCHES
        assert scaler.get_scale() == 2 ** (16 - result.overflows)


@each(STALE + LOCAL)
def test_independent_blocks_reject_global_clipping(method):
    with pytest.raises(lu.ArgumentError, match="max_layer_grad_norm"):
        train(method, max_grad_norm=1.0)


@pytest.mark.slow
@each(ALL)
def test_torch_optimizer_and_scheduler_match_builtin_ones(method):
    rule = lu.rules.SGD(0.125, momentum=0.9)
    expected = train(method, rule=rule, schedule=lambda samples: 0.5 ** (samples // BATCH_SIZE))
    assert_same_weights(train(method, rule=rule, **HALVING), expected)
    if method != COMPENSATED:
        optimizer = partial(torch.optim.SGD, lr=0.125, momentum=0.9)
        assert_same_weights(train(method, optimizer=optimizer, **HALVING), expected)


@pytest.mark.sampled
@each(ALL)
def test_layer_clipping_bounds_every_update(method, monkeypatch):
    auxiliary_steps = []
    original_step = AuxiliaryNetwork.step

    def recording_step(network, batch):
        before = flatten(network.module)
        original_step(network, batch)
        auxiliary_steps.append((flatten(network.module) - before).norm())

    monkeypatch.setattr(AuxiliaryNetwork, "step", recording_step)
    result = train(method, lr=1.0, max_layer_grad_norm=1e-4)
    for layer, initial in zip(result.model[::2], make_model()[::2]):
        assert 0 < (flatten(layer) - flatten(initial)).norm() <= BATCHES * 1e-4
    if method in (lu.Greedy(BLOCKS), lu.BLL(BLOCKS, feedback="direct")):  # These use the run's plain SGD.
        assert max(auxiliary_steps) == pytest.approx(1e-4, rel=0.01)


@pytest.mark.sampled
@each([*EXACT, lu.Pipeline(BLOCKS), lu.DirectFeedbackAlignment(BLOCKS), lu.DNI(BLOCKS), lu.Greedy(BLOCKS)])
def test_float16_gradients_do_not_underflow_between_blocks(method):
    options = dict(loss=partial(scaled_loss, 1e-7), lr=1e6)
    full, half = (train(method, autocast=autocast, **options).model for autocast in (None, "float16"))
    for actual, expected, initial in zip(half.parameters(), full.parameters(), make_model().parameters()):
        assert (actual - expected).norm() < 0.05 * (expected - initial).norm()


def test_overflow_skips_only_the_rest_of_the_backward_pass():
    model = make_model()
    model[2].weight.register_hook(lambda grad: grad * torch.inf)
    result = train(lu.Pipeline(BLOCKS), model, autocast="float16")
    assert torch.equal(flatten(result.model[:4]), flatten(model[:4]))
    assert not torch.equal(result.model[4].weight, model[4].weight)
    assert result.overflows == BATCHES


@pytest.mark.sampled
@pytest.mark.parametrize(
    "method, engine",
    [(method, "threads") for method in ALL]
    + [pytest.param(method, "processes", marks=pytest.mark.slow) for method in (SPLIT, COMPENSATED, lu.DNI(BLOCKS))],
    ids=str,
)
def test_recipe_is_the_same_on_every_engine_and_across_a_checkpoint(method, engine, tmp_path):
    recipe = dict(loss=LARGE_LOSS, autocast="float16", max_layer_grad_norm=0.1, **HALVING)
    if method != COMPENSATED:
        recipe["optimizer"] = ADAM
    actual = train(method, engine=engine, save=tmp_path / "run.pt", save_every=4 * BATCH_SIZE, **recipe)
    expected = train(method, **recipe)
    assert_same_weights(actual, expected)
    assert actual.overflows == expected.overflows > 0


@pytest.mark.sampled
@each([*STALE, lu.DNI(BLOCKS, rate=0.5)])
@pytest.mark.parametrize("batches", [1, 3])
def test_saving_changes_neither_weights_nor_staleness(method, batches, tmp_path):
    model = make_model(lambda layer: nn.Sequential(layer, nn.Dropout(0.2)))
    actual = train(method, model, save=tmp_path / "run.pt", save_every=batches * BATCH_SIZE)
    expected = train(method, model)
    assert_same_weights(actual, expected)
    assert actual.staleness() == expected.staleness()


@pytest.mark.sampled
@each(ALL)
def test_hooked_and_frozen_parameters_keep_their_values(method):
    model = make_model()
    model[0].bias.requires_grad_(False)
    model[2].bias.register_hook(torch.zeros_like)
    trained = train(method, model, layers="parameter").model
    unchanged = [name for name, p in model.named_parameters() if torch.equal(p, trained.get_parameter(name))]
    assert unchanged == ["0.bias", "2.bias"]


@pytest.mark.parametrize("index", [0, 2, 4])
def test_activation_hook_changes_a_split_gradient_once(index):
    def reverse_gradient(module, inputs, output):
        if output.requires_grad:
            output.register_hook(torch.neg)

    model = make_model()
    model[index].register_forward_hook(reverse_gradient)
    with pytest.warns(UserWarning, match="the forward hook reverse_gradient"):
        result = train(SPLIT, model)
    assert_same_weights(result, train(lu.SGD(), model))


def test_hook_on_a_container_warns():
    model = make_model(nn.Sequential)
    model[2].register_forward_hook(lambda module, inputs, output: None)
    with pytest.warns(UserWarning, match="no effect on '2'"), pytest.warns(UserWarning, match="one at a time"):
        train(lu.Pipeline(BLOCKS), model)


@pytest.mark.slow
@each(ALL)
def test_sparse_embedding_matches_dense(method):
    def train_embedding(sparse):
        model = make_model()
        model[0] = nn.Embedding(WIDTH, WIDTH, sparse=sparse)
        return flatten(train(method, model, x=Y).model)

    torch.testing.assert_close(train_embedding(True), train_embedding(False))


class ImageCounter(nn.Module):
    """A module that counts channels-last batches in a buffer, which it reassigns."""

    def __init__(self):
        super().__init__()
        self.register_buffer("count", torch.zeros(()))

    def forward(self, x):
        self.count = self.count + x.is_contiguous(memory_format=torch.channels_last)
        return x.flatten(1)


@each([*EXACT, lu.Greedy(BLOCKS)])
def test_inputs_are_channels_last_and_reassigned_buffers_are_kept(method):
    result = train(method, nn.Sequential(ImageCounter(), *make_model()), x=X.view(-1, 2, 2, 1), channels_last=True)
    assert result.model[0].count == BATCHES


class CheckpointedDropout(nn.Module):
    """A checkpointed layer with dropout, which fails if a recomputation draws another mask."""

    def __init__(self, layer, reentrant=False):
        super().__init__()
        self.layer = layer
        self.reentrant = reentrant

    def forward(self, x):
        masks = []

        def compute(x):
            masks.append(F.dropout(torch.ones_like(x)))
            assert torch.equal(masks[0], masks[-1])
            return self.layer(x * masks[-1])

        return checkpoint(compute, x, use_reentrant=self.reentrant and x.requires_grad)


@pytest.mark.sampled
@each(ALL)
def test_activation_checkpointing_redraws_the_same_dropout_mask_on_threads(method):
    with warns_if(method.threads > 1, "Activation checkpointing rewinds"):
        result = train(method, make_model(CheckpointedDropout), engine="threads", evaluate_every=2 * BATCH_SIZE)
    assert result.samples == len(X)


def test_reentrant_checkpointing_matches_non_reentrant():
    reentrant, other = (make_model(partial(CheckpointedDropout, reentrant=flag)) for flag in (True, False))
    assert_same_weights(train(lu.DNI(BLOCKS), reentrant), train(lu.DNI(BLOCKS), other))
    with pytest.warns(UserWarning, match="split=True has no effect"):
        assert_same_weights(train(SPLIT, reentrant), train(SPLIT, other))


class Residual(nn.Sequential):
    def forward(self, x):
        return x + self[0](x.tanh()).tanh()


@pytest.mark.ci_cases("Pipeline*")
@pytest.mark.slow
@each([*EXACT, lu.Pipeline(BLOCKS), lu.DNI(BLOCKS)])
def test_compiled_blocks_match_eager_ones(method):
    torch.compiler.reset()
    model = make_model(lambda layer: torch.compile(Residual(layer), backend="aot_eager"))
    with warns_if(method == SPLIT, "split=True has no effect"):
        assert_same_weights(train(method, model, engine="threads"), train(method, make_model(Residual)))
