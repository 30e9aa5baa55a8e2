"""Models that threads cannot run at the same time are detected, and then train correctly."""

import threading
import warnings
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from common import warns_if
from recipes import ENGINES, assert_same, loss, make_task, mlp, train, train_plain
from torch import nn
from torch.utils.checkpoint import checkpoint

import minilayup as lu


class Checkpointed(nn.Module):
    def __init__(self, reentrant, p=0.5):
        super().__init__()
        self.first = nn.Linear(6, 128)
        self.middle = nn.Linear(128, 128)
        self.last = nn.Linear(128, 3)
        self.reentrant = reentrant
        self.p = p
        self.register_buffer("recomputed", torch.zeros(()))

    def forward(self, x):
        masks = []

        def block(h):
            h = self.middle(h).relu()
            masks.append(F.dropout(torch.ones_like(h), self.p, self.training))
            assert torch.equal(masks[0], masks[-1])
            self.recomputed.add_(len(masks) - 1)
            return self.last(h * masks[-1])

        return checkpoint(block, self.first(x), use_reentrant=self.reentrant) if self.training else block(self.first(x))


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize(
    ("method", "reentrant"), [(lu.LayUp(2), False), (lu.PDASGD(), False), (lu.SyncSGD(2), True)], ids=str
)
def test_recomputation_uses_the_dropout_mask_of_its_forward_pass(method, reentrant, engine):
    has_threads = engine == "threads" or (engine == "processes" and isinstance(method, lu.PDASGD))
    with warns_if(has_threads, "Activation checkpointing rewinds"):
        result = train(make_task(partial(Checkpointed, reentrant)), method, samples=320, engine=engine)
    own = {event.batch for event in result.trace.events() if event.kind == "forward" and event.worker == 0}
    assert result.model.recomputed == len(own)


def test_threads_take_turns_only_for_checkpointing_with_dropout():
    with pytest.warns(UserWarning, match="Activation checkpointing.*engine='processes'"):
        train(make_task(Checkpointed(False)), lu.LayUp(2), engine="threads")
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        train(make_task(Checkpointed(False, p=0.0)), lu.LayUp(2), engine="threads")
        train(make_task(mlp().append(nn.Dropout())), lu.LayUp(2), engine="threads")


def drop_after_graph_break(x):
    for _ in range(2):
        x = x.sin()
        torch._dynamo.graph_break()  # In a loop, this makes the whole function run eagerly.
    return F.dropout(x)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "takes_turns"),
    [
        (lambda x: checkpoint(F.dropout, x, use_reentrant=False), True),
        (lambda x: F.dropout(checkpoint(torch.sin, x, use_reentrant=False)), False),
        (drop_after_graph_break, False),
    ],
    ids=["dropout inside", "dropout outside", "graph break"],
)
def test_compiled_code_takes_turns_only_if_it_rewinds_the_rng(function, takes_turns):
    compiled = torch.compile(function, backend="aot_eager")
    task = make_task(loss=lambda module, batch: F.cross_entropy(compiled(module(batch[0])), batch[1]))
    with warns_if(takes_turns, "Activation checkpointing rewinds"):
        train(task, lu.LayUp(2), engine="threads")


def make_feature_task(store, load):
    def make_model():
        model = mlp()
        model[0].register_forward_hook(lambda module, inputs, output: store(module, output))
        return model

    return make_task(make_model, lambda module, batch: loss(module, batch) * load(module).square().mean())


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["virtual", "threads"])
@pytest.mark.parametrize(
    ("convert", "read"), [(torch.clone, dict.get), (torch.detach, dict.get), (torch.clone, dict.pop)]
)
def test_loss_gets_its_own_features_from_a_shared_dict(convert, read, engine):
    features = {}
    shared = make_feature_task(lambda _, output: features.update(x=convert(output)), lambda _: read(features, "x"))
    with pytest.warns(UserWarning, match="forward hook .* on module '0'"):
        result = train(shared, lu.SyncSGD(2), engine=engine)

    local = threading.local()
    private = make_feature_task(lambda _, output: setattr(local, "x", convert(output)), lambda _: local.x)
    with pytest.warns(UserWarning, match="might reach the loss"):  # Although this hook is harmless.
        assert_same(result.model, train(private, lu.SyncSGD(2)).model)


def test_hooks_of_pytorch_do_not_make_threads_take_turns():
    model = mlp()
    nn.utils.spectral_norm(model[0])
    assert model[0]._forward_pre_hooks
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        train(make_task(model), lu.LayUp(2), engine="threads")


def test_test_features_do_not_reach_the_training_loss():
    features = []

    def make_model():
        model = mlp()
        model[0].register_forward_hook(lambda module, inputs, output: features.append(output))
        return model

    def consume(module, batch):
        value = loss(module, batch) + torch.cat(features).square().mean()
        features.clear()
        return value

    expected = train_plain(make_model, consume)
    assert_same(train(make_task(make_model, consume, accuracy=lu.tasks.classification_accuracy)).model, expected)


def test_hook_on_a_teacher_outside_the_model_is_found():
    seen = {}
    teacher = mlp().requires_grad_(False)
    teacher[0].register_forward_hook(lambda module, inputs, output: seen.update(x=inputs[0]))

    def distill(module, batch):
        target = teacher(batch[0])
        value = F.mse_loss(module(batch[0]), target)
        assert seen["x"] is batch[0]
        return value

    with pytest.warns(UserWarning, match=r"on module 'teacher\.0'"):
        train(make_task(loss=distill), lu.LayUp(2))
    assert len(teacher[0]._forward_hooks) == 1


def test_hook_that_stores_features_on_its_model_uses_each_copy():
    def make_model():
        model = mlp()
        model[0].register_forward_hook(lambda module, inputs, output: setattr(model, "features", output))
        return model

    def penalized(module, batch):
        return loss(module, batch) + module.features.square().mean()

    assert_same(train(make_task(make_model, penalized)).model, train_plain(make_model, penalized))


def test_worker_does_not_pause_inside_a_loss_that_holds_a_lock():
    lock = threading.Lock()

    def locked(module, batch):
        assert lock.acquire(timeout=30)
        value = loss(module, batch)
        lock.release()
        return value

    assert not train(make_task(loss=locked), lu.LayUp(3), engine="threads", samples=320, evaluate_every=8).unscored
