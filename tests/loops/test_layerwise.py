"""`lu.layerwise` trains like ``torch.optim`` and leaves an ordinary model behind."""

import copy

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

import minilayup as lu
from minilayup.errors import ArgumentError, DataError
from tests.loops.common import OPTIMIZERS, assert_same_weights, compute_loss, make_batches, make_mlp, train


class IrregularModel(nn.Module):
    """A model with tied, frozen, reused, unused and partly used parameters."""

    def __init__(self):
        super().__init__()
        self.first = nn.Linear(12, 12)
        self.reused = nn.Linear(12, 12)
        self.unused = nn.Linear(12, 12)
        self.tied = nn.Linear(12, 12)
        self.partly_used = nn.Linear(12, 12)
        self.last = nn.Linear(12, 4)
        self.tied.weight = self.first.weight
        self.reused.bias.requires_grad_(False)

    def forward(self, x):
        x = self.reused(self.first(x)).relu()
        x = self.reused(x).relu()
        return self.last(F.linear(self.tied(x), self.partly_used.weight))


class CheckpointedModel(nn.Module):
    """A model that recomputes its middle part during the backward pass."""

    def __init__(self, last, reentrant):
        super().__init__()
        self.first = nn.Linear(12, 12)
        self.middle = make_mlp()
        self.last = last
        self.reentrant = reentrant

    def forward(self, x):
        return self.last(checkpoint(self.middle, self.first(x), use_reentrant=self.reentrant))


def make_batch_norm_mlp():
    return nn.Sequential(nn.Linear(12, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 4))


def compute_loss_with_gradient_penalty(model, x, y):
    x = x.clone().requires_grad_()
    loss = compute_loss(model, x, y)
    (input_grad,) = torch.autograd.grad(loss, x, create_graph=True)
    return loss + input_grad.square().sum()


def check_against_torch_optim(make_model, loss, optimizer_name, micro_batches, atol):
    torch.manual_seed(0)
    model = make_model()
    reference = copy.deepcopy(model)
    rule, make_optimizer = OPTIMIZERS[optimizer_name]

    with lu.layerwise(model, rule, micro_batches=micro_batches) as context:
        train(model, make_batches(), loss)
    train(reference, make_batches(), loss, make_optimizer(reference.parameters()), micro_batches)

    assert context.steps == 12 // micro_batches
    assert_same_weights(model, reference, atol)


def fail_backward_at(parameter, loss):
    """Run a backward pass that raises when it reaches a parameter."""
    with parameter.register_hook(lambda grad: 1 / 0), pytest.raises(ZeroDivisionError):
        loss.backward()


@pytest.mark.parametrize("make_model", [make_batch_norm_mlp, IrregularModel])
@pytest.mark.parametrize(("optimizer_name", "atol"), [("sgd", 0), ("nesterov", 0), ("adamw", 1e-6)])
@pytest.mark.parametrize("micro_batches", [1, 3])
def test_layerwise_matches_torch_optim(make_model, optimizer_name, atol, micro_batches):
    def compute_scaled_loss(model, x, y):
        return compute_loss(model, x, y) / micro_batches

    check_against_torch_optim(make_model, compute_scaled_loss, optimizer_name, micro_batches, atol)


@pytest.mark.parametrize("micro_batches", [1, 2])
@pytest.mark.parametrize(
    ("make_model", "loss"),
    [
        pytest.param(lambda: CheckpointedModel(nn.Linear(4, 4), reentrant=False), compute_loss, id="checkpoint"),
        pytest.param(lambda: CheckpointedModel(nn.Linear(4, 4), reentrant=True), compute_loss, id="reentrant"),
        pytest.param(lambda: CheckpointedModel(nn.Identity(), reentrant=True), compute_loss, id="reentrant-last"),
        pytest.param(make_mlp, compute_loss_with_gradient_penalty, id="gradient-penalty"),
    ],
)
def test_nested_and_auxiliary_backward_passes_are_not_steps(make_model, loss, micro_batches):
    check_against_torch_optim(make_model, loss, "momentum", micro_batches, atol=1e-6)


def test_layerwise_matches_the_sgd_method():
    [(x, y)] = make_batches(1, size=96)
    initial_model = nn.Sequential(nn.Linear(12, 16), nn.ReLU(), nn.Linear(16, 4))
    task = lu.Task(initial_model, (x, y), (x, y), lu.tasks.classification_loss)
    model = task.model()
    options = {"rule": lu.rules.SGD(lr=0.1, momentum=0.9), "schedule": lu.rules.Cosine(96), "batch_size": 8}

    result = lu.train(task, lu.SGD("layer"), samples=96, shuffle=False, progress=False, **options)
    with lu.layerwise(model, **options):
        for batch in zip(x.split(8), y.split(8)):
            task.loss(model, batch).backward()
    assert_same_weights(model, result.model)


def test_exit_restores_an_ordinary_model_even_after_an_exception():
    model = make_batch_norm_mlp()
    names = list(model.state_dict())
    with pytest.raises(KeyError), lu.layerwise(model):
        for batch in make_batches(2):
            train(model, [batch])
            assert all(parameter.grad is None for parameter in model.parameters())
        raise KeyError

    assert list(model.state_dict()) == names
    assert not model._forward_pre_hooks
    for parameter in model.parameters():
        assert type(parameter) is nn.Parameter
        assert parameter.is_leaf
        assert parameter.grad is None
        assert not parameter._post_accumulate_grad_hooks
        assert parameter.untyped_storage().nbytes() == parameter.nbytes

    train(model, make_batches(1))
    assert all(parameter.grad is not None for parameter in model.parameters())
    torch.optim.SGD(model.parameters(), lr=0.1).step()


def test_failed_backward_pass_does_not_affect_the_next_step():
    torch.manual_seed(0)
    model = make_batch_norm_mlp()
    reference = copy.deepcopy(model)
    failed_batch, next_batch = make_batches(2)

    with lu.layerwise(model) as context:
        fail_backward_at(model[0].weight, compute_loss(model, *failed_batch))
        for parameter, initial in zip(model.parameters(), reference.parameters()):  # Undo the partial update.
            parameter.data.copy_(initial.data)
        train(model, [next_batch])
        assert context.steps == 1

    with lu.layerwise(reference):
        compute_loss(reference, *failed_batch)  # The BatchNorm statistics include both batches.
        train(reference, [next_batch])
    assert_same_weights(model, reference)


def test_module_list_trains_in_one_context_and_recovers_from_a_failed_backward_pass():
    def compute_chained_loss(models, x, y):
        encoder, head = models
        return compute_loss(head, encoder(x), y)

    torch.manual_seed(0)
    encoder = make_mlp(outputs=12)
    head = make_mlp()
    models = nn.ModuleList([encoder, head])
    reference = copy.deepcopy(models)
    rule, make_optimizer = OPTIMIZERS["momentum"]
    batches = make_batches()

    with lu.layerwise(models, rule) as context:
        train(models, batches[:5], compute_chained_loss)
        fail_backward_at(head[-1].weight, compute_chained_loss(models, *batches[5]))
        assert head[-1].bias.grad is not None  # The layer has part of its gradient and was not updated.
        train(models, batches[5:], compute_chained_loss)
        assert context.steps == 12

    train(reference, batches, compute_chained_loss, make_optimizer(reference.parameters()))
    assert_same_weights(models, reference)


def test_training_resumes_from_a_saved_state_dict(tmp_path):
    torch.manual_seed(0)
    rule = lu.rules.SGD(lr=0.1, momentum=0.9)
    batches = make_batches()
    interrupted = make_batch_norm_mlp()
    reference = copy.deepcopy(interrupted)
    with lu.layerwise(reference, rule):
        train(reference, batches)
    with lu.layerwise(interrupted, rule) as context:
        train(interrupted, batches[:5])
        torch.save(context.state_dict(), tmp_path / "state")

    resumed = make_batch_norm_mlp()
    resumed.load_state_dict(interrupted.state_dict())
    with lu.layerwise(resumed, rule) as context:
        context.load_state_dict(torch.load(tmp_path / "state", weights_only=True))
        train(resumed, batches[5:])
    assert context.steps == 12
    assert_same_weights(resumed, reference)

    with lu.layerwise(IrregularModel(), rule) as other_context, pytest.raises(DataError, match="different model"):
        other_context.load_state_dict(context.state_dict())


def test_documented_input_gradient_and_clipping_recipes_work():
    torch.manual_seed(0)
    model = make_mlp()
    initial = copy.deepcopy(model)
    [(x, y)] = make_batches(1)
    for parameter in model.parameters():
        parameter.register_hook(lambda grad: grad.clamp(-0.001, 0.001))

    with lu.layerwise(model, lu.rules.SGD(lr=1.0)) as context:
        inputs = x.clone().requires_grad_()
        (input_grad,) = torch.autograd.grad(compute_loss(model, inputs, y), inputs)
        assert input_grad.abs().max() > 0
        assert context.steps == 0
        assert_same_weights(model, initial)

        compute_loss(model, x, y).backward()
        changes = [(new - old).abs().max().item() for new, old in zip(model.parameters(), initial.parameters())]
    assert context.steps == 1
    assert max(changes) == pytest.approx(0.001, rel=1e-3)


def test_second_backward_through_a_retained_graph_is_another_step():
    model = make_batch_norm_mlp()
    [(x, y)] = make_batches(1)
    with lu.layerwise(model) as context:
        loss = compute_loss(model, x, y)
        loss.backward(retain_graph=True)
        loss.backward()  # Uses the updated weights.
    assert context.steps == 2


def test_invalid_use_is_rejected():
    model = make_batch_norm_mlp()
    context = lu.layerwise(model)
    with context, pytest.raises(ArgumentError, match="Exit the other"), lu.layerwise(model):
        pass
    with pytest.raises(ArgumentError, match="already been used"), context:
        pass
    with pytest.raises(ArgumentError, match="no trainable parameters"):
        lu.layerwise(nn.ReLU())
    with pytest.raises(ArgumentError, match=r"schedule=.*batch_size="):
        lu.layerwise(model, schedule=lu.rules.Cosine(10))
