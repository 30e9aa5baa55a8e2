"""Local learning and feedback alignment: special cases, convergence, and supported models and labels."""

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.distributions import Bernoulli, Categorical, Normal, kl_divergence
from torch.nn.utils.parametrizations import weight_norm

import minilayup as lu
from minilayup.methods.blockwise.auxiliary import AuxiliaryNetwork
from minilayup.methods.blockwise.bll import kl_gradient
from minilayup.methods.blockwise.bll_released import QUIRKS

LR = 0.05
BATCH_SIZE = 16
SAMPLES = 5 * BATCH_SIZE
DFA = lu.DirectFeedbackAlignment(2)


def train(task, method, **options):
    defaults = dict(samples=SAMPLES, batch_size=BATCH_SIZE, rule=lu.rules.SGD(LR), engine="virtual", progress=False)
    defaults["evaluate_every"] = options.get("samples", SAMPLES) // 2
    return lu.train(task, method, **defaults | options)


def compare_parameters(model, other):
    """Return, for each parameter, whether it is bitwise equal in the two models."""
    return [torch.equal(a, b) for a, b in zip(model.parameters(), other.parameters(), strict=True)]


@pytest.fixture(scope="module")
def backpropagation(task):
    return train(task, lu.SGD())


@pytest.mark.sampled
@pytest.mark.parametrize("method", [lu.Greedy, lu.BLL, lu.DNI, lu.DirectFeedbackAlignment])
def test_single_block_matches_backpropagation(task, backpropagation, method):
    assert all(compare_parameters(train(task, method(1)).model, backpropagation.model))


def test_transposed_feedback_matches_backpropagation(task, backpropagation):
    assert all(compare_parameters(train(task, lu.FeedbackAlignment("transpose")).model, backpropagation.model))


@pytest.mark.parametrize("feedback", ["random", "sign"])
def test_random_feedback_changes_all_but_the_last_layer(task, feedback):
    actual = train(task, lu.FeedbackAlignment(feedback), samples=BATCH_SIZE).model
    baseline = train(task, lu.SGD(), samples=BATCH_SIZE).model
    assert (
        compare_parameters(actual, baseline) == [False] * 6 + [True] * 2
    )  # The last layer's gradient uses no feedback.


def test_feedback_alignment_supports_weight_norm(task):
    def model():
        return nn.Sequential(nn.Flatten(), nn.Linear(784, 8), nn.ReLU(), weight_norm(nn.Linear(8, 10)))

    custom_task = replace(task, model=model)
    random = train(custom_task, lu.FeedbackAlignment(), samples=BATCH_SIZE).model
    transposed = train(custom_task, lu.FeedbackAlignment("transpose"), samples=BATCH_SIZE).model
    baseline = train(custom_task, lu.SGD(), samples=BATCH_SIZE).model
    assert compare_parameters(random, baseline) == [False] * 2 + [True] * 3
    assert all(compare_parameters(transposed, baseline))


@pytest.mark.parametrize("distribution", ["gaussian", "bernoulli", "categorical"])
def test_kl_gradient_matches_autograd(distribution):
    generator = torch.Generator().manual_seed(0)
    a, b = torch.randn(2, 5, 7, dtype=torch.float64, generator=generator)
    a.requires_grad_()
    make_distribution = {
        "gaussian": lambda a: Normal(a, 1.0),
        "bernoulli": lambda a: Bernoulli(logits=a),
        "categorical": lambda a: Categorical(logits=a),
    }[distribution]
    kl_divergence(make_distribution((a + b).detach()), make_distribution(a)).sum().backward()
    torch.testing.assert_close(a.grad, kl_gradient(distribution, a.detach(), b))


def record_auxiliary_networks(monkeypatch):
    """Return a list that collects each new auxiliary network together with its initial weight matrix."""
    networks = []
    original_init = AuxiliaryNetwork.__init__

    def recording_init(self, *args, **kwargs):
        original_init(self, *args, **kwargs)
        networks.append((self, self.weight.detach().clone()))

    monkeypatch.setattr(AuxiliaryNetwork, "__init__", recording_init)
    return networks


@pytest.mark.parametrize("repaired", [(), ("heads",)])
def test_released_bll_trains_heads_only_when_repaired(task, monkeypatch, repaired):
    networks = record_auxiliary_networks(monkeypatch)
    train(task, lu.BLL(feedback="released", repaired=repaired))
    is_trained = [not torch.equal(initial, network.weight) for network, initial in networks]
    assert is_trained == [True, bool(repaired)] * 3  # Each block boundary has a feedback network, then a head.


@pytest.mark.sampled
@pytest.mark.parametrize("quirk", QUIRKS)
def test_repairing_each_quirk_changes_the_weights(task, quirk):
    as_released = train(task, lu.BLL(feedback="released"))
    repaired = train(task, lu.BLL(feedback="released", repaired=(quirk,)))
    assert not all(compare_parameters(as_released.model, repaired.model))


def test_synthetic_gradients_start_at_zero(task):
    actual = train(task, lu.DNI(), samples=BATCH_SIZE).model
    initial = train(task, lu.SGD(), samples=BATCH_SIZE, rule=lu.rules.SGD(0.0)).model
    assert compare_parameters(actual, initial) == [True] * 6 + [False] * 2


METHODS = [
    lu.Greedy(),
    lu.BLL(),
    lu.BLL(feedback="direct"),
    lu.BLL(distribution="bernoulli"),
    lu.BLL(distribution="categorical"),
    lu.BLL(feedback="released"),
    lu.DNI(),
    lu.DNI(conditioned=False),
    lu.DirectFeedbackAlignment(),
    lu.FeedbackAlignment(),
]


@pytest.mark.ci_cases("Greedy()", "BLL()", "DNI()", "DirectFeedbackAlignment()")
@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS, ids=str)
def test_method_learns_fashion_mnist(full_task, method):
    lr = 0.02 if isinstance(method, lu.DNI) else LR  # Synthetic gradients are sometimes wrong.
    result = train(full_task, method, samples=6_400, evaluate_every=6_400, batch_size=64, rule=lu.rules.SGD(lr))
    assert result.score > 0.5


@pytest.mark.slow
def test_result_keeps_the_evaluation_that_reached_the_target(full_task):
    """The first block's update stops the run, but the other blocks' remaining updates may lower the score again."""
    result = train(
        full_task, lu.Greedy(4), batch_size=64, target=0.77, samples=12_800, evaluate_every=640, rule=lu.rules.SGD(0.1)
    )
    assert result.samples < 12_800
    assert result.to_target(0.77) <= result.seconds


@pytest.mark.parametrize(
    "arguments, pattern",
    [
        (dict(distribution="gauss"), "gaussian"),
        (dict(feedback="chain"), "chained"),
        (dict(feedback="released", repaired=("signs",)), "sign"),
        (dict(repaired=("sign",)), "repaired=.*sign.*feedback='released'"),
        (dict(feedback="released", repaired="sign"), "repaired='sign'.*tuple"),
        (dict(feedback="released", distribution="bernoulli"), "distribution='bernoulli'.*feedback='released'"),
    ],
)
def test_invalid_bll_options_are_rejected(arguments, pattern):
    with pytest.raises(lu.ArgumentError, match=pattern):
        lu.BLL(**arguments)


@pytest.mark.parametrize("method, option", [(lu.SyncPipeline, "split"), (lu.Pipeline, "compensated")])
def test_boolean_options_reject_strings(method, option):
    with pytest.raises(lu.ArgumentError, match=f"{option}='no'"):
        method(**{option: "no"})


def cross_entropy(module, batch):
    x, y = batch
    return F.cross_entropy(module(x), y)


def mse_loss(module, batch):
    x, y = batch
    return F.mse_loss(module(x), y)


class Variant(NamedTuple):
    """A variation of the CNN classification task. ``transform`` maps images and labels to the training data."""

    model: Callable = lu.models.cnn
    transform: Callable = lambda x, y: (x, y)
    loss: Callable = cross_entropy
    autocast: str | None = None


VARIANTS = {
    "double": Variant(model=lambda: lu.models.cnn().double(), transform=lambda x, y: (x.double(), y)),
    "autocast": Variant(autocast="bfloat16"),
    "missing labels": Variant(transform=lambda x, y: (x, torch.where(y == 3, -100, y))),
    "scalar regression": Variant(
        model=lambda: nn.Sequential(lu.models.cnn(1), nn.Flatten(0)),
        transform=lambda x, y: (x, y / 10),
        loss=mse_loss,
    ),
    "autoencoder": Variant(
        model=lambda: nn.Sequential(nn.Conv2d(1, 4, 3, 2, 1), nn.ConvTranspose2d(4, 1, 4, 2, 1)),
        transform=lambda x, y: (x, x),
        loss=mse_loss,
    ),
}


@pytest.mark.sampled
@pytest.mark.parametrize("variant", VARIANTS.values(), ids=VARIANTS)
@pytest.mark.parametrize("method", [lu.Greedy(2), lu.BLL(2), lu.BLL(2, feedback="released"), lu.DNI(2), DFA], ids=str)
def test_training_loss_decreases_for_varied_dtypes_and_targets(task, variant, method):
    data = variant.transform(*task.train.batch(torch.arange(BATCH_SIZE)))
    custom_task = lu.Task(variant.model, train=data, test=data, loss=variant.loss)
    options = dict(samples=3 * BATCH_SIZE, rule=lu.rules.SGD(1e-3), autocast=variant.autocast)

    if variant.loss is mse_loss and isinstance(method, (lu.BLL, lu.DNI)):
        with pytest.raises(lu.ArgumentError, match="need no labels"):
            train(custom_task, method, **options)
        method = lu.DNI(2, conditioned=False)

    points = train(custom_task, method, **options).points
    assert points[-1].score < points[0].score


@pytest.mark.sampled
@pytest.mark.parametrize("method", [lu.Greedy(2), lu.BLL(2), lu.DNI(2), DFA], ids=str)
def test_auxiliary_shapes_follow_augmented_samples(task, method):
    def crop(batch, seed=0, index=0):
        x, y = batch
        return x[:, :, :12, :12], y

    custom_task = replace(
        task,
        model=lambda: nn.Sequential(
            nn.Conv2d(1, 4, 3), nn.Conv2d(4, 4, 3), nn.AdaptiveAvgPool2d(2), nn.Flatten(), nn.Linear(16, 10)
        ),
        test=crop(task.train.batch(torch.arange(BATCH_SIZE))),
        augment=crop,
    )
    assert train(custom_task, method, samples=20 * BATCH_SIZE).updates == 20
