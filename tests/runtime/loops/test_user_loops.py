"""What people do in loops of their own has the effect that it has with torch.optim, or is refused with the way out."""

import copy
import io
import pickle
import threading
import warnings

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

import minilayup as lu
from minilayup.errors import ArgumentError

RULES = {
    "sgd": (lu.rules.SGD(lr=0.1), lambda p: torch.optim.SGD(p, lr=0.1)),
    "momentum": (lu.rules.SGD(lr=0.1, momentum=0.9), lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9)),
    "adamw": (lu.rules.AdamW(lr=0.01), lambda p: torch.optim.AdamW(p, lr=0.01)),
}


def mlp(rows=12, out=4):
    return nn.Sequential(nn.Linear(rows, 16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, out))


def batches(count=12, rows=8):
    noise = torch.Generator().manual_seed(0)
    return [(torch.randn(rows, 12, generator=noise), torch.randint(4, (rows,), generator=noise)) for _ in range(count)]


def assert_same(one, two, tolerance=1e-6):
    for (name, ours), theirs in zip(one.state_dict().items(), two.state_dict().values(), strict=True):
        assert ours.dtype == theirs.dtype
        torch.testing.assert_close(ours, theirs, rtol=0, atol=tolerance, msg=lambda text, name=name: f"{name}: {text}")


# -- the model is changed between two steps ----------------------------------------------------------------------------
def unfreeze(model, step):
    model[0].requires_grad_(step >= 4)


def swap(model, step):
    """First the head is trained alone, then all but the head, then all."""
    for part in model:
        part.requires_grad_(step >= 8 or (part is model[4]) == (step < 4))


def freeze_for_a_while(model, step):
    model[2].requires_grad_(step not in (4, 5, 6))


def clamp(model, step):
    for p in model.parameters():
        p.data = p.data.clamp(-0.2, 0.2)


def turn(model, step):
    model[2].weight.data = model[2].weight.data.t()


def exchange(model, step):
    one, two = model[0].bias, model[2].bias
    one.data, two.data = two.data, one.data


def convert(model, step):
    if step == 5:
        model.double()


def assign(model, step):
    if step == 5:
        model.load_state_dict({name: tensor / 2 for name, tensor in model.state_dict().items()})


CHANGES = [unfreeze, swap, freeze_for_a_while, clamp, turn, exchange, convert, assign]


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("parts", [1, 2])
def test_changes_between_steps_have_the_effect_that_they_have_with_torch_optim(change, rule, parts):
    if rule == "adamw" and change is convert:
        pytest.skip("torch.optim.AdamW cannot go on after that; lu.rules.AdamW can")
    torch.manual_seed(0)
    ours = mlp()
    theirs = copy.deepcopy(ours)
    own, optimizer = RULES[rule][0], RULES[rule][1](theirs.parameters())
    change(ours, 0)
    with lu.layerwise(ours, own, micro_batches=parts) as loop:
        for k, (x, y) in enumerate(batches(24)):
            if k % parts == 0:
                change(ours, k // parts)
            F.cross_entropy(ours(x.to(ours[0].weight.dtype)), y).backward()
    change(theirs, 0)
    for k, (x, y) in enumerate(batches(24)):
        if k % parts == 0:
            change(theirs, k // parts)
        F.cross_entropy(theirs(x.to(theirs[0].weight.dtype)), y).backward()
        if k % parts == parts - 1:
            optimizer.step()
            optimizer.zero_grad()
    assert loop.steps == 24 // parts
    assert_same(ours, theirs, 1e-5)


def test_weights_that_are_assigned_after_the_forward_pass_are_trained_too():
    model, ((x, y),) = mlp(), batches(1)
    with lu.layerwise(model):
        loss = F.cross_entropy(model(x), y)
        model[4].weight.data = torch.ones(4, 16)
        loss.backward()
        moved = (model[4].weight - 1).abs().max()
    assert 0 < moved < 0.5


def test_a_new_head_is_trained():
    model, ((x, y),) = mlp(), batches(1)
    with lu.layerwise(model):
        F.cross_entropy(model(x), y).backward()
        model[4] = nn.Linear(16, 4)
        before = model[4].weight.detach().clone()
        F.cross_entropy(model(x), y).backward()
    assert not torch.equal(before, model[4].weight)


def test_weights_that_are_lent_for_one_call_are_no_change():
    model, ((x, y),) = mlp(), batches(1)
    with lu.layerwise(model) as loop:
        laid = loop._replica
        lent = {name: p * 2 for name, p in model.named_parameters()}
        F.cross_entropy(torch.func.functional_call(model, lent, (x,)), y).backward()
        assert loop.steps == 1 and loop._replica is laid


# -- several models ----------------------------------------------------------------------------------------------------
def test_one_loop_trains_several_models_also_after_an_exception_in_a_backward_pass():
    torch.manual_seed(0)
    ours = nn.ModuleList([mlp(out=12), mlp()])
    theirs = copy.deepcopy(ours)
    optimizer = torch.optim.SGD(theirs.parameters(), lr=0.1, momentum=0.9)
    with lu.layerwise(ours, lu.rules.SGD(lr=0.1, momentum=0.9)) as loop:
        for k, (x, y) in enumerate(batches()):
            if k == 5:
                loss = F.cross_entropy(ours[1](ours[0](x)), y)
                handle = ours[1][4].weight.register_hook(lambda grad: 1 / 0)
                with pytest.raises(ZeroDivisionError):
                    loss.backward()
                handle.remove()
                with torch.no_grad():  # the bias of the last layer has its gradient, but the layer was not written
                    assert ours[1][4].bias.grad is not None
            F.cross_entropy(ours[1](ours[0](x)), y).backward()
        assert loop.steps == 12
    for x, y in batches():
        optimizer.zero_grad()
        F.cross_entropy(theirs[1](theirs[0](x)), y).backward()
        optimizer.step()
    assert_same(ours, theirs, 0)


class Critic(nn.Module):
    """Says how real something is, and how it has come to think so."""

    def __init__(self):
        super().__init__()
        self.features, self.head = nn.Sequential(nn.Linear(3, 16), nn.Tanh()), nn.Linear(16, 1)

    def forward(self, *, seen):
        found = self.features(seen)
        return {"real": self.head(found), "features": found}


def play(maker, critic, parts, after):
    """A GAN's loop, with feature matching: the generator's loss also has the critic's view of real rows."""
    torch.manual_seed(1)
    for k in range(20):
        real, noise = torch.randn(16, 3) + 2, torch.randn(16, 12)
        said, other = critic(seen=real)["real"], critic(seen=maker(noise).detach())["real"]
        (F.softplus(-said).mean() + F.softplus(other).mean()).backward()
        if k % parts == parts - 1:
            after(critic)
        made, known = critic(seen=maker(noise)), critic(seen=real)
        kept = [None if p.grad is None else p.grad.clone() for p in critic.parameters()]
        (F.softplus(-made["real"]).mean() + F.mse_loss(made["features"], known["features"])).backward()
        for p, grad in zip(critic.parameters(), kept):
            p.grad = grad
        after(maker)


@pytest.mark.parametrize("parts", [1, 2])
def test_a_gan_in_two_loops_equals_one_with_two_optimisers(parts):
    torch.manual_seed(0)
    ours = mlp(out=3), Critic()
    theirs = copy.deepcopy(ours)
    rules = {model: torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9) for model in theirs}

    def step(model):
        rules[model].step()
        rules[model].zero_grad()

    play(*theirs, parts, step)
    rule = lu.rules.SGD(lr=0.1, momentum=0.9)
    with lu.layerwise(ours[0], rule) as one, lu.layerwise(ours[1], rule, micro_batches=parts) as two:
        two.steps = 1  # it has learnt before
        with pytest.warns(UserWarning, match="leaves this model as it is") as said:
            play(*ours, parts, lambda model: None)
    assert len(said) == 1 and said[0].filename == __file__
    assert (one.steps, two.steps) == (20, 1 + 20 // parts)
    for mine, yours in zip(ours, theirs):
        assert_same(mine, yours)


def test_two_loops_for_models_that_may_have_to_learn_together_are_refused():
    encoder, head, ((x, y),) = mlp(out=12), mlp(), batches(1)
    with lu.layerwise(encoder) as one, lu.layerwise(head) as two:
        with pytest.raises(ArgumentError, match=r"one loop.*requires_grad_\(False\).*\.detach\(\)"):
            head(encoder(x))
        with torch.no_grad():
            head(encoder(x))
        F.cross_entropy(head(encoder(x).detach()), y).backward()
        assert (one.steps, two.steps) == (0, 1)
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            head.requires_grad_(False)
            F.cross_entropy(head(encoder(x)), y).backward()
            head.requires_grad_(True)
            F.cross_entropy(head(x), y).backward()
        assert (one.steps, two.steps) == (1, 2)


# -- what else runs backward -------------------------------------------------------------------------------------------
class Checkpointed(nn.Module):
    """Computes its middle anew in the backward pass."""

    def __init__(self, reentrant, last):
        super().__init__()
        self.first, self.middle, self.last, self.reentrant = nn.Linear(12, 12), mlp(), last, reentrant

    def forward(self, x):
        return self.last(checkpoint(self.middle, self.first(x), use_reentrant=self.reentrant))


def penalised(model, x, y):
    """With a penalty on the gradient by the input."""
    x = x.clone().requires_grad_()
    loss = F.cross_entropy(model(x), y)
    (slope,) = torch.autograd.grad(loss, x, create_graph=True)
    return loss + slope.square().sum()


@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.parametrize(
    ("make", "loss"),
    [
        (lambda: Checkpointed(False, nn.Linear(4, 4)), lambda model, x, y: F.cross_entropy(model(x), y)),
        (lambda: Checkpointed(True, nn.Linear(4, 4)), lambda model, x, y: F.cross_entropy(model(x), y)),
        (lambda: Checkpointed(True, nn.Identity()), lambda model, x, y: F.cross_entropy(model(x), y)),
        (mlp, penalised),
    ],
    ids=["checkpointed", "reentrant", "reentrant at the end", "penalised"],
)
def test_a_backward_pass_is_one_step_whatever_else_runs_backward(make, loss, parts):
    torch.manual_seed(0)
    ours = make()
    theirs = copy.deepcopy(ours)
    optimizer = torch.optim.SGD(theirs.parameters(), lr=0.1, momentum=0.9)
    with lu.layerwise(ours, lu.rules.SGD(lr=0.1, momentum=0.9), micro_batches=parts) as loop:
        for x, y in batches():
            loss(ours, x, y).backward()
    for k, (x, y) in enumerate(batches()):
        loss(theirs, x, y).backward()
        if k % parts == parts - 1:
            optimizer.step()
            optimizer.zero_grad()
    assert loop.steps == 12 // parts
    assert_same(ours, theirs)


def test_what_the_documentation_gives_in_place_of_other_habits_works():
    torch.manual_seed(0)
    model, ((x, y),) = mlp(), batches(1)
    before = copy.deepcopy(model)
    for p in model.parameters():
        p.register_hook(lambda grad: grad.clamp(-0.001, 0.001))
    with lu.layerwise(model, lu.rules.SGD(lr=1.0)) as loop:
        rows = x.clone().requires_grad_()
        (slope,) = torch.autograd.grad(F.cross_entropy(model(rows), y), rows)
        assert slope.abs().max() > 0 and loop.steps == 0
        assert_same(model, before, 0)
        F.cross_entropy(model(x), y).backward()
        moved = max((p - q).abs().max().item() for p, q in zip(model.parameters(), before.parameters()))
    assert loop.steps == 1 and moved == pytest.approx(0.001, rel=1e-3)


def test_scaled_losses_are_refused_where_a_loop_would_learn_from_them():
    own, ((x, y),) = torch.amp.GradScaler.scale, batches(1)
    free, inside, done = mlp(), threading.Event(), threading.Event()

    def other():
        with lu.layerwise(mlp()):
            inside.set()
            done.wait(30)

    thread = threading.Thread(target=other)
    with lu.layerwise(mlp()) as loop:
        thread.start()
        assert inside.wait(30)
        scaler = torch.amp.GradScaler("cpu")
        for losses in (F.cross_entropy(loop._model(x), y), [F.cross_entropy(loop._model(x), y)]):
            with pytest.raises(ArgumentError, match=r"by 65536.*dtype=torch.bfloat16"):
                scaler.scale(losses)
        loss = F.cross_entropy(loop._model(x), y)
        assert torch.amp.GradScaler("cpu", enabled=False).scale(loss) is loss
        assert scaler.scale(F.cross_entropy(free(x), y)) > 65536 / 2
    assert torch.amp.GradScaler.scale is not own  # the other thread's loop is open
    done.set()
    thread.join()
    assert torch.amp.GradScaler.scale is own


# -- copies ------------------------------------------------------------------------------------------------------------
def through_a_file(model):
    file = io.BytesIO()
    torch.save(model, file)
    file.seek(0)
    return torch.load(file, weights_only=False)


@pytest.mark.parametrize("make", [copy.deepcopy, through_a_file, lambda model: pickle.loads(pickle.dumps(model))])
def test_a_copy_of_a_model_inside_a_loop_is_a_plain_model(make):
    model, ((x, y), (x2, y2)) = mlp(), batches(2)
    with lu.layerwise(model) as loop:
        F.cross_entropy(model(x), y).backward()
        twin = make(model)
        assert_same(model, twin, 0)
        before = copy.deepcopy(twin)
        F.cross_entropy(model(x2), y2).backward()
        assert_same(twin, before, 0)
        F.cross_entropy(twin(x), y).backward()
        assert_same(twin, before, 0)
        assert loop.steps == 2
    for module in twin.modules():
        assert not module._forward_pre_hooks and not module._forward_hooks
    assert all(p.grad is not None and not p._post_accumulate_grad_hooks for p in twin.parameters())


def test_an_average_of_the_weights_is_kept_beside_the_loop():
    model = mlp()
    mean, seen = torch.optim.swa_utils.AveragedModel(model), []
    with lu.layerwise(model):
        for x, y in batches(4):
            F.cross_entropy(model(x), y).backward()
            mean.update_parameters(model)
            seen.append(model[0].weight.detach().clone())
    torch.testing.assert_close(mean.module[0].weight.detach(), torch.stack(seen).mean(0))


def test_a_compiled_model_is_trained():
    torch.manual_seed(0)
    ours = mlp()
    theirs = copy.deepcopy(ours)
    with lu.layerwise(ours) as loop:
        compiled = torch.compile(ours, backend="eager")
        for x, y in batches(3):
            F.cross_entropy(compiled(x), y).backward()
        assert loop.steps == 3
    with lu.layerwise(theirs):
        for x, y in batches(3):
            F.cross_entropy(theirs(x), y).backward()
    assert_same(ours, theirs)
