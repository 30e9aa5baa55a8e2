"""Models, data and loops are drawn from what people bring; one worker trains each as ``torch.optim``, bit for bit."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

import torch
import torch.nn.functional as F
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

import minilayup as lu
from minilayup.data import split

STEPS, BATCH, WIDTH, CLASSES = 8, 4, 6, 3
PARTS = (
    "linear", "layer norm", "batch norm", "frozen", "frozen norm", "tied", "sometimes", "spare", "short", "mean",
    "teacher", "weight norm", "keeps", "recurrent",
)  # fmt: skip
RULES = {
    "plain": (lu.rules.SGD(0.1), partial(torch.optim.SGD, lr=0.1)),
    "momentum": (lu.rules.SGD(0.05, 0.9, 0.01), partial(torch.optim.SGD, lr=0.05, momentum=0.9, weight_decay=0.01)),
    "adam": (lu.rules.AdamW(0.01), partial(torch.optim.AdamW, lr=0.01)),
}


@dataclass(frozen=True)
class Brought:
    """One habit of each kind."""

    parts: tuple[str, ...]
    model: str  # "function", "module", "evaluated" or "used"
    rows: str  # "columns", "pairs", "named" or "dataset"
    loss: str  # "plain", "step" or "penalty"
    rule: str
    micro_batches: int
    double: bool


class Net(nn.Module):
    """Parts one after the other, each with a habit of its own."""

    def __init__(self, parts):
        super().__init__()
        self.kinds = parts
        self.first, self.last = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, CLASSES)
        self.parts = nn.ModuleList(map(self.part, parts))
        self.register_buffer("mean", torch.ones(WIDTH))

    def part(self, kind):
        if kind == "layer norm":
            return nn.LayerNorm(WIDTH)
        if kind in ("batch norm", "frozen norm"):
            return nn.BatchNorm1d(WIDTH)
        if kind == "recurrent":
            return nn.GRU(2, WIDTH, batch_first=True)
        layer = nn.Linear(WIDTH, WIDTH)
        if kind == "tied":
            layer.weight = self.first.weight
        if kind == "weight norm":
            layer = torch.nn.utils.parametrizations.weight_norm(layer)
        return layer.requires_grad_(kind not in ("frozen", "teacher"))

    def forward(self, x):
        x = self.first(x)
        for kind, part in zip(self.kinds, self.parts):
            if kind == "spare" or (kind == "sometimes" and x[0, 0] > 0):
                continue
            if kind == "short":
                part.weight.data = torch.renorm(part.weight.data, p=2, dim=0, maxnorm=0.5)
            if kind == "teacher" and self.training:
                part.weight.data = 0.9 * part.weight.data + 0.1 * self.first.weight.data
            if kind == "mean":
                x = x * self.mean
                self.mean = (0.9 * self.mean + 0.1 * x.mean(0)).detach()
            x = part(x.view(-1, 3, 2))[0][:, -1] if kind == "recurrent" else part(x)
            if kind == "keeps":
                self.seen = x
            x = torch.tanh(x)
        return self.last(x)

    def step(self, x, y):
        return F.cross_entropy(self(x), y)


def maker(brought):
    torch.manual_seed(1)
    model = Net(brought.parts)
    for kind, part in zip(brought.parts, model.parts):
        if kind == "frozen norm":
            part.eval()
    return model.to(torch.float64 if brought.double else torch.float32)


def given_as(brought):
    """The model as somebody hands it over."""
    if brought.model == "function":
        return partial(maker, brought)
    model = maker(brought)
    if brought.model == "used":  # a copy does, so that the numbers stay
        start = {name: tensor.clone() for name, tensor in model.state_dict().items()}
        model(rows(brought)[0][:BATCH])
        model.load_state_dict(start)
    return model.eval() if brought.model == "evaluated" else model


def rows(brought):
    random = torch.Generator().manual_seed(2)
    x = torch.randn(STEPS * BATCH, WIDTH, generator=random, dtype=torch.float64 if brought.double else torch.float32)
    return x, torch.randint(CLASSES, (len(x),), generator=random)


class Rows(torch.utils.data.Dataset):
    def __init__(self, x, y):
        self.x, self.y = list(x), y.tolist()

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return self.x[index], self.y[index]


def rows_as(brought):
    x, y = rows(brought)
    if brought.rows == "named":
        return {"x": x, "y": y}
    return {"columns": (x, y), "pairs": list(zip(x, y)), "dataset": Rows(x, y)}[brought.rows]


def loss(kind, module, batch):
    x, y = (batch["x"], batch["y"]) if isinstance(batch, dict) else batch
    if kind == "step":
        return module.step(x, y)
    if kind == "plain":
        return F.cross_entropy(module(x), y)
    x = x.clone().requires_grad_()
    out = module(x)
    (slope,) = torch.autograd.grad(out.sum(), x, create_graph=True)
    return F.cross_entropy(out, y) + 0.1 * slope.square().mean()


def plainly(brought):
    """A loop as everybody writes it."""
    model = maker(brought)
    if brought.model == "evaluated":
        model.train()
    optimiser = RULES[brought.rule][1](model.parameters())
    x, y = rows(brought)
    for step in range(STEPS):
        part = slice(step * BATCH, step * BATCH + BATCH)
        optimiser.zero_grad()
        for batch in split((x[part], y[part]), brought.micro_batches):
            found = loss(brought.loss, model, batch)
            (found / brought.micro_batches if brought.micro_batches > 1 else found).backward()
        optimiser.step()
    return model


def ours(brought, engine, method):
    data = rows_as(brought)
    task = lu.Task(given_as(brought), data, data, partial(loss, brought.loss))
    return lu.train(
        task, method, samples=STEPS * BATCH, batch_size=BATCH, rule=RULES[brought.rule][0], shuffle=False,
        micro_batches=brought.micro_batches, engine=engine, progress=False, trace=False,
    ).model  # fmt: skip


def in_a_loop(brought):
    """The plain loop again, in `lu.layerwise` and without an optimiser."""
    model = maker(brought)
    if brought.model == "evaluated":
        model.train()
    x, y = rows(brought)
    with lu.layerwise(model, RULES[brought.rule][0], micro_batches=brought.micro_batches):
        for step in range(STEPS):
            part = slice(step * BATCH, step * BATCH + BATCH)
            for batch in split((x[part], y[part]), brought.micro_batches):
                found = loss(brought.loss, model, batch)
                (found / brought.micro_batches if brought.micro_batches > 1 else found).backward()
    return model


def assert_same(model, expected):
    got, wanted = model.state_dict(), expected.state_dict()
    assert got.keys() == wanted.keys()
    different = [name for name in wanted if not torch.equal(got[name], wanted[name])]
    assert not different, f"not the same bits: {different}"


BROUGHT = st.builds(
    Brought,
    parts=st.lists(st.sampled_from(PARTS), max_size=4).map(tuple),
    model=st.sampled_from(["function", "module", "evaluated", "used"]),
    rows=st.sampled_from(["columns", "pairs", "named", "dataset"]),
    loss=st.sampled_from(["plain", "step", "penalty"]),
    rule=st.sampled_from(list(RULES)),
    micro_batches=st.sampled_from([1, 2]),
    double=st.booleans(),
)
ONE_WORKER = st.sampled_from([lu.SGD(), lu.SGD("layer"), lu.LayUp(1), lu.Hogwild(1), lu.SyncSGD(1)])
tried = partial(settings, derandomize=True, deadline=None, database=None)


@tried(max_examples=60)
@given(BROUGHT, ONE_WORKER, st.sampled_from(["threads", "virtual"]))
def test_one_worker_trains_whatever_is_brought_as_torch_does(brought, method, engine):
    assert_same(ours(brought, engine, method), plainly(brought))


@tried(max_examples=8)
@given(BROUGHT, ONE_WORKER)
def test_so_does_a_process(brought, method):
    assert_same(ours(brought, "processes", method), plainly(brought))


@tried(max_examples=60)
@given(BROUGHT)
def test_so_does_a_loop_of_ones_own(brought):
    assert_same(in_a_loop(brought), plainly(brought))
