"""Models, optimizers and a plain ``torch.optim`` training loop to compare the library against."""

import inspect
from dataclasses import dataclass
from functools import cache, partial
from typing import NamedTuple

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import minilayup as lu
from minilayup.data import Stream, split
from minilayup.host.process_state import preserve_torch_state
from minilayup.models import gpt, mlp
from minilayup.rules import SGD, AdamW, Cosine, Step, WarmUp

STEPS = 30
BATCH = 8
SEED = 3


@dataclass(frozen=True)
class SingleViewPDASGD(lu.PDASGD):
    """PD-ASGD with a single view in its pool, so that forward and backward passes alternate as in plain SGD.

    No public setting does this. The pool has at least two views, so the next batch reads before this one updates.
    """

    forward: int = 1
    backward: int = 1
    slack: int = 0

    def programs(self, run):
        programs = super().programs(run)
        free = inspect.getclosurevars(programs[0].body).nonlocals["free"]
        while len(free._items) > 1:
            free._items.pop()
        return programs


METHODS = {
    "sgd-block": lu.SGD(),
    "sgd-layer": lu.SGD(update="layer"),
    "sync": lu.SyncSGD(1),
    "hogwild-block": lu.Hogwild(1),
    "hogwild-layer": lu.Hogwild(1, update="layer"),
    "layup": lu.LayUp(1),
    "pd-live": SingleViewPDASGD(),
    "pd-stashed": SingleViewPDASGD(weights="stashed"),
    "d-asgd": SingleViewPDASGD(update="block"),
}


class OptimizerPair(NamedTuple):
    """An optimizer of the library and a factory for its ``torch.optim`` counterpart."""

    rule: lu.rules.Rule
    reference: partial


def sgd_pair(**options):
    return OptimizerPair(SGD(**options), partial(torch.optim.SGD, **options))


RULES = {
    "plain": sgd_pair(lr=0.1),
    "decay": sgd_pair(lr=0.1, weight_decay=0.01),
    "momentum": sgd_pair(lr=0.05, momentum=0.9),
    "dampening": sgd_pair(lr=0.05, momentum=0.9, dampening=0.5),
    "nesterov": sgd_pair(lr=0.05, momentum=0.9, weight_decay=0.01, nesterov=True),
    "adamw": OptimizerPair(AdamW(0.01), partial(torch.optim.AdamW, lr=0.01)),
}
SCHEDULES = {
    "constant": None,
    "cosine": Cosine(STEPS * BATCH, floor=0.1),
    "warm-up, step": WarmUp(6 * BATCH, Step(9 * BATCH)),
}


class Attention(nn.Module):
    """An attention model, which uses the parameters of ``out_proj`` without calling that module."""

    def __init__(self):
        super().__init__()
        self.attention = nn.MultiheadAttention(8, 2, batch_first=True)
        self.head = nn.Linear(8, 3)

    def forward(self, x):
        x = x.view(-1, 2, 8)
        return self.head(self.attention(x, x, x, need_weights=False)[0].mean(1))


class Tied(nn.Module):
    """An autoencoder whose two matrices are one parameter."""

    def __init__(self):
        super().__init__()
        self.up = nn.Linear(16, 16)
        self.down = nn.Linear(16, 16)
        self.head = nn.Linear(16, 3)
        self.down.weight = self.up.weight

    def forward(self, x):
        return self.head(self.down(self.up(x).relu()))


class Frozen(nn.Sequential):
    """A model with a frozen middle layer, and a frozen bias in a layer with a trainable weight."""

    def __init__(self):
        super().__init__(nn.Linear(16, 8), nn.ReLU(), nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 3))
        self[2].requires_grad_(False)
        self[4].bias.requires_grad_(False)


class Reused(nn.Module):
    """A model that calls one layer twice per forward pass."""

    def __init__(self, wrap=lambda layer, x: layer(x)):
        super().__init__()
        self.first = nn.Linear(16, 8)
        self.twice = nn.Linear(8, 8)
        self.last = nn.Linear(8, 3)
        self.wrap = wrap

    def forward(self, x):
        x = self.wrap(self.twice, self.first(x).relu()).relu()
        return self.last(self.wrap(self.twice, x))


class Unused(nn.Module):
    """A model with a layer that no batch uses, and a layer that only some batches use."""

    def __init__(self):
        super().__init__()
        self.first = nn.Linear(16, 8)
        self.never = nn.Linear(8, 8)
        self.some = nn.Linear(8, 8)
        self.last = nn.Linear(8, 3)

    def forward(self, x):
        h = self.first(x).relu()
        return self.last(self.some(h) if x.sum() > 0 else h)


class PartlyUsed(nn.Module):
    """A model with a layer of three parameters, of which each batch uses one or two."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(16, 3) * 0.3)
        self.shift = nn.Parameter(torch.randn(16, 3) * 0.1)
        self.never = nn.Parameter(torch.randn(16, 3))
        self.out = nn.Linear(3, 3)

    def forward(self, x):
        h = x @ self.weight
        return self.out(h + self.shift.sum(0) if x.sum() > 0 else h)


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(4, 6, num_layers=2, batch_first=True)
        self.head = nn.Linear(6, 3)

    def forward(self, x):
        return self.head(self.lstm(x.view(-1, 4, 4))[0][:, -1])


class Checkpointed(nn.Module):
    def __init__(self, use_reentrant=False):
        super().__init__()
        self.first = nn.Linear(16, 8)
        self.last = nn.Linear(8, 3)
        self.block = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8))
        self.use_reentrant = use_reentrant

    def forward(self, x):
        return self.last(checkpoint(self.block, self.first(x), use_reentrant=self.use_reentrant))


def cnn_with_batchnorm():
    return nn.Sequential(
        nn.Unflatten(1, (1, 4, 4)),
        nn.Conv2d(1, 4, 3, padding=1),
        nn.BatchNorm2d(4),
        nn.ReLU(),
        nn.Conv2d(4, 4, 3, stride=2),
        nn.BatchNorm2d(4, affine=False),
        nn.Flatten(),
        nn.Linear(4, 3),
    )


def weight_norm():
    normed = torch.nn.utils.parametrizations.weight_norm
    return nn.Sequential(normed(nn.Linear(16, 8)), nn.Tanh(), normed(nn.Linear(8, 3)))


def channels_last():
    return cnn_with_batchnorm().to(memory_format=torch.channels_last)


MODELS = {
    "mlp": partial(mlp, width=8, hidden=2, inputs=16, classes=3),
    "cnn with batchnorm": cnn_with_batchnorm,
    "channels last": channels_last,
    "attention": Attention,
    "tied": Tied,
    "frozen": Frozen,
    "reused": Reused,
    "unused": Unused,
    "partly used": PartlyUsed,
    "lstm": Recurrent,
    "weight norm": weight_norm,
    "checkpointed": Checkpointed,
}


def make_task(model: str, dtype: torch.dtype = torch.float32) -> lu.Task:
    rng = torch.Generator().manual_seed(0)
    if model == "gpt":
        tokens = torch.randint(11, (96, 9), generator=rng)
        make_model = partial(gpt, vocabulary=11, layers=2, width=8, heads=2, context=8, tied=True)
        return lu.Task(make_model, tokens, tokens[:8], lu.tasks.language_model_loss)
    x = torch.randn(300, 16, generator=rng, dtype=dtype)
    y = (x @ torch.randn(16, 3, generator=rng, dtype=dtype)).argmax(1)
    return lu.Task(lambda: MODELS[model]().to(dtype), (x, y), (x[:40], y[:40]), lu.tasks.classification_loss)


def reference_loop(task, optimizer, steps=STEPS, batch=BATCH, schedule=None, micro_batches=1, shuffle=True):
    """Train a model with plain ``torch.optim`` and yield it after every step."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(SEED)
        model = task.model()
    optimizer = optimizer([p for p in model.parameters() if p.requires_grad])
    base_lr = optimizer.param_groups[0]["lr"]
    sampler = Stream(task.train, batch, SEED, shuffle)
    with preserve_torch_state():
        torch.set_num_threads(1)  # As in a training thread. Matrix products can round differently with more.
        for step in range(steps):
            optimizer.zero_grad()
            for part in split(task.train.batch(sampler.rows(step)), micro_batches):
                loss = task.loss(model, part)
                (loss / micro_batches if micro_batches > 1 else loss).backward()
            if schedule is not None:
                optimizer.param_groups[0]["lr"] = base_lr * schedule(step * batch)
            optimizer.step()
            yield model


@cache
def reference_weights(model: str, rule: str, schedule: str = "constant", micro_batches: int = 1):
    """Train with ``torch.optim`` and return the final state dict."""
    *_, trained = reference_loop(
        make_task(model), RULES[rule].reference, schedule=SCHEDULES[schedule], micro_batches=micro_batches
    )
    return trained.state_dict()


def trained_weights(model: str, rule: str, method: str, engine: str, schedule: str = "constant", **options):
    """Train with the library and return the final state dict."""
    return lu.train(
        make_task(model),
        METHODS[method],
        samples=STEPS * BATCH,
        batch_size=BATCH,
        rule=RULES[rule].rule,
        schedule=SCHEDULES[schedule],
        engine=engine,
        seed=SEED,
        evaluate_every=STEPS * BATCH,
        progress=False,
        **options,
    ).model.state_dict()


def assert_bitwise_equal(actual, expected):
    assert actual.keys() == expected.keys()
    different = [name for name in expected if not torch.equal(actual[name], expected[name])]
    assert not different, f"These tensors differ: {different}"
