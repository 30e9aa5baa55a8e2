"""``optimizer=`` matches ``torch.optim`` bitwise, and rejects what cannot be split by layer."""

import copy
import gc
import pickle
import weakref
from functools import partial

import pytest
import torch
from torch import nn, optim

from minilayup import rules
from minilayup.errors import ArgumentError
from minilayup.optimizers import resolve_optimizer

from .common import (
    assert_same_weights,
    make_model,
    make_replica,
    muon_with_adamw,
    select,
    train_plain,
    train_with_rule,
    two_groups,
)


class Custom(optim.Optimizer):
    """An optimizer with constructor state, Python numbers, nested and replaced state, and writes through ``.data``."""

    def __init__(self, params, lr=0.01):
        super().__init__(params, {"lr": lr})
        self.beta = 0.9
        for parameter in self.param_groups[0]["params"]:
            self.state[parameter].update(mode="sign" if parameter.dim() == 2 else "plain", step=0, history=None)

    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    self.update(parameter, self.state[parameter], group)

    def update(self, parameter, state, group):
        grad = parameter.grad.data.clamp_(-1, 1)
        state["step"] += 1
        state["history"] = [grad + self.beta * (state["history"] or [0])[0], grad.norm().item()]
        direction = state["history"][0].sign() if state["mode"] == "sign" else state["history"][0]
        parameter.data = parameter.data - group["lr"] / state["step"] * direction


class GlobalClipping(Custom):
    def step(self, closure=None):
        nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 100)
        super().step()


class CountsInGroup(Custom):
    def update(self, parameter, state, group):
        group["k"] = group.get("k", 0) + 1


class CountsInAttribute(Custom):
    def update(self, parameter, state, group):
        self.beta *= 0.5


class GrowingState(Custom):
    def update(self, parameter, state, group):
        state.setdefault("grads", []).append(parameter.grad)


class Wrapper(Custom):
    def __init__(self, params):
        super().__init__(params)
        self.inner = optim.SGD(params)


class Noisy(Custom):
    def update(self, parameter, state, group):
        parameter.data += torch.randn_like(parameter)


NAMES = "Adadelta Adafactor Adagrad Adam Adamax AdamW ASGD NAdam RAdam RMSprop Rprop SGD".split()
CLASSES = {
    **{name: getattr(optim, name) for name in NAMES},
    "fused Adam": partial(optim.Adam, fused=True, amsgrad=True),
    "fused Adagrad": partial(optim.Adagrad, fused=True, initial_accumulator_value=0.3),
    "fused SGD": partial(optim.SGD, fused=True, momentum=0.9),
    "foreach SGD": partial(optim.SGD, foreach=True, momentum=0.9, nesterov=True),
    "foreach ASGD": partial(optim.ASGD, foreach=True),
    "custom": Custom,
    "function of parameters": lambda params: optim.RMSprop(params, momentum=0.5, centered=True),
    "unusual argument name": lambda x: optim.SGD([{"params": x}]),
}


@pytest.mark.sampled
@pytest.mark.parametrize("cls", CLASSES.values(), ids=CLASSES)
def test_class_matches_torch(cls):
    model = make_model().append(nn.Conv2d(2, 3, 2).to(memory_format=torch.channels_last))
    actual = train_with_rule(model, resolve_optimizer(model, optimizer=cls))
    assert_same_weights(actual, train_plain(model, cls(model.parameters())))


@pytest.mark.parametrize("layers", ["parameter", "block"])
@pytest.mark.parametrize("factory", [muon_with_adamw, two_groups, lambda model: optim.Adam(select(model, 1))])
def test_groups_match_torch_after_pickling(factory, layers):
    model = make_model()
    rule = pickle.loads(pickle.dumps(resolve_optimizer(model, optimizer=factory)))
    assert_same_weights(train_with_rule(model, rule, layers=layers), train_plain(model, factory(model)))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.complex64])
def test_other_dtypes_match_torch(dtype):
    model = make_model().append(nn.Linear(3, 3, dtype=dtype))
    cls = partial(optim.Adam, eps=1e-3)
    actual = train_with_rule(model, resolve_optimizer(model, optimizer=cls))
    assert_same_weights(actual, train_plain(model, cls(model.parameters())))


@pytest.mark.parametrize("cls", [optim.SparseAdam, optim.Adagrad, optim.SGD])
def test_sparse_gradients_match_torch(cls):
    model = nn.Embedding(20, 3, sparse=True)
    actual = train_with_rule(model, resolve_optimizer(model, optimizer=cls), sparse=["weight"])
    assert_same_weights(actual, train_plain(model, cls(model.parameters()), sparse=["weight"]))


@pytest.mark.parametrize(("cls", "sparse"), [(optim.Adam, ["weight"]), (optim.SparseAdam, [])])
def test_wrong_gradient_layout_is_rejected(cls, sparse):
    with pytest.raises(ArgumentError, match=r"does not support \w+ gradients"):
        resolve_optimizer(nn.Embedding(5, 3), optimizer=cls).for_sparse(sparse)


@pytest.mark.parametrize("cls", [optim.NAdam, optim.Adafactor])
def test_instance_continues_from_its_state_and_is_not_modified(cls):
    template = make_model()
    optimizer = cls(template.parameters())
    model = copy.deepcopy(train_plain(template, optimizer))
    actual = train_with_rule(model, resolve_optimizer(model, template=template, optimizer=optimizer))
    assert_same_weights(actual, train_plain(template, optimizer))


def test_lr_keeps_the_ratios_between_groups():
    model = make_model()
    actual = train_with_rule(model, resolve_optimizer(model, optimizer=two_groups, lr=0.04))
    assert_same_weights(actual, train_plain(model, two_groups(model, lr=0.04)))


def test_auxiliary_network_joins_suitable_groups():
    head = nn.Linear(5, 4)
    rule = resolve_optimizer(make_model(), optimizer=muon_with_adamw).for_auxiliary(head)
    assert_same_weights(train_with_rule(head, rule), train_plain(head, muon_with_adamw(head)))


def test_rule_keeps_neither_the_model_nor_a_copy():
    model = nn.Linear(100, 100)
    weight = weakref.ref(model.weight)
    rule = resolve_optimizer(model, optimizer=optim.Adagrad, scheduler=optim.lr_scheduler.LinearLR)
    make_replica(model, rule)
    del model
    gc.collect()
    assert weight() is None
    assert len(pickle.dumps(rule)) < 10_000


def test_trials_do_not_consume_random_numbers():
    model = make_model()
    before = torch.get_rng_state()
    make_replica(model, resolve_optimizer(model, optimizer=Noisy))
    assert torch.equal(torch.get_rng_state(), before)


def test_repr_identifies_the_settings():
    def describe(optimizer):
        return repr(resolve_optimizer(make_model(), optimizer=optimizer))

    assert describe(two_groups) == describe(lambda model: two_groups(model))
    assert "weight_decay=0.1" in describe(two_groups)
    assert describe(optim.SGD) != describe(lambda model: optim.SGD(select(model, 1)))


def with_hook(model):
    optimizer = optim.SGD(model.parameters())
    optimizer.register_step_pre_hook(lambda *_: pytest.fail("A trial called the hook."))
    return optimizer


@pytest.mark.parametrize(
    ("optimizer", "message"),
    [
        (optim.LBFGS, "needs a closure"),
        (GlobalClipping, "statistics across parameters"),
        (CountsInGroup, r"param_groups\[0\]\['k'\]"),
        (CountsInAttribute, "self.beta"),
        (GrowingState, "state 'grads'"),
        (Wrapper, "another optimizer in 'inner'"),
        (with_hook, "step hooks"),
        (lambda model: optim.lr_scheduler.StepLR(two_groups(model), 1).optimizer, "already has a scheduler"),
        (lambda model: two_groups(make_model()), "not a parameter of the model"),
        (lambda model: [two_groups(model), two_groups(model)], "2 times"),
        (lambda model: optim.SGD([model[0].bias]), "no trainable parameter"),
        (partial(optim.SGD, momentun=0.9), "momentun"),
        ("adam", "has type str"),
        (rules.AdamW, "Rule instance"),
    ],
)
def test_unusable_optimizer_is_rejected_with_the_reason(optimizer, message):
    with pytest.raises(ArgumentError, match=message):
        resolve_optimizer(make_model(), optimizer=optimizer)


def test_rule_and_optimizer_are_alternatives():
    model = make_model()
    assert resolve_optimizer(model) == rules.SGD()
    assert resolve_optimizer(model, optimizer=rules.AdamW(), lr=0.5) == rules.AdamW(0.5)
    with pytest.raises(ArgumentError, match="only one"):
        resolve_optimizer(model, rule=rules.SGD(), optimizer=optim.SGD)
    with pytest.raises(ArgumentError, match="Pass it as optimizer="):
        resolve_optimizer(model, rule=optim.SGD)
