"""Partitioning models into blocks: block boundaries, gradient isolation and unsupported models."""

import copy
import inspect
from dataclasses import replace

import pytest
import torch
from torch import nn

import minilayup as lu
from minilayup.errors import ArgumentError
from minilayup.methods.blockwise.base import BlockwiseMethod
from minilayup.methods.blockwise.partition import partition_model, sequential_modules
from minilayup.methods.blockwise.stage import Stage
from minilayup.weights.hooks import leaves

OPTIONS = dict(samples=96, batch_size=16, evaluate_every=48, engine="virtual", progress=False)
METHODS = [lu.Greedy, lu.BLL, lu.DNI, lu.DirectFeedbackAlignment, lu.Pipeline, lu.SyncPipeline]


class CustomModel(nn.Module):
    """A custom model that declares its execution order."""

    def __init__(self):
        super().__init__()
        self.head = nn.Linear(8, 10)
        self.body = nn.Linear(784, 8)

    def in_order(self):
        return [nn.Flatten(), self.body, nn.ReLU(), self.head]

    def forward(self, x):
        return self.head(self.body(x.flatten(1)).relu())


class OutOfOrder(CustomModel):
    """A model that defines its first module between two modules that run consecutively."""

    def __init__(self):
        nn.Module.__init__(self)
        self.a = nn.Linear(8, 8)
        self.body = nn.Linear(784, 8)
        self.b = nn.Linear(8, 8)
        self.head = nn.Linear(8, 10)

    def in_order(self):
        return [nn.Flatten(), self.body, self.a, self.b, self.head]

    def forward(self, x):
        return self.head(self.b(self.a(self.body(x.flatten(1)))))


class Incomplete(CustomModel):
    """A model whose ``in_order()`` omits a module."""

    def in_order(self):
        return [nn.Flatten(), self.body]


class Functional(CustomModel):
    """A model whose ``in_order()`` includes a plain function."""

    def in_order(self):
        return [nn.Flatten(), self.body, torch.relu, self.head]


class InPlaceLinear(nn.Linear):
    """A layer that modifies its input in place."""

    def forward(self, x):
        return super().forward(x.relu_())


class UnknownOrder(CustomModel):
    """A custom model that does not declare its execution order."""

    in_order = None


class Residual(nn.Sequential):
    """A Sequential that overrides ``forward()``."""

    def forward(self, x):
        return x.flatten(1)[:, :10] + super().forward(x)


def make_task(model):
    x = torch.rand(200, 1, 28, 28, generator=torch.Generator().manual_seed(0))
    y = torch.arange(200) % 10
    return lu.Task(model, (x, y), (x[:20], y[:20]), lu.tasks.classification_loss, lu.tasks.classification_accuracy)


def test_resnet_splits_at_its_four_stages():
    model = lu.models.resnet18()
    first, second, third, fourth = (list(block.extract(model)) for block in partition_model(model, 4))
    assert first[0] is model.conv1
    assert first[-2:] == list(model.layer1)
    assert second == list(model.layer2)
    assert third == list(model.layer3)
    assert fourth[:2] == list(model.layer4)
    assert fourth[-1] is model.fc


@pytest.mark.parametrize("blocks", [1, 2, 3, 4])
@pytest.mark.parametrize("layers", ["module", "parameter"])
def test_partition_is_complete_and_balanced(blocks, layers):
    model = lu.models.cnn()
    partition = partition_model(model, blocks, layers)
    count = 4 if layers == "module" else 8
    assert [index for block in partition for index in block.modules] == list(range(len(sequential_modules(model))))
    assert [layer for block in partition for layer in block.layers] == list(range(count))
    sizes = [len(block.layers) for block in partition]
    assert max(sizes) - min(sizes) <= count // 4
    assert all(not isinstance(block.extract(model)[-1], nn.Flatten) for block in partition)


def test_nested_sequentials_are_flattened():
    inner = nn.Sequential(nn.Linear(4, 4), nn.Sequential(nn.ReLU(), nn.Linear(4, 4)))
    assert [type(module) for module in sequential_modules(nn.Sequential(inner, nn.ReLU()))] == [nn.Linear, nn.ReLU] * 2


@pytest.mark.sampled
@pytest.mark.parametrize(
    "method", [lu.Pipeline(3), lu.Greedy(3), lu.DNI(3, False), lu.DirectFeedbackAlignment(3)], ids=str
)
def test_gpt_trains_in_blocks(method):
    task = lu.tasks.python_source("small-gpt")
    task = replace(task, test=task.test.batch(torch.arange(4)))
    result = lu.train(task, method, **{**OPTIONS, "samples": 160})
    assert result.updates == 10
    assert result.points[-1].loss < 5.6  # Uniform guessing gives ln 256 = 5.5.


def test_custom_model_is_split_by_in_order():
    result = lu.train(make_task(CustomModel), lu.Pipeline(2), trace=True, **OPTIONS)
    assert result.trace.layers == ["head", "body"]
    assert max(result.staleness()) == 1


@pytest.mark.sampled
@pytest.mark.parametrize("method", METHODS)
def test_autograd_graph_ends_at_block_weights_and_input(method, monkeypatch):
    graph_leaves = {}
    block_parameters = {}
    original_compute = Stage.compute

    def recording_compute(stage, part, x):
        output = original_compute(stage, part, x)
        graph_leaves[stage.block.index] = {id(leaf) for leaf in leaves(output)} - {id(stage.x)}
        block_parameters[stage.block.index] = {id(leaf) for layer in stage.view.leaves for leaf in layer}
        return output

    monkeypatch.setattr(Stage, "compute", recording_compute)
    lu.train(make_task(lu.models.cnn), method(4), **OPTIONS)
    assert len(graph_leaves) == 4
    assert graph_leaves == block_parameters


@pytest.mark.sampled
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("engine", ["threads", pytest.param("processes", marks=pytest.mark.slow)])
def test_every_block_updates_on_every_batch(method, engine):
    result = lu.train(make_task(lu.models.cnn), method(3), trace=True, **{**OPTIONS, "engine": engine})
    assert result.samples == 96
    assert result.updates == 6
    assert [sum(result.trace.staleness(layer).values()) for layer in range(4)] == [6] * 4


@pytest.mark.slow
def test_straggler_block_slows_the_whole_pipeline():
    options = OPTIONS | {"samples": 640, "evaluate_every": 640}
    fast = lu.train(make_task(lu.models.cnn), lu.Pipeline(4), **options)
    slow = lu.train(make_task(lu.models.cnn), lu.Pipeline(4), slow={1: 3.0}, **options)
    assert 2 < slow.seconds / fast.seconds < 3.2


def test_training_does_not_modify_the_dataset():
    task = make_task(lu.models.cnn)
    before = copy.deepcopy(task.train.source)
    lu.train(task, lu.BLL(), **OPTIONS)
    for original, current in zip(before, task.train.source):
        assert torch.equal(original, current)
        assert not original.requires_grad
        assert not current.requires_grad


UNSUPPORTED = [
    (lu.models.cnn, lu.Pipeline(5), {}, "blocks=5 exceeds.*4"),
    (UnknownOrder, lu.Greedy(2), {}, "UnknownOrder.*unknown"),
    (lambda: Residual(nn.Flatten(), nn.Linear(784, 10), nn.Linear(10, 10)), lu.Greedy(2), {}, "Residual.*differs"),
    (OutOfOrder, lu.Greedy(3), {}, "blocks=3.*different order"),
    (Incomplete, lu.Greedy(1), {}, "'head' is missing"),
    (Functional, lu.Greedy(2), {}, "relu.*not an nn.Module"),
    (
        lambda: nn.Sequential(nn.Flatten(), nn.Linear(784, 8), InPlaceLinear(8, 10)),
        lu.Greedy(2),
        {},
        "modify it in place",
    ),
    (lu.models.cnn, lu.Greedy(2), {"micro_batches": 2}, "micro_batches=2"),
    (lu.models.cnn, lu.Pipeline(2, compensated=True), {"rule": lu.rules.AdamW()}, "compensated=True"),
]


@pytest.mark.parametrize("model, method, options, pattern", UNSUPPORTED, ids=[pattern for *_, pattern in UNSUPPORTED])
def test_unsupported_configuration_is_rejected(model, method, options, pattern):
    with pytest.raises(ArgumentError, match=pattern):
        lu.train(make_task(model), method, **OPTIONS, **options)


def test_bll_rejects_model_without_one_logit_per_class():
    task = make_task(lambda: nn.Sequential(nn.Flatten(), nn.Linear(784, 8), nn.Linear(8, 1)))
    task.loss = lambda module, batch: module(batch[0]).mean()
    task.accuracy = None
    with pytest.raises(ArgumentError, match="needs class labels"):
        lu.train(task, lu.BLL(2), **OPTIONS)


class TwoInputs(nn.Sequential):
    """A model that takes two inputs."""

    def forward(self, x, y):
        return super().forward(x)


def test_model_with_two_inputs_is_rejected():
    task = make_task(lambda: TwoInputs(nn.Flatten(), nn.Linear(784, 10), nn.Linear(10, 10)))
    task.loss = lambda module, batch: nn.functional.cross_entropy(module(*batch), batch[1])
    task.accuracy = None
    with pytest.raises(ArgumentError, match="with 2 inputs"):
        lu.train(task, lu.Greedy(2), **OPTIONS)


def test_tied_weights_must_stay_in_one_block():
    tied = nn.Linear(10, 10)
    with pytest.raises(ArgumentError, match="share the weights of '0'"):
        partition_model(nn.Sequential(tied, nn.Linear(10, 10), nn.Linear(10, 10), tied), 2)

    partition = partition_model(nn.Sequential(nn.Linear(10, 10), tied, nn.ReLU(), tied), 2)
    assert [list(block.layers) for block in partition] == [[0], [1]]


@pytest.mark.parametrize("blocks", [0, -1, 1.5, "4"])
def test_invalid_block_count_is_rejected(blocks):
    for method in BlockwiseMethod.__subclasses__():
        if not inspect.isabstract(method):
            with pytest.raises(ArgumentError, match="blocks"):
                method(blocks)
