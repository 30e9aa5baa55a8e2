"""Models in blocks: where they are cut, what stays inside of a block, and what is refused."""

import copy

import pytest
import torch
from torch import nn

import minilayup as lu
from minilayup.errors import ArgumentError
from minilayup.methods.blockwise.base import InBlocks
from minilayup.methods.blockwise.partition import cut, line_of
from minilayup.runtime.engines.preflight import leaves

OPTIONS = dict(samples=96, batch_size=16, engine="virtual", progress=False)
ALONE = [lu.Greedy, lu.BLL, lu.DNI, lu.DirectFeedbackAlignment, lu.Pipeline, lu.SyncPipeline]


class Own(nn.Module):
    """A model of one's own, which says what it applies."""

    def __init__(self):
        super().__init__()
        self.head, self.body = nn.Linear(8, 10), nn.Linear(784, 8)

    def in_order(self):
        return [nn.Flatten(), self.body, nn.ReLU(), self.head]

    def forward(self, x):
        return self.head(self.body(x.flatten(1)).relu())


class Mixed(Own):
    """Its first module is defined between two that follow one another."""

    def __init__(self):
        nn.Module.__init__(self)
        self.a, self.body, self.b, self.head = nn.Linear(8, 8), nn.Linear(784, 8), nn.Linear(8, 8), nn.Linear(8, 10)

    def in_order(self):
        return [nn.Flatten(), self.body, self.a, self.b, self.head]

    def forward(self, x):
        return self.head(self.b(self.a(self.body(x.flatten(1)))))


class Incomplete(Own):
    """It forgets one of its modules."""

    def in_order(self):
        return [nn.Flatten(), self.body]


class Functional(Own):
    """It returns a function among its modules."""

    def in_order(self):
        return [nn.Flatten(), self.body, torch.relu, self.head]


class Changing(nn.Linear):
    """Writes into its input."""

    def forward(self, x):
        return super().forward(x.relu_())


class Silent(Own):
    """The same, but it does not say so."""

    in_order = None


class Residual(nn.Sequential):
    """A Sequential with a forward pass of its own."""

    def forward(self, x):
        return x.flatten(1)[:, :10] + super().forward(x)


def task(model):
    x, y = torch.rand(200, 1, 28, 28, generator=torch.Generator().manual_seed(0)), torch.arange(200) % 10
    return lu.Task(model, (x, y), (x[:20], y[:20]), lu.tasks.classification_loss, lu.tasks.classification_accuracy)


def test_a_resnet_in_four_is_cut_at_its_stages():
    model = lu.models.resnet18()
    blocks = [[*block.of(model)] for block in cut(model, 4)]
    assert blocks[0][0] is model.conv1 and blocks[0][-2:] == [*model.layer1]
    assert blocks[1] == [*model.layer2] and blocks[2] == [*model.layer3]
    assert blocks[3][:2] == [*model.layer4] and blocks[3][-1] is model.fc


@pytest.mark.parametrize("blocks", [1, 2, 3, 4])
@pytest.mark.parametrize("layers", ["module", "parameter"])
def test_blocks_divide_the_line_and_the_layers(blocks, layers):
    model = lu.models.cnn()
    found = cut(model, blocks, layers)
    count = 4 if layers == "module" else 8
    assert [place for block in found for place in block.modules] == list(range(len(line_of(model))))
    assert [layer for block in found for layer in block.layers] == list(range(count))
    sizes = [len(block.layers) for block in found]
    assert max(sizes) - min(sizes) <= count // 4
    assert all(not isinstance(block.of(model)[-1], nn.Flatten) for block in found)


def test_nested_sequentials_are_one_line():
    inner = nn.Sequential(nn.Linear(4, 4), nn.Sequential(nn.ReLU(), nn.Linear(4, 4)))
    assert [type(module) for module in line_of(nn.Sequential(inner, nn.ReLU()))] == [nn.Linear, nn.ReLU] * 2


@pytest.mark.parametrize(
    "method", [lu.Pipeline(3), lu.Greedy(3), lu.DNI(3, False), lu.DirectFeedbackAlignment(3)], ids=str
)
def test_a_gpt_in_blocks(method):
    text = lu.tasks.python_source("small-gpt")
    run = lu.train(text, method, **{**OPTIONS, "samples": 160})
    assert run.updates == 10 and run.points[-1].loss < 5.6  # ln 256 = 5.5 is a guess


def test_a_model_can_say_what_it_applies():
    run = lu.train(task(Own), lu.Pipeline(2), trace=True, **OPTIONS)
    assert run.trace.layers == ["head", "body"] and max(run.staleness()) == 1


@pytest.mark.parametrize("method", ALONE)
def test_no_gradient_leaves_a_block(method, monkeypatch):
    """By autograd's own word: an output's graph ends at the block's weights and its input."""
    from minilayup.methods.blockwise.stage import Stage

    seen = {}
    forward = Stage.compute

    def looked_at(stage, part, x):
        output = forward(stage, part, x)
        seen[stage.block.index] = (
            {id(p) for p in leaves(output)} - {id(stage.x)},
            {id(p) for layer in stage.view.leaves for p in layer},
        )
        return output

    monkeypatch.setattr(Stage, "compute", looked_at)
    lu.train(task(lu.models.cnn), method(4), **OPTIONS)
    assert len(seen) == 4 and all(used == own for used, own in seen.values())


@pytest.mark.parametrize("method", ALONE)
def test_on_real_threads_all_blocks_write_all_batches(method):
    for engine in ("threads", "processes"):
        run = lu.train(task(lu.models.cnn), method(3), trace=True, **{**OPTIONS, "engine": engine})
        assert run.samples == 96 and run.updates == 6
        assert [sum(run.trace.staleness(layer).values()) for layer in range(4)] == [6] * 4


def test_a_slow_block_slows_the_line_down():
    fast, slow = (
        lu.train(task(lu.models.cnn), lu.Pipeline(4), slow=slow, **{**OPTIONS, "samples": 640}).seconds
        for slow in ({}, {1: 3.0})
    )
    assert 2 < slow / fast < 3.2


def test_the_rows_of_a_task_are_left_alone():
    mine = task(lu.models.cnn)
    before = copy.deepcopy(mine.train.source)
    lu.train(mine, lu.BLL(), **OPTIONS)
    assert all(torch.equal(a, b) and not a.requires_grad for a, b in zip(before, mine.train.source))


REFUSED = [
    (lu.models.cnn, lu.Pipeline(5), {}, "blocks=5: the model cannot be cut"),
    (Silent, lu.Greedy(2), {}, "Silent cannot be cut into blocks"),
    (lambda: Residual(nn.Flatten(), nn.Linear(784, 10), nn.Linear(10, 10)), lu.Greedy(2), {}, "something else than"),
    (Mixed, lu.Greedy(3), {}, "in another order"),
    (Incomplete, lu.Greedy(1), {}, "'head' is in none"),
    (Functional, lu.Greedy(2), {}, "must return modules"),
    (lambda: nn.Sequential(nn.Flatten(), nn.Linear(784, 8), Changing(8, 10)), lu.Greedy(2), {}, "not change it"),
    (lu.models.cnn, lu.Greedy(2), {"micro_batches": 2}, "micro_batches=2"),
    (lu.models.cnn, lu.Pipeline(2, compensated=True), {"rule": lu.rules.AdamW()}, "compensated=True"),
    (
        lambda: nn.Sequential(nn.Flatten(), nn.Linear(784, 8), nn.Linear(8, 1)),
        lu.BLL(2),
        {},
        "tells each block",
    ),
]


@pytest.mark.parametrize("model, method, options, said", REFUSED, ids=[case[3][:15] for case in REFUSED])
def test_what_cannot_work_is_refused_before_anything_starts(model, method, options, said):
    mine = task(lu.models.cnn)
    mine.model = model
    if "tells" in said:
        mine.loss, mine.accuracy = lambda module, batch: module(batch[0]).mean(), None
    with pytest.raises(ArgumentError, match=said):
        lu.train(mine, method, **{**OPTIONS, **options})


class Two(nn.Sequential):
    """Takes two inputs."""

    def forward(self, x, y):
        return super().forward(x)


def test_a_model_with_two_inputs_is_refused():
    mine = task(lambda: Two(nn.Flatten(), nn.Linear(784, 10), nn.Linear(10, 10)))
    mine.loss, mine.accuracy = lambda module, batch: nn.functional.cross_entropy(module(*batch), batch[1]), None
    with pytest.raises(ArgumentError, match="with 2 inputs"):
        lu.train(mine, lu.Greedy(2), **OPTIONS)


def test_shared_weights_are_no_two_blocks():
    one = nn.Linear(10, 10)
    with pytest.raises(ArgumentError, match="share the weights of '0'"):
        cut(nn.Sequential(one, nn.Linear(10, 10), nn.Linear(10, 10), one), 2)
    assert [[*block.layers] for block in cut(nn.Sequential(nn.Linear(10, 10), one, nn.ReLU(), one), 2)] == [[0], [1]]


@pytest.mark.parametrize("bad", [0, -1, 1.5, "4"])
def test_the_number_of_blocks_is_checked(bad):
    for method in InBlocks.__subclasses__():
        if method is not lu.methods.local.Local:
            with pytest.raises(ArgumentError, match="blocks"):
                method(bad)
