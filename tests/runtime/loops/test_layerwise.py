"""One's own loop: bitwise what torch.optim does, and nothing is left of it afterwards."""

import copy

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import minilayup as lu
from minilayup.errors import ArgumentError, DataError


class Odd(nn.Module):
    """Tied, frozen, reused, unused and partly used parameters."""

    def __init__(self):
        super().__init__()
        self.first, self.shared, self.unused = nn.Linear(12, 12), nn.Linear(12, 12), nn.Linear(12, 12)
        self.tied, self.partly, self.last = nn.Linear(12, 12), nn.Linear(12, 12), nn.Linear(12, 4)
        self.tied.weight = self.first.weight
        self.shared.bias.requires_grad_(False)

    def forward(self, x):
        x = self.shared(self.shared(self.first(x)).relu()).relu()
        return self.last(F.linear(self.tied(x), self.partly.weight))


def mlp():
    return nn.Sequential(nn.Linear(12, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 4))


def batches(count=12, rows=8):
    noise = torch.Generator().manual_seed(0)
    return [(torch.randn(rows, 12, generator=noise), torch.randint(4, (rows,), generator=noise)) for _ in range(count)]


RULES = {
    "sgd": (lu.rules.SGD(lr=0.1), lambda p: torch.optim.SGD(p, lr=0.1)),
    "momentum": (
        lu.rules.SGD(lr=0.1, momentum=0.9, nesterov=True, weight_decay=0.01),
        lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9, nesterov=True, weight_decay=0.01),
    ),
    "adamw": (lu.rules.AdamW(lr=0.01), lambda p: torch.optim.AdamW(p, lr=0.01)),
}


@pytest.mark.parametrize("make", [mlp, Odd])
@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("parts", [1, 3])
def test_equals_torch_optim(make, rule, parts):
    torch.manual_seed(0)
    ours = make()
    theirs = copy.deepcopy(ours)
    own, optimizer = RULES[rule][0], RULES[rule][1](theirs.parameters())
    with lu.layerwise(ours, own, micro_batches=parts) as loop:
        for x, y in batches():
            (F.cross_entropy(ours(x), y) / parts).backward()
    for k, (x, y) in enumerate(batches()):
        (F.cross_entropy(theirs(x), y) / parts).backward()
        if k % parts == parts - 1:
            optimizer.step()
            optimizer.zero_grad()
    assert loop.steps == 12 // parts
    for (name, one), two in zip(ours.state_dict().items(), theirs.state_dict().values()):
        if rule == "adamw":
            torch.testing.assert_close(one, two, rtol=0, atol=1e-6)
        else:
            assert torch.equal(one, two), name


def test_equals_the_method(tmp_path):
    noise = torch.Generator().manual_seed(0)
    x, y = torch.randn(96, 12, generator=noise), torch.randint(4, (96,), generator=noise)
    task = lu.Task(
        nn.Sequential(nn.Linear(12, 16), nn.ReLU(), nn.Linear(16, 4)), (x, y), (x, y), lu.tasks.classification_loss
    )
    model = task.model()
    rule, schedule = lu.rules.SGD(lr=0.1, momentum=0.9), lu.rules.Cosine(96)
    run = lu.train(
        task, lu.SGD("layer"), samples=96, batch_size=8, rule=rule, schedule=schedule, shuffle=False, progress=False
    )
    with lu.layerwise(model, rule, schedule=schedule, batch_size=8):
        for start in range(0, 96, 8):
            task.loss(model, (x[start : start + 8], y[start : start + 8])).backward()
    assert all(torch.equal(a, b) for a, b in zip(model.parameters(), run.model.parameters()))


def test_nothing_is_left():
    model = mlp()
    names = list(model.state_dict())
    with pytest.raises(KeyError), lu.layerwise(model):
        for x, y in batches(2):
            F.cross_entropy(model(x), y).backward()
            assert all(p.grad is None for p in model.parameters())
        raise KeyError
    assert list(model.state_dict()) == names and not model._forward_pre_hooks
    for p in model.parameters():
        assert type(p) is nn.Parameter and p.is_leaf and p.grad is None and not p._post_accumulate_grad_hooks
        assert p.untyped_storage().nbytes() == p.nbytes
    x, y = batches(1)[0]
    F.cross_entropy(model(x), y).backward()
    assert all(p.grad is not None for p in model.parameters())
    torch.optim.SGD(model.parameters(), lr=0.1).step()


def test_an_exception_in_a_backward_pass_leaves_nothing_for_the_next():
    torch.manual_seed(0)
    one = mlp()
    two = copy.deepcopy(one)
    (x, y), (x2, y2) = batches(2)
    with lu.layerwise(one) as loop:
        loss = F.cross_entropy(one(x), y)
        weights = [p.detach().clone() for p in one.parameters()]
        handle = one[0].weight.register_hook(lambda grad: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            loss.backward()
        handle.remove()
        for p, weight in zip(one.parameters(), weights):
            p.data.copy_(weight)
        F.cross_entropy(one(x2), y2).backward()
        assert loop.steps == 1
    with lu.layerwise(two):
        two(x)  # the running statistics have seen both batches
        F.cross_entropy(two(x2), y2).backward()
    assert all(torch.equal(a, b) for a, b in zip(one.state_dict().values(), two.state_dict().values()))


def test_the_state_goes_through_a_file(tmp_path):
    torch.manual_seed(0)
    rule = lu.rules.SGD(lr=0.1, momentum=0.9)
    one = mlp()
    two, whole = mlp(), copy.deepcopy(one)
    with lu.layerwise(whole, rule):
        for x, y in batches():
            F.cross_entropy(whole(x), y).backward()
    with lu.layerwise(one, rule) as loop:
        for x, y in batches()[:5]:
            F.cross_entropy(one(x), y).backward()
        torch.save(loop.state_dict(), tmp_path / "state")
    two.load_state_dict(one.state_dict())
    with lu.layerwise(two, rule) as loop:
        loop.load_state_dict(torch.load(tmp_path / "state", weights_only=True))
        for x, y in batches()[5:]:
            F.cross_entropy(two(x), y).backward()
    assert loop.steps == 12
    assert all(torch.equal(a, b) for a, b in zip(two.state_dict().values(), whole.state_dict().values()))
    with lu.layerwise(Odd(), rule) as other, pytest.raises(DataError, match="another model"):
        other.load_state_dict(loop.state_dict())


def test_what_cannot_work_is_refused():
    model = mlp()
    loop = lu.layerwise(model)
    with loop, pytest.raises(ArgumentError, match="leave the other loop first"), lu.layerwise(model):
        pass
    with pytest.raises(ArgumentError, match="entered before"), loop:
        pass
    with pytest.raises(ArgumentError, match="no trainable parameters"):
        lu.layerwise(nn.ReLU())
    with pytest.raises(ArgumentError, match="give batch_size="):
        lu.layerwise(model, schedule=lu.rules.Cosine(10))
    with lu.layerwise(model):
        x, y = batches(1)[0]
        loss = F.cross_entropy(model(x), y)
        loss.backward(retain_graph=True)
        loss.backward()  # a step of its own, with the gradients at the newest weights
