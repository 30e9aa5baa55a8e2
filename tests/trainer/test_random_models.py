"""Property tests: one worker matches `torch.optim` bitwise on randomly composed models, data and losses."""

from dataclasses import dataclass
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

import minilayup as lu
from minilayup.data import split

STEPS = 8
BATCH = 4
WIDTH = 6
CLASSES = 3
FEATURES = (
    "linear",
    "layer norm",
    "batch norm",
    "frozen",
    "frozen norm",
    "tied",
    "conditional",
    "unused",
    "max norm",
    "mean",
    "teacher",
    "weight norm",
    "caches output",
    "recurrent",
)
RULES = {
    "plain": lu.rules.SGD(lr=0.1),
    "momentum": lu.rules.SGD(lr=0.05, momentum=0.9, weight_decay=0.01),
    "adam": lu.rules.AdamW(lr=0.01),
}
TORCH_OPTIMIZERS = {
    "plain": partial(torch.optim.SGD, lr=0.1),
    "momentum": partial(torch.optim.SGD, lr=0.05, momentum=0.9, weight_decay=0.01),
    "adam": partial(torch.optim.AdamW, lr=0.01),
}


@dataclass(frozen=True)
class Scenario:
    """A combination of model, data format, loss and optimizer that a user might train."""

    features: tuple[str, ...]
    model: str  # "function", "module", "evaluated" or "used"
    data_format: str  # "columns", "pairs", "dict" or "dataset"
    loss: str  # "plain", "step" or "penalty"
    rule: str
    micro_batches: int
    double: bool


class Net(nn.Module):
    """A sequence of layers, each of which exercises one of the `FEATURES`."""

    def __init__(self, features):
        super().__init__()
        self.features = features
        self.first = nn.Linear(WIDTH, WIDTH)
        self.last = nn.Linear(WIDTH, CLASSES)
        self.layers = nn.ModuleList(map(self.make_layer, features))
        self.register_buffer("mean", torch.ones(WIDTH))

    def make_layer(self, feature):
        if feature == "layer norm":
            return nn.LayerNorm(WIDTH)
        if feature in ("batch norm", "frozen norm"):
            return nn.BatchNorm1d(WIDTH)
        if feature == "recurrent":
            return nn.GRU(2, WIDTH, batch_first=True)
        layer = nn.Linear(WIDTH, WIDTH)
        if feature == "tied":
            layer.weight = self.first.weight
        if feature == "weight norm":
            layer = torch.nn.utils.parametrizations.weight_norm(layer)
        return layer.requires_grad_(feature not in ("frozen", "teacher"))

    def train(self, mode=True):
        super().train(mode)
        for feature, layer in zip(self.features, self.layers):
            if feature == "frozen norm":
                layer.eval()
        return self

    def forward(self, x):
        x = self.first(x)
        for feature, layer in zip(self.features, self.layers):
            if feature == "unused" or (feature == "conditional" and x[0, 0] > 0):
                continue
            if feature == "max norm":
                layer.weight.data = torch.renorm(layer.weight.data, p=2, dim=0, maxnorm=0.5)
            if feature == "teacher" and self.training:
                layer.weight.data = 0.9 * layer.weight.data + 0.1 * self.first.weight.data
            if feature == "mean":
                x = x * self.mean
                self.mean = (0.9 * self.mean + 0.1 * x.mean(0)).detach()
            x = layer(x.view(-1, 3, 2))[0][:, -1] if feature == "recurrent" else layer(x)
            if feature == "caches output":
                self.cached_output = x
            x = torch.tanh(x)
        return self.last(x)

    def step(self, x, y):
        return F.cross_entropy(self(x), y)


def make_model(scenario):
    torch.manual_seed(1)
    model = Net(scenario.features).train()
    return model.to(torch.float64 if scenario.double else torch.float32)


def make_model_argument(scenario):
    """Return the model in the form in which the scenario passes it to `Task`."""
    if scenario.model == "function":
        return partial(make_model, scenario)
    model = make_model(scenario)
    if scenario.model == "used":  # Run a forward pass, then undo its changes to weights and buffers.
        start = {name: tensor.clone() for name, tensor in model.state_dict().items()}
        model(make_tensors(scenario)[0][:BATCH])
        model.load_state_dict(start)
    return model.eval() if scenario.model == "evaluated" else model


def make_tensors(scenario):
    rng = torch.Generator().manual_seed(2)
    x = torch.randn(STEPS * BATCH, WIDTH, generator=rng, dtype=torch.float64 if scenario.double else torch.float32)
    return x, torch.randint(CLASSES, (len(x),), generator=rng)


class PairDataset(torch.utils.data.Dataset):
    def __init__(self, x, y):
        self.x = list(x)
        self.y = y.tolist()

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return self.x[index], self.y[index]


def make_data_argument(scenario):
    x, y = make_tensors(scenario)
    if scenario.data_format == "dict":
        return {"x": x, "y": y}
    return {"columns": (x, y), "pairs": list(zip(x, y)), "dataset": PairDataset(x, y)}[scenario.data_format]


def compute_loss(variant, module, batch):
    x, y = (batch["x"], batch["y"]) if isinstance(batch, dict) else batch
    if variant == "step":
        return module.step(x, y)
    if variant == "plain":
        return F.cross_entropy(module(x), y)
    x = x.clone().requires_grad_()
    out = module(x)
    (input_gradient,) = torch.autograd.grad(out.sum(), x, create_graph=True)
    return F.cross_entropy(out, y) + 0.1 * input_gradient.square().mean()


def accumulate_gradients(scenario, model, batch):
    for micro_batch in split(batch, scenario.micro_batches):
        loss = compute_loss(scenario.loss, model, micro_batch)
        if scenario.micro_batches > 1:
            loss = loss / scenario.micro_batches
        loss.backward()


def train_with_torch_optim(scenario):
    model = make_model(scenario)
    optimizer = TORCH_OPTIMIZERS[scenario.rule](model.parameters())
    for batch in split(make_tensors(scenario), STEPS):
        optimizer.zero_grad()
        accumulate_gradients(scenario, model, batch)
        optimizer.step()
    return model


def train_with_minilayup(scenario, engine, method):
    data = make_data_argument(scenario)
    task = lu.Task(make_model_argument(scenario), data, data, partial(compute_loss, scenario.loss))
    return lu.train(
        task,
        method,
        samples=STEPS * BATCH,
        batch_size=BATCH,
        rule=RULES[scenario.rule],
        shuffle=False,
        evaluate_every=STEPS * BATCH // 2,
        micro_batches=scenario.micro_batches,
        engine=engine,
        progress=False,
        trace=False,
    ).model


def train_with_layerwise(scenario):
    model = make_model(scenario)
    with lu.layerwise(model, RULES[scenario.rule], micro_batches=scenario.micro_batches):
        for batch in split(make_tensors(scenario), STEPS):
            accumulate_gradients(scenario, model, batch)
    return model


def assert_same_state(model, expected):
    actual_state = model.state_dict()
    expected_state = expected.state_dict()
    assert actual_state.keys() == expected_state.keys()
    different = [name for name in expected_state if not torch.equal(actual_state[name], expected_state[name])]
    assert not different, f"Not bitwise equal: {different}"


SCENARIOS = st.builds(
    Scenario,
    features=st.lists(st.sampled_from(FEATURES), max_size=4).map(tuple),
    model=st.sampled_from(["function", "module", "evaluated", "used"]),
    data_format=st.sampled_from(["columns", "pairs", "dict", "dataset"]),
    loss=st.sampled_from(["plain", "step", "penalty"]),
    rule=st.sampled_from(list(RULES)),
    micro_batches=st.sampled_from([1, 2]),
    double=st.booleans(),
)
ONE_WORKER = st.sampled_from([lu.SGD(), lu.SGD("layer"), lu.LayUp(1), lu.Hogwild(1), lu.SyncSGD(1)])
deterministic_settings = partial(settings, derandomize=True, deadline=None, database=None)


@deterministic_settings(max_examples=60)
@given(SCENARIOS, ONE_WORKER, st.sampled_from(["threads", "virtual"]))
def test_in_process_engines_match_torch_optim(scenario, method, engine):
    assert_same_state(train_with_minilayup(scenario, engine, method), train_with_torch_optim(scenario))


@pytest.mark.slow
@deterministic_settings(max_examples=8)
@given(SCENARIOS, ONE_WORKER)
def test_process_engine_matches_torch_optim(scenario, method):
    assert_same_state(train_with_minilayup(scenario, "processes", method), train_with_torch_optim(scenario))


@pytest.mark.slow
@deterministic_settings(max_examples=60)
@given(SCENARIOS)
def test_layerwise_loop_matches_torch_optim(scenario):
    assert_same_state(train_with_layerwise(scenario), train_with_torch_optim(scenario))
