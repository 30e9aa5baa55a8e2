"""Standard PyTorch recipes give the same weights inside `lu.layerwise` as in a plain loop."""

import copy
from functools import partial

import pytest
import torch
from torch import nn, optim
from torch.nn.utils import clip_grad_norm_
from torch.optim import lr_scheduler
from torch.utils.checkpoint import checkpoint

import minilayup as lu
from minilayup.errors import DataError
from tests.loops.common import OPTIMIZERS, assert_same_weights, compute_loss, make_batches, make_mlp, make_twins, train

pytestmark = pytest.mark.filterwarnings("error::UserWarning")


def select(model, suffix):
    return [parameter for name, parameter in model.named_parameters() if name.endswith(suffix)]


def make_grouped_adamw(model):
    groups = [{"params": select(model, "weight")}, {"params": select(model, "bias"), "weight_decay": 0, "lr": 0.03}]
    return optim.AdamW(groups, lr=0.01, weight_decay=0.1)


def make_muon_and_adamw(model):
    return [optim.Muon(select(model, "weight"), lr=0.02), optim.AdamW(select(model, "bias"))]


def one_cycle(optimizer, steps):
    return lr_scheduler.OneCycleLR(optimizer, 0.05, total_steps=steps)


def negate_grad(parameter):
    parameter.grad.neg_()


def train_plainly(model, batches, *steps):
    """Call each of ``steps`` after each backward pass."""
    for batch in batches:
        train(model, [batch])
        for step in steps:
            step()
        model.zero_grad()


@pytest.mark.parametrize("update", ["layer", "block"])
@pytest.mark.parametrize("micro_batches", [1, 2])
def test_own_optimizer_and_scheduler_work_as_usual(update, micro_batches):
    model, reference = make_twins()
    optimizer, expected = map(make_grouped_adamw, (model, reference))
    scheduler = one_cycle(optimizer, 6)
    expected_scheduler = one_cycle(expected, 6)
    with lu.layerwise(model, optimizer=optimizer, update=update, micro_batches=micro_batches):
        for _ in range(6):
            train(model, make_batches(micro_batches))
            scheduler.step()
            train(reference, make_batches(micro_batches), optimizer=expected, micro_batches=micro_batches)
            expected_scheduler.step()
    assert_same_weights(model, reference)
    assert optimizer.state_dict()["param_groups"] == expected.state_dict()["param_groups"]

    train(model, make_batches(2), optimizer=optimizer)  # It has the state to continue outside the context.
    train(reference, make_batches(2), optimizer=expected)
    assert_same_weights(model, reference)


@pytest.mark.parametrize(
    ("options", "make_optimizers"),
    [
        ({"optimizer": optim.RMSprop}, lambda model: [optim.RMSprop(model.parameters())]),
        ({"optimizer": partial(optim.NAdam, eps=0.1)}, lambda model: [optim.NAdam(model.parameters(), eps=0.1)]),
        ({"optimizer": make_muon_and_adamw}, make_muon_and_adamw),
        ({"optimizer": lu.rules.SGD(momentum=0.9)}, lambda model: [optim.SGD(model.parameters(), momentum=0.9)]),
        ({"rule": lu.rules.AdamW()}, lambda model: [optim.AdamW(model.parameters())]),
    ],
)
def test_each_optimizer_form_follows_its_scheduler_across_a_checkpoint(options, make_optimizers, tmp_path):
    model, reference = make_twins()
    batches = make_batches(8)
    options = {**options, "scheduler": one_cycle, "total_steps": 8}
    with lu.layerwise(model, **options) as context:
        train(model, batches[:3])
        state = context.state_dict()
        resumed = copy.deepcopy(model)
        train(model, batches[3:])
    torch.save(state, tmp_path / "state")
    with lu.layerwise(resumed, **options) as context:
        context.load_state_dict(torch.load(tmp_path / "state", weights_only=True))
        train(resumed, batches[3:])

    optimizers = make_optimizers(reference)
    schedulers = [one_cycle(optimizer, 8) for optimizer in optimizers]
    train_plainly(reference, batches, *(item.step for item in optimizers + schedulers))
    assert_same_weights(model, reference)
    assert_same_weights(resumed, reference)


def test_schedule_multiplies_the_learning_rate_of_each_group():
    model, reference = make_twins()
    schedule = lu.rules.Cosine(96)
    with lu.layerwise(model, optimizer=make_grouped_adamw, schedule=schedule, batch_size=8):
        train(model, make_batches())
    optimizer = make_grouped_adamw(reference)
    scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: schedule(8 * step))
    train_plainly(reference, make_batches(), optimizer.step, scheduler.step)
    assert_same_weights(model, reference)


def test_negative_schedule_raises_before_the_update():
    model = make_mlp()
    context = lu.layerwise(model, schedule=lambda samples: 1 - samples / 12, batch_size=8)
    with context, pytest.raises(lu.ArgumentError, match="schedule"):
        train(model, make_batches())
    assert context.steps == 2


@pytest.mark.parametrize("form", ["class", "instance", "add_param_group"])
def test_unfrozen_layer_is_trained(form):
    model, reference = make_twins()
    for module in (model, reference):
        module[0].requires_grad_(False)
    optimizer = optim.Adam if form == "class" else optim.Adam((model if form == "instance" else model[1:]).parameters())
    expected = optim.Adam(reference.parameters())

    with lu.layerwise(model, optimizer=optimizer):
        train(model, make_batches(2))
        model.requires_grad_(True)
        if form == "add_param_group":
            optimizer.add_param_group({"params": model[0].parameters()})
        train(model, make_batches(2))
    train(reference, make_batches(2), optimizer=expected)
    train(reference.requires_grad_(True), make_batches(2), optimizer=expected)
    assert_same_weights(model, reference)


def test_new_parameter_that_no_optimizer_has_is_named():
    model = make_mlp()
    with lu.layerwise(model, optimizer=make_grouped_adamw):
        model[4] = nn.Linear(16, 4)
        with pytest.warns(UserWarning, match="'4.weight'.*add_param_group"):
            train(model, make_batches(1))


def test_weight_can_be_read_by_the_backward_pass_after_its_update():
    model = make_mlp()
    [(x, y)] = make_batches(1)
    with lu.layerwise(model, optimizer=optim.Adam) as context:
        loss = compute_loss(model, x, y)
        loss.backward(retain_graph=True)
        loss.backward()
    assert context.steps == 2


@pytest.mark.parametrize("optimizer", OPTIMIZERS["momentum"])
@pytest.mark.parametrize(
    ("option", "update"),
    [("max_grad_norm", "block"), ("max_layer_grad_norm", "block"), ("max_layer_grad_norm", "layer")],
)
def test_clipping_follows_tensor_hooks_and_matches_clip_grad_norm(optimizer, option, update):
    model, reference = make_twins()
    for module in (model, reference):
        module[2].weight.register_hook(lambda grad: 3 * grad)
        module[2].bias.register_post_accumulate_grad_hook(negate_grad)
    with lu.layerwise(model, optimizer=optimizer, update=update, **{option: 0.2}):
        train(model, make_batches())

    clipped = [reference] if option == "max_grad_norm" else reference[::2]
    clips = [partial(clip_grad_norm_, list(module.parameters()), 0.2) for module in clipped]
    train_plainly(reference, make_batches(), *clips, optim.SGD(reference.parameters(), lr=0.1, momentum=0.9).step)
    assert_same_weights(model, reference)


@pytest.mark.parametrize(
    ("optimizer", "make_expected"),
    [OPTIMIZERS["sgd"], (optim.SparseAdam, optim.SparseAdam), (OPTIMIZERS["momentum"][1],) * 2],
)
def test_sparse_embedding_matches_torch_optim(optimizer, make_expected):
    model, reference = make_twins(lambda: nn.EmbeddingBag(12, 4, sparse=True))
    batches = [(x.topk(2).indices, y) for x, y in make_batches(4)]
    with lu.layerwise(model, optimizer=optimizer):
        train(model, batches)
    train(reference, batches, optimizer=make_expected(reference.parameters()))
    assert_same_weights(model, reference)


@pytest.mark.parametrize("optimizer", OPTIMIZERS["adamw"])
def test_dense_optimizer_is_rejected_for_a_sparse_embedding(optimizer):
    with (
        pytest.raises(lu.ArgumentError, match="sparse"),
        lu.layerwise(nn.Embedding(4, 4, sparse=True), optimizer=optimizer),
    ):
        pass


@pytest.mark.parametrize("reentrant", [False, True])
def test_checkpointed_adapter_with_dropout_leaves_its_frozen_base_in_place(reentrant):
    def loss(model, x, y):
        return compute_loss(partial(checkpoint, model[1:], use_reentrant=reentrant), model[0](x), y)

    model, reference = make_twins(
        lambda: nn.Sequential(nn.Linear(12, 12), make_mlp(12).requires_grad_(False), nn.Dropout(), nn.Linear(12, 4))
    )
    base = model[1][0].weight.detach()
    torch.manual_seed(1)
    with lu.layerwise(model, optimizer=optim.AdamW) as context:
        train(model, make_batches(4), loss)
    torch.manual_seed(1)
    train(reference, make_batches(4), loss, optim.AdamW(reference.parameters()))
    assert_same_weights(model, reference)
    assert context.steps == 4
    assert model[1][0].weight.data_ptr() == base.data_ptr()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"max_grad_norm": 1.0}, "update='block'.*max_layer_grad_norm"),
        ({"max_layer_grad_norm": -1}, "max_layer_grad_norm"),
        ({"update": "blocks"}, "update"),
        ({"scaler": True}, "GradScaler"),
        ({"optimizer": optim.LBFGS}, "LBFGS"),
        ({"optimizer": optim.Adam, "rule": lu.rules.SGD()}, "only one"),
        ({"optimizer": lambda model: make_grouped_adamw(make_mlp())}, "model"),
        ({"scheduler": one_cycle}, "number of steps"),
        ({"total_steps": 5}, "scheduler="),
    ],
)
def test_invalid_options_are_rejected(options, message):
    with pytest.raises(lu.ArgumentError, match=message):
        lu.layerwise(make_mlp(), **options)


@pytest.mark.parametrize(
    ("outputs", "options"),
    [
        (4, {}),
        (4, {"optimizer": optim.RMSprop}),
        (5, {"optimizer": optim.Adam}),
        (4, {"optimizer": optim.Adam, "scheduler": lr_scheduler.LinearLR}),
    ],
)
def test_state_of_another_setup_is_rejected(outputs, options):
    with lu.layerwise(make_mlp(), optimizer=optim.Adam) as context:
        state = context.state_dict()
    with lu.layerwise(make_mlp(outputs), **options) as context, pytest.raises(DataError, match="different model"):
        context.load_state_dict(state)
