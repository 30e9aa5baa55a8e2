"""Blocks that learn without backpropagation through all of them: each method's special cases and claims."""

from dataclasses import replace

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.distributions import Bernoulli, Categorical, Normal, kl_divergence
from torch.nn.utils.parametrizations import weight_norm

import minilayup as lu
from minilayup.methods.blockwise.auxiliary import Beside
from minilayup.methods.blockwise.bll import kl_gradient
from minilayup.methods.blockwise.bll_released import QUIRKS

LR, SAMPLES = 0.05, 1_280
DFA = lu.DirectFeedbackAlignment(2)


@pytest.fixture(scope="module")
def task():
    return lu.tasks.fashion_mnist("cnn")


def train(task, method, **options):
    given = dict(samples=SAMPLES, batch_size=64, rule=lu.rules.SGD(LR), engine="virtual", progress=False)
    return lu.train(task, method, **{**given, **options})


def same_bits(one, other):
    return [torch.equal(a, b) for a, b in zip(one.parameters(), other.parameters(), strict=True)]


@pytest.fixture(scope="module")
def backpropagation(task):
    return train(task, lu.SGD())


@pytest.mark.parametrize("method", [lu.Greedy, lu.BLL, lu.DNI, lu.DirectFeedbackAlignment])
def test_one_block_is_backpropagation(task, backpropagation, method):
    assert all(same_bits(train(task, method(1)).model, backpropagation.model))


def test_transposed_weights_are_backpropagation(task, backpropagation):
    assert all(same_bits(train(task, lu.FeedbackAlignment("transpose")).model, backpropagation.model))


@pytest.mark.parametrize("feedback", ["random", "sign"])
def test_other_feedback_changes_all_layers_but_the_last(task, feedback):
    ours, theirs = (train(task, method, samples=64).model for method in (lu.FeedbackAlignment(feedback), lu.SGD()))
    assert same_bits(ours, theirs) == [False] * 6 + [True] * 2  # nothing has come down to the last layer


def test_feedback_goes_around_normalised_weights_too(task):
    def model():
        return nn.Sequential(nn.Flatten(), nn.Linear(784, 8), nn.ReLU(), weight_norm(nn.Linear(8, 10)))

    mine = replace(task, model=model)
    methods = lu.FeedbackAlignment(), lu.FeedbackAlignment("transpose"), lu.SGD()
    random, transposed, theirs = (train(mine, method, samples=64).model for method in methods)
    assert same_bits(random, theirs) == [False] * 2 + [True] * 3 and all(same_bits(transposed, theirs))


@pytest.mark.parametrize("distribution", ["gaussian", "bernoulli", "categorical"])
def test_the_local_error_is_the_gradient_of_the_divergence(distribution):
    source = torch.Generator().manual_seed(0)
    a, b = torch.randn(2, 5, 7, dtype=torch.float64, generator=source)
    a.requires_grad_()
    made = {
        "gaussian": lambda a: Normal(a, 1.0),
        "bernoulli": lambda a: Bernoulli(logits=a),
        "categorical": lambda a: Categorical(logits=a),
    }[distribution]
    kl_divergence(made((a + b).detach()), made(a)).sum().backward()
    torch.testing.assert_close(a.grad, kl_gradient(distribution, a.detach(), b))


def networks(monkeypatch):
    """Those that the next run puts beside its blocks, with their first weights."""
    found, make = [], Beside.__init__

    def kept(self, *given, **named):
        make(self, *given, **named)
        found.append((self.module, [p.detach().clone() for p in self.module.parameters()]))

    monkeypatch.setattr(Beside, "__init__", kept)
    return found


@pytest.mark.parametrize("repaired", [(), ("heads",)])
def test_the_released_code_never_trains_its_heads(task, monkeypatch, repaired):
    beside = networks(monkeypatch)
    train(task, lu.BLL(feedback="released", repaired=repaired))
    moved = [not torch.equal(first[0], next(module.parameters())) for module, first in beside]
    assert moved == [True, bool(repaired)] * 3  # for each boundary the feedback, then the head


@pytest.mark.parametrize("quirk", QUIRKS)
def test_each_quirk_can_be_mended(task, quirk):
    as_released, repaired = (train(task, lu.BLL(feedback="released", repaired=own)) for own in ((), (quirk,)))
    assert not all(same_bits(as_released.model, repaired.model))


def test_synthetic_gradients_expect_nothing_at_first(task):
    ours = train(task, lu.DNI(), samples=64).model
    before = train(task, lu.SGD(), samples=64, rule=lu.rules.SGD(0.0)).model
    assert same_bits(ours, before) == [True] * 6 + [False] * 2


LEARN = [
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


@pytest.mark.parametrize("method", LEARN, ids=str)
def test_they_learn(task, method):
    lr = 0.02 if isinstance(method, lu.DNI) else LR  # expected gradients are wrong now and then
    assert train(task, method, samples=6_400, rule=lu.rules.SGD(lr)).score > 0.5


def test_a_target_that_was_reached_stays_in_the_result(task):
    """The first block's write ends the run; those that the others still make may lead away from the target."""
    run = train(task, lu.Greedy(4), target=0.77, samples=12_800, evaluate_every=640, rule=lu.rules.SGD(0.1))
    assert run.samples < 12_800 and run.to_target(0.77) <= run.seconds


@pytest.mark.parametrize(
    "arguments, said",
    [
        (dict(distribution="gauss"), "gaussian"),
        (dict(feedback="chain"), "chained"),
        (dict(feedback="released", repaired=("signs",)), "sign"),
        (dict(repaired=("sign",)), "feedback='released' alone"),
        (dict(feedback="released", repaired="sign"), "must be a tuple"),
        (dict(feedback="released", distribution="bernoulli"), "leave it out"),
    ],
)
def test_options_that_do_not_go_together_are_refused(arguments, said):
    with pytest.raises(lu.ArgumentError, match=said):
        lu.BLL(**arguments)


@pytest.mark.parametrize("method, option", [(lu.SyncPipeline, "split"), (lu.Pipeline, "compensated")])
def test_yes_and_no_are_no_words(method, option):
    with pytest.raises(lu.ArgumentError, match=f"{option}='no'"):
        method(**{option: "no"})


def classes(module, batch):
    return F.cross_entropy(module(batch[0]), batch[1])


def numbers(module, batch):
    return F.mse_loss(module(batch[0]), batch[1])


KINDS = {  # a model, what becomes of pictures and labels, the loss, and options of the run
    "double": (lambda: lu.models.cnn().double(), lambda x, y: (x.double(), y), classes, {}),
    "autocast": (lu.models.cnn, lambda x, y: (x, y), classes, {"autocast": "bfloat16"}),
    "missing labels": (lu.models.cnn, lambda x, y: (x, torch.where(y == 3, -100, y)), classes, {}),
    "one number": (lambda: nn.Sequential(lu.models.cnn(1), nn.Flatten(0)), lambda x, y: (x, y / 10), numbers, {}),
    "pictures": (
        lambda: nn.Sequential(nn.Conv2d(1, 4, 3, 2, 1), nn.ConvTranspose2d(4, 1, 4, 2, 1)),
        lambda x, y: (x, x),
        numbers,
        {},
    ),
}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("method", [lu.Greedy(2), lu.BLL(2), lu.BLL(2, feedback="released"), lu.DNI(2), DFA], ids=str)
def test_models_and_labels_of_all_kinds(task, kind, method):
    model, rows, loss, options = KINDS[kind]
    data = rows(*task.train.batch(torch.arange(64)))
    mine, options = lu.Task(model, data, data, loss), {"samples": 192, "rule": lu.rules.SGD(1e-3), **options}
    if loss is numbers and isinstance(method, (lu.BLL, lu.DNI)):
        with pytest.raises(lu.ArgumentError, match="need no labels"):
            train(mine, method, **options)
        method = lu.DNI(2, conditioned=False)
    points = train(mine, method, **options).points
    assert points[-1].score < points[0].score  # the loss of the training rows


@pytest.mark.parametrize("method", [lu.Greedy(2), lu.BLL(2), lu.DNI(2), DFA], ids=str)
def test_blocks_are_made_for_rows_as_they_are_trained_on(task, method):
    x, y = task.train.batch(torch.arange(200))
    mine = replace(
        task,
        model=lambda: nn.Sequential(
            nn.Conv2d(1, 4, 3), nn.Conv2d(4, 4, 3), nn.AdaptiveAvgPool2d(2), nn.Flatten(), nn.Linear(16, 10)
        ),
        test=(x[:, :, :12, :12], y),
        augment=lambda batch, seed, index: (batch[0][:, :, :12, :12], batch[1]),
    )
    assert train(mine, method).updates == 20
